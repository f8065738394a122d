"""An outbox sink for Redis Streams."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

import msgspec

from rpcfw._core.codec import plan_of
from rpcfw._core.codec.json_writer import json_encoder
from rpcfw._core.codec.pydantic_types import holds_secrets
from rpcfw.transactions._context import current
from rpcfw.transactions._outbox import Topic
from rpcfw.transactions._participant import joined

__all__ = ["redis_stream"]

T = TypeVar("T")
_MASK = "**********"


def redis_stream(redis: Any, topic: Topic[T], stream: str | None = None) -> Callable[[T], Awaitable[None]]:
    """Return a sink that appends each message to a Redis stream, as the fields `id`, `topic`, `key` and `body` (JSON).

    The sink never trims the stream, because that could remove entries that a consumer has not acknowledged.

    Args:
        redis: A `redis.asyncio.Redis` client.
        topic: The topic of the messages.
        stream: The name of the stream. Defaults to the name of the topic.
    """
    encode = json_encoder(topic.type)

    async def append(message: T) -> None:
        fields = {
            "id": current().id,
            "topic": topic.name,
            "key": current().message_key,
            "body": _with_secrets(encode(message), topic, message),
        }
        await redis.xadd(stream or topic.name, fields)

    append.__qualname__ = f"redis_stream({stream or topic.name!r})"
    return append


def _with_secrets(body: bytes, topic: Topic[T], message: T) -> bytes:
    """Replace the masks in the JSON of a message with the secrets that a stub would send."""
    if _MASK.encode() not in body or not holds_secrets(topic.type):
        return body
    revealed = msgspec.msgpack.decode(joined(plan_of(topic.type, reveal=True).encode(message)))
    return msgspec.json.encode(_unmasked(json.loads(body), revealed))


def _unmasked(masked: Any, revealed: Any) -> Any:
    if masked == _MASK and revealed is not None:
        return revealed.decode() if isinstance(revealed, bytes) else revealed
    if isinstance(masked, list) and isinstance(revealed, list) and len(masked) == len(revealed):
        return [*map(_unmasked, masked, revealed)]
    if isinstance(masked, dict) and isinstance(revealed, dict) and _MASK not in masked:
        renamed = (value for key, value in revealed.items() if key not in masked)  # JSON uses aliases
        return {
            key: _unmasked(value, revealed[key] if key in revealed else next(renamed, None))
            for key, value in masked.items()
        }
    if f'"{_MASK}"' in json.dumps(masked):
        raise ValueError(
            "a secret in the message cannot be written as JSON; reveal it with a field serializer"
        )
    return masked
