"""Takes apart a batch of stream items that cannot be decoded as a whole."""

import contextlib
from typing import Annotated

import msgspec

from rpcfw._core.codec import GUARDED_BYTES, Plan, encode_value
from rpcfw._core.codec.common.functions import Buffer
from rpcfw._core.codec.limits.costs import cost_model
from rpcfw._core.codec.limits.msgpack import check_msgpack
from rpcfw._core.tree import node_of

_ONE_ITEM = b"\x91"
"""The first byte of an array with one item."""
# Limit the number of items, because each becomes a `Raw` object. A message of up to `GUARDED_BYTES` bytes needs no
# memory check and can hold one item per byte, so the same number of items is safe here.
_BATCH = Annotated[list[msgspec.Raw], msgspec.Meta(max_length=GUARDED_BYTES)]


def fitting_items(plan: Plan, batch: Buffer) -> list[object]:
    """Decode a batch of stream items up to the first invalid item, and return the valid items."""
    items: list[object] = []
    with contextlib.suppress(Exception):
        # The items together must be within the limits.
        check_msgpack(cost_model(node_of(plan.read)), bytes(batch))
        for item in msgspec.msgpack.decode(batch, type=_BATCH):
            items += plan.decode(_ONE_ITEM + bytes(item))
    return items


def halves_of(batch: Buffer) -> list[bytes]:
    """Split a batch of stream items in two. The result is empty if it has a single item or is invalid."""
    with contextlib.suppress(msgspec.DecodeError, RecursionError):
        items = msgspec.msgpack.decode(batch, type=_BATCH)
        if middle := len(items) // 2:
            return [encode_value(items[:middle]), encode_value(items[middle:])]
    return []
