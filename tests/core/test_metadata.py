"""The shortcuts for encoding, decoding and joining metadata agree with msgpack."""

from __future__ import annotations

import random
from typing import Any

import msgpack
import pytest

import rpcfw
from rpcfw._core.metadata import add_metadata, append_entry, pack_metadata, parts_of, unpack_metadata
from rpcfw.auth import BearerToken
from tests.seed import seeded_rng


class Text(str):
    __slots__ = ()


def generated(rng: random.Random) -> dict[str, Any]:
    def value() -> Any:
        text = rng.choice("aé") * rng.choice([0, 1, 31, 32, 196, 255, 256])
        return rng.choice([text] * 20 + [text.encode(), Text(text)])

    count = rng.choice([0, 1, 1, 2, 3, 14, 15, 16, 17])
    return {rng.choice([str] * 20 + [Text])(f"k{number}"): value() for number in range(count)}


def outcome(data: bytes | memoryview) -> object:
    try:
        return [(name, value, parts_of(value)) for name, value in unpack_metadata(data).items()]
    except rpcfw.RpcError as error:
        return error.code, error.message


def test_metadata_is_encoded_like_msgpack_does() -> None:
    rng, entry = seeded_rng(), {"authorization": "Bearer t"}
    for _ in range(500):
        metadata = generated(rng)
        packed = pack_metadata(metadata)
        assert packed == (msgpack.packb(metadata) if metadata else b"")
        assert add_metadata(b"", metadata) == add_metadata(b"", metadata | {"removed": None}) == packed
        assert append_entry(packed, pack_metadata(entry)) == msgpack.packb(metadata | entry)


def test_mutated_metadata_is_decoded_like_msgpack_does() -> None:
    rng = seeded_rng()
    for _ in range(3000):
        pairs = [*generated(rng).items(), *[("k0", "again")] * rng.choice([0, 0, 1, 3])]
        data = bytearray(msgpack.Packer().pack_map_pairs(pairs))
        for _ in range(rng.choice([0, 1, 2])):
            at = rng.randrange(min(len(data), rng.choice([8, 10_000])) + 1)
            data[at : at + rng.randrange(3)] = rng.randbytes(rng.randrange(3))
        assert outcome(bytes(data)) == outcome(memoryview(data))  # a memoryview takes no shortcut


@pytest.mark.parametrize("changes", [{"Upper": "a"}, {"": "a"}, {1: "a"}, {"a": 1}, {"a": ["b"]}])
def test_invalid_metadata_is_rejected(changes: Any) -> None:
    with pytest.raises(rpcfw.RpcError, match="metadata key"):
        add_metadata(b"", changes)


@rpcfw.service
class Mirror:
    async def packed(self) -> bytes:
        return rpcfw.current_call().metadata_bytes


async def test_a_token_is_added_to_the_metadata_of_a_stub_unless_it_has_one() -> None:
    rng = seeded_rng()
    extras = [{}, {}, {"authorization": "own"}, {"x-authorization": "a"}, {"note": "authorization"}]
    async with (
        rpcfw.serve(Mirror(), listen="tcp://127.0.0.1:0") as server,
        rpcfw.connect(server.endpoint, middleware=[BearerToken("t")]) as client,
    ):
        mirror = client.stub(Mirror)
        for _ in range(300):
            metadata = generated(rng) | rng.choice(extras)
            sent = await rpcfw.with_options(mirror, metadata=metadata).packed()
            assert sent == msgpack.packb(
                metadata | {"authorization": metadata.get("authorization", "Bearer t")}
            )


async def test_copies_of_a_stub_share_its_count_of_named_calls() -> None:
    async with (
        rpcfw.serve(Mirror(), listen="tcp://127.0.0.1:0") as server,
        rpcfw.connect(server.endpoint) as client,
    ):
        mirror, names = client.stub(Mirror), []
        for _ in range(102):
            call: Any = rpcfw.with_options(mirror, timeout_s=30).packed()
            names.append(call.__qualname__.endswith("Mirror.packed"))
            await call
    assert names == [True] * 100 + [False] * 2
