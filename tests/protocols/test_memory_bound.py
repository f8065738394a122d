"""Every protocol rejects a message that would use too much memory when it is decoded, and accepts ordinary ones."""

import itertools

import pytest

from tests.protocols.amplifiers import (
    AMPLIFYING,
    BATCHES,
    CROWDED,
    INVALID,
    MAIN_PROTOCOLS,
    ORDINARY,
    PLACED,
    PROTOCOLS,
    capped_server,
    carries,
)

pytestmark = [pytest.mark.slow, pytest.mark.linux("/proc, and enforced memory limits")]


def explanation(protocol, native):
    """Return the text that a rejection must contain. Only native callers get details about the server."""
    return native if protocol == "native" else "would use too much memory; send less data at a time"


@pytest.mark.parametrize("protocol", PROTOCOLS)
async def test_an_amplifying_request_is_rejected_and_the_server_survives(protocol):
    names = [name for name, shape in AMPLIFYING.items() if carries(protocol, shape)]
    # These share their decoders with JSON and the native protocol.
    if protocol in ("gzip", "msgpack", "ndjson", "mcp"):
        names = ["wide_model", "wide_struct", "enum"]
    expected = "RESOURCE_EXHAUSTED" if protocol in ("grpc", "connect") else "INVALID_ARGUMENT"
    advice = explanation(protocol, "rpcfw.set_message_limits(max_decoded_bytes=...)")
    async with capped_server(*names) as server:
        for name in names:
            code, message = await server.send(protocol, name)
            assert code == expected, (name, message)
            assert advice in message, name


@pytest.mark.parametrize("protocol", ["native", "json", "grpc"])
async def test_a_request_full_of_errors_reports_the_first_one(protocol):
    names = [name for name, shape in INVALID.items() if carries(protocol, shape)]
    async with capped_server(*names) as server:
        for name in names:
            code, message = await server.send(protocol, name)
            assert code == "INVALID_ARGUMENT", (name, message)
            assert "rows" in message, (name, message[:200])


@pytest.mark.parametrize("protocol", ["native", "json", "grpc"])
async def test_an_ordinary_large_request_succeeds(protocol):
    async with capped_server(*ORDINARY) as server:
        for name in ORDINARY:
            assert await server.send(protocol, name) == ("OK", ""), name


@pytest.mark.parametrize("protocol", ["native", "msgpack"])
async def test_integers_of_one_byte_are_rejected_before_they_exhaust_the_memory(protocol):
    async with capped_server("most_ints") as server:
        _, message = await server.send(protocol, "most_ints")
        assert explanation(protocol, "more than the free memory") in message


@pytest.mark.parametrize("protocol", ["native", "json", "grpc"])
async def test_requests_within_the_limit_are_rejected_before_they_together_exhaust_the_memory(protocol):
    async with capped_server("held") as server:
        replies = [await server.send(protocol, "held") for _ in range(5)]
        assert replies[:2] == [("OK", "")] * 2
        assert explanation(protocol, "more than the free memory") in replies[-1][1]


@pytest.mark.parametrize(
    ("place", "protocol"),
    sorted(
        {(shape.place, each) for shape in PLACED.values() for each in MAIN_PROTOCOLS if carries(each, shape)}
    ),
)
async def test_an_amplifier_is_rejected_inside_a_union_a_pydantic_dataclass_or_a_table(place, protocol):
    names = [name for name, shape in PLACED.items() if shape.place == place and carries(protocol, shape)]
    async with capped_server(*names, limit="RLIMIT_AS") as server:
        for name in names:
            code, message = await server.send(protocol, name)
            assert code in ("INVALID_ARGUMENT", "RESOURCE_EXHAUSTED"), (name, message[:200])
            is_ignored = (place, protocol) == ("named_member", "json")  # `$value` is an unknown field there
            if name.removesuffix(f"_in_{place}") in AMPLIFYING and not is_ignored:
                assert explanation(protocol, "rpcfw.set_message_limits(") in message, (name, message[:200])


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "protocol"),
    [(name, each) for name, shape in CROWDED.items() for each in MAIN_PROTOCOLS if carries(each, shape)],
)
async def test_the_server_survives_the_largest_request_that_the_limits_allow(name, protocol):
    async with capped_server(name, limit="RLIMIT_AS") as server:
        await server.fill(protocol, name)
        _, peak_mib = await server.usage()
    assert peak_mib < 640


async def test_large_batches_of_spans_and_embeddings_are_accepted_by_default():
    async with capped_server(*BATCHES) as server:
        for name, protocol in itertools.product(BATCHES, MAIN_PROTOCOLS):
            assert await server.send(protocol, name) == ("OK", ""), (name, protocol)
