"""The reply for a declared error, which must be cheap because such an error is an ordinary result."""

import dataclasses
from unittest import mock

import msgpack
import pytest

import rpcfw
from rpcfw._core import method_codec
from rpcfw._core.codec.send.msgpack import Reducer
from rpcfw._protocols.native.failures import unpack_failure
from rpcfw._protocols.native.server.failures import pack_failure


class Missing(rpcfw.ServiceError, code=rpcfw.Code.NOT_FOUND):
    key: str


@rpcfw.service
class Store:
    @rpcfw.method(raises=[Missing, KeyError])
    async def get(self, key: str) -> int:
        raise Missing(key)


CODEC = method_codec.codec_of(rpcfw.spec_of(Store).methods["get"])


@pytest.mark.parametrize("error", [Missing("tea"), KeyError("tea")], ids=repr)
def test_the_class_of_an_error_is_only_examined_once(error: Exception) -> None:
    first = pack_failure(CODEC, error, dev=False)
    with (
        mock.patch.object(Reducer, "expected", side_effect=AssertionError),
        mock.patch.object(method_codec, "error_info", side_effect=AssertionError),
        mock.patch.object(method_codec, "holds_secrets", side_effect=AssertionError),
        mock.patch.object(dataclasses, "fields", side_effect=AssertionError),
    ):
        again = pack_failure(CODEC, error, dev=False)
    assert again == first
    assert repr(unpack_failure(CODEC, again, refused=False)) == repr(error)


@pytest.mark.parametrize("key", ["", "tea", "é" * 100, "x" * 300, "x" * 70_000], ids=len)
def test_the_reply_has_the_same_bytes_as_with_the_msgpack_library(key: str) -> None:
    expected = {
        "code": 5,
        "message": f"Missing: key={key!r}",
        "declared": "Missing",
        "fields": msgpack.packb({"key": key}),
    }
    assert pack_failure(CODEC, Missing(key), dev=False) == msgpack.packb(expected)


def test_the_text_of_a_subclass_has_its_own_fields() -> None:
    class MissingInShop(Missing):
        shop: int

    assert str(Missing("tea")) == "key='tea'"
    assert str(MissingInShop("tea", 7)) == "key='tea', shop=7"
