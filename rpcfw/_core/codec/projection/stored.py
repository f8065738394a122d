"""The rules for values that rpcfw stores or copies for its own use.

Such a value is read by the ordinary decoder, which runs validators. Serializers are skipped, unless a validator may
depend on their output.
"""

from __future__ import annotations

import functools
from typing import Any

from rpcfw._core.codec.instances import serializer_of
from rpcfw._core.codec.models import encoder_with, pack_foreign
from rpcfw._core.codec.projection.projection import Projection, reduced
from rpcfw._core.codec.pydantic_types import holds_secrets, holds_validators
from rpcfw._core.codec.targets import decoder_of
from rpcfw._core.codec.validators import BUILT_IN
from rpcfw._core.codec.walker import Convert

_encode = encoder_with(pack_foreign).encode


def may_need_serializer(declared: Any) -> bool:
    """Return whether a value may be lost without its serializer, because a validator reverses it or it is masked."""
    return holds_validators(declared) or holds_secrets(declared)


def restorable(declared: Any, plain: Projection) -> Convert:
    """Return a function that applies a type's serializers only if decoding then restores the value, and not otherwise.

    Args:
        declared: A type with serializers in its own metadata.
        plain: The projection of that type without the serializers.
    """
    serialize = serializer_of(declared, is_json=False)
    decoder = functools.cache(lambda: decoder_of(declared, BUILT_IN))  # the type may be recursive

    def restores(data: Any, value: Any) -> bool:
        try:
            return bool(decoder()(_encode(data)) == value)
        except Exception:  # a validator may raise anything for input that it does not expect
            return False

    def reduce(value: Any) -> Any:
        data = reduced(plain, value)
        if restores(data, value):
            return data
        serialized = serialize(value)
        return serialized if restores(serialized, value) else data

    return reduce
