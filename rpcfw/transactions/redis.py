"""An outbox sink for Redis Streams."""

import json
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import Any

import msgspec
from pydantic_core import to_jsonable_python

from rpcfw._core.codec import json_encoder
from rpcfw._core.tree import PydanticClass, Record, node_of
from rpcfw._core.tree.classes import config_of, is_secret_class, mask_of
from rpcfw._core.tree.traits import holds_secrets
from rpcfw.transactions._context import current
from rpcfw.transactions._outbox import Topic

__all__ = ["redis_stream"]

# The text that pydantic writes in place of a secret.
_MASK = "**********"


def redis_stream[T](redis: Any, topic: Topic[T], stream: str | None = None) -> Callable[[T], Awaitable[None]]:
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

    # The relay records finished sinks by `Route.name`, which ignores the name of a local function.
    append.__qualname__ = f"redis_stream({stream or topic.name!r})"
    return append


def _with_secrets[T](body: bytes, topic: Topic[T], message: T) -> bytes:
    """Replace the masks in the JSON of a message with the secrets that a stub would send."""
    return (
        msgspec.json.encode(_unmasked(json.loads(body), message, "utf8"))
        if holds_secrets(node_of(topic.type))
        else body
    )


def _unmasked(data: Any, value: Any, bytes_mode: Any) -> Any:
    """Return the parsed JSON of a value, with each secret in place of its mask.

    `data` is the masked JSON of `value`. `bytes_mode` is the `ser_json_bytes` of the enclosing pydantic model.
    """
    cls = type(value)
    if is_secret_class(cls):
        # A serializer has written something other than the mask, so keep its output.
        if data != mask_of(value):
            return data
        inner = value.get_secret_value()
        return _unmasked(to_jsonable_python(inner, bytes_mode=bytes_mode), inner, bytes_mode)
    node = node_of(cls)
    if isinstance(node, PydanticClass):
        bytes_mode = config_of(cls).get("ser_json_bytes", "utf8")
        if getattr(cls, "__pydantic_root_model__", False):
            return _unmasked(data, value.root, bytes_mode)
        value = _model_fields(value, data) if isinstance(data, dict) else None
    elif isinstance(node, Record):
        value = {field.name: getattr(value, field.attribute, None) for field in node.fields}
        value = [*value.values()] if isinstance(data, list) else value
    return _unmasked_items(data, value, bytes_mode)


def _model_fields(model: Any, keys: Collection[str]) -> dict[str, Any]:
    """Return the attribute of a pydantic object for each key of its JSON."""
    names = {
        field.serialization_alias or name: name for name, field in type(model).__pydantic_fields__.items()
    }
    return {key: getattr(model, names.get(key) or key, None) for key in keys}


def _unmasked_items(data: Any, value: Any, bytes_mode: Any) -> Any:
    """Unmask the items of a collection. Raises ValueError if a mask cannot be matched with its secret."""
    # A masked key cannot be matched with its secret, so such a dict is rejected below.
    if isinstance(data, dict) and isinstance(value, Mapping) and _MASK not in data:
        # Convert the keys to the strings that they become in JSON.
        keys = to_jsonable_python(dict.fromkeys(value))
        parts = dict(zip(keys, value.values(), strict=True))
        return {key: _unmasked(item, parts.get(key), bytes_mode) for key, item in data.items()}
    if isinstance(data, list) and isinstance(value, Collection) and len(data) == len(value):
        return [_unmasked(*pair, bytes_mode) for pair in zip(data, value, strict=True)]
    # An ordinary string may happen to equal the mask.
    if not isinstance(value, str) and f'"{_MASK}"' in json.dumps(data):
        raise ValueError(
            "a secret in the message cannot be written as JSON; reveal it with a field serializer"
        )
    return data
