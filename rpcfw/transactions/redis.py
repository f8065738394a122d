"""An outbox sink for Redis Streams."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

from rpcfw._core.codec.json_writer import json_encoder
from rpcfw.transactions._context import current
from rpcfw.transactions._outbox import Topic

__all__ = ["redis_stream"]

T = TypeVar("T")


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
            "body": encode(message),
        }
        await redis.xadd(stream or topic.name, fields)

    return append
