"""Repeated metadata, long timeouts and `wait_for_ready`, over gRPC and the native protocol."""

import asyncio
import copy
import math
from urllib.parse import unquote

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

import rpcfw
import rpcfw.blocking
from rpcfw import Code
from rpcfw._core.call import metadata_values
from rpcfw._core.metadata import add_metadata, unpack_metadata
from rpcfw._protocols.grpc.status import GrpcStatus
from rpcfw._protocols.http.headers import metadata_of
from rpcfw.grpc import Grpc
from rpcfw.transport import default_transports
from tests.protocols.grpc.raw import OK, RESPONSE, framed, scripted
from tests.protocols.grpc.service import Lab, Row, error_of, listed, served
from tests.support.virtual_time import now, virtual_time
from tests.support.work import Work

PAIRS = [("tag", "a, b"), ("id-bin", b"\xff,"), ("tag", "c"), ("id-bin", b""), ("id-bin", b"z")]
VALUES = [["a, b", "c"], [b"\xff,", b"", b"z"], []]
NAMES = ("tag", "id-bin", "absent")
both_protocols = pytest.mark.parametrize("url", ["mem://lab", "mem://lab?protocol=grpc"])


@pytest.mark.slow
@given(st.lists(st.tuples(st.sampled_from("abc"), st.text(max_size=3) | st.binary(max_size=3)), max_size=30))
def test_repeated_values_survive_changes_and_older_peers_read_one_value(pairs):
    packed = add_metadata(add_metadata(b"", pairs), {"other": "1"})
    metadata = copy.deepcopy(unpack_metadata(packed))
    assert metadata == msgpack.unpackb(packed)
    for name in "abc":
        assert metadata_values(name, metadata) == [value for key, value in pairs if key == name]


@pytest.mark.parametrize("pairs", ["ab", ["ab"], [("a",)], [("a", 1), ("a", "b")], [("a", None), ("a", "b")]])
def test_invalid_pairs_are_rejected(pairs):
    with pytest.raises((TypeError, rpcfw.RpcError), match="metadata"):
        add_metadata(b"", pairs)


@both_protocols
@virtual_time
async def test_repeated_metadata_travels_in_both_directions(url):
    async def action():
        assert [metadata_values(name) for name in NAMES] == VALUES
        rpcfw.set_reply_metadata(PAIRS)
        return rpcfw.current_call().metadata["tag"]

    async with served(action) as setup, rpcfw.connect(url, transports=setup.transports) as client:
        replied = {}
        stub = rpcfw.with_options(client.stub(Lab), metadata=PAIRS, reply_metadata=replied)
        for _ in range(2):
            assert await stub.act() == replied["tag"] == "a, b, c"
            assert [metadata_values(name, replied) for name in NAMES] == VALUES
        assert await stub.echo(replied["id-bin"]) == b"z"
        assert await stub.rows([Row(replied["tag"], [replied["tag"]])]) == 1


@virtual_time
async def test_a_callers_user_agent_replaces_the_default():
    async def action():
        return rpcfw.current_call().metadata["user-agent"]

    async with (
        served(action) as setup,
        rpcfw.connect("mem://lab?protocol=grpc", transports=setup.transports) as client,
    ):
        for metadata in ({"user-agent": "shop/1"}, {"user-agent": "shop/1"}, {}, {"tag": "a"}):
            stub = rpcfw.with_options(client.stub(Lab), metadata=metadata)
            assert await stub.act() == metadata.get("user-agent", "rpcfw")


@pytest.mark.parametrize(
    ("name", "count"), [("a-bin", 1000), ("a" * 4000 + "-bin", 900)], ids=["many", "long"]
)
def test_a_header_that_would_expand_too_much_is_rejected(name, count):
    with pytest.raises(rpcfw.RpcError, match="header"):
        metadata_of({name: "," * count}, 16_384)


@virtual_time
async def test_a_name_in_both_headers_and_trailers_keeps_all_values():
    def script(peer, stream):
        peer.respond(stream, {**RESPONSE, "a": "1", "b-bin": "YQ==, Yg"}, framed(b""), {**OK, "a": "2"})

    async with scripted(script) as (client, _):
        await rpcfw.with_options(client.stub(Lab), reply_metadata=(replied := {})).echo()
    assert replied == {"a": "2", "b-bin": b"b"}
    assert [metadata_values(name, replied) for name in replied] == [["1", "2"], [b"a", b"b"]]


@pytest.mark.parametrize(
    ("timeout_s", "header"),
    [(100_000, "100000S"), (6e8, "10000000M"), (3.6e10, "10000000H"), (1e308, "99999999H"), (math.inf, None)],
)
@virtual_time
async def test_a_long_timeout_uses_a_larger_unit(timeout_s, header):
    async with scripted(lambda peer, stream: peer.respond(stream, RESPONSE, framed(b""), OK)) as (
        client,
        peers,
    ):
        await rpcfw.with_options(client.stub(Lab), timeout_s=timeout_s).echo()
        assert peers[0].streams[1].headers.get("grpc-timeout") == header


@both_protocols
@pytest.mark.parametrize("timeout_s", [50_000, 1e308, math.inf])
@virtual_time
async def test_a_long_timeout_is_not_shortened(url, timeout_s):
    async def action():
        return str(rpcfw.current_call().deadline - now())

    async with (
        served(action) as setup,
        rpcfw.connect(url, transports=setup.transports, timeout_s=timeout_s) as client,
    ):
        for stub in (client.stub(Lab), rpcfw.with_options(client.stub(Lab), timeout_s=timeout_s)):
            assert float(await stub.act()) > 49_999
            assert await listed(stub.produce(1))


@pytest.mark.slow_cases
@both_protocols
@pytest.mark.parametrize("cluster", [None, rpcfw.ClusterOptions()])
@pytest.mark.parametrize("default", [False, True])
@virtual_time
async def test_wait_for_ready_of_a_call_overrides_the_client(url, cluster, default):
    transports = default_transports()
    async with rpcfw.connect(url, transports=transports, cluster=cluster, wait_for_ready=default) as client:
        patient = rpcfw.with_options(client.stub(Lab), wait_for_ready=True).with_options(timeout_s=60)
        calls = asyncio.gather(patient.echo(b"a"), listed(patient.produce(1)))
        assert (await error_of(patient.with_options(wait_for_ready=False).echo())).code is Code.UNAVAILABLE
        late = await error_of(patient.with_options(timeout_s=30).echo())
        assert (late.code, late.executed) == (Code.DEADLINE_EXCEEDED, False)
        async with rpcfw.serve(Lab(), listen="mem://lab", transports=transports, protocols=[Grpc()]):
            assert await calls == [b"a", [b"\0"]]


@both_protocols
def test_a_blocking_call_can_wait_for_ready(url):
    with rpcfw.blocking.connect(url, retry=None) as client:
        with pytest.raises(rpcfw.RpcError, match="DEADLINE_EXCEEDED"):
            rpcfw.with_options(client.stub(Lab), wait_for_ready=True, timeout_s=0.05).echo()
        with pytest.raises(TypeError, match="wait_for_ready"):
            rpcfw.with_options(client.stub(Lab), wait_for_ready=5)


@both_protocols
@virtual_time
async def test_repeated_values_are_propagated_unless_middleware_replaces_them(url):
    def demote(handler):
        return lambda call: handler(call.with_metadata({"role": "guest"}))

    async def action():
        outgoing = rpcfw.Call(rpcfw.current_call().method, ())
        sent = rpcfw.middleware.Propagate("tag", "role")(lambda call: call.metadata)(outgoing)
        return repr([metadata_values("role"), metadata_values("tag", sent)])

    async with (
        served(action, middleware=[demote]) as setup,
        rpcfw.connect(url, transports=setup.transports) as client,
    ):
        stub = rpcfw.with_options(client.stub(Lab), metadata=[("role", "admin"), ("tag", "a"), ("tag", "b")])
        assert await stub.act() == "[['guest'], ['a', 'b']]"


@both_protocols
@virtual_time
async def test_reading_each_key_of_the_metadata_is_linear(url):
    async def action():
        names = [name for name in rpcfw.current_call().metadata if name.startswith("key")]
        with Work() as work:
            values = [metadata_values(name) for name in names]
        assert values == [["a", name] for name in names]
        return str(work.calls)

    async def calls(count):
        pairs = [(f"key{n}", value) for n in range(count) for value in ("a", f"key{n}")]
        return int(await rpcfw.with_options(client.stub(Lab), metadata=pairs).act())

    async with served(action) as setup, rpcfw.connect(url, transports=setup.transports) as client:
        assert await calls(40) < 5 * await calls(10)


@both_protocols
@virtual_time
async def test_the_values_of_one_call_are_not_returned_for_the_next(url):
    async def action():
        metadata_values("tag").append("changed")
        return repr(metadata_values("tag"))

    async with served(action) as setup, rpcfw.connect(url, transports=setup.transports) as client:
        for tags in (["a", "b"], ["a, b"], []):
            stub = rpcfw.with_options(client.stub(Lab), metadata=[("tag", tag) for tag in tags])
            assert await stub.act() == repr(tags)


@pytest.mark.both_loops(uvloop="scenarios")
@pytest.mark.parametrize("scheme", ["tcp", "grpc"])
async def test_an_infinite_timeout_replaces_that_of_the_method(scheme):
    @rpcfw.service
    class Slow:
        @rpcfw.method(timeout_s=5)
        async def is_limited(self) -> bool:
            return rpcfw.current_call().remaining_s(asyncio.get_running_loop()) < 10

    async with (
        rpcfw.serve(Slow(), listen="tcp://127.0.0.1:0", protocols=[rpcfw.grpc.Grpc()]) as server,
        rpcfw.connect(f"{scheme}://127.0.0.1:{server.endpoint.port}") as client,
    ):
        assert await client.stub(Slow).is_limited()
        assert not await rpcfw.with_options(client.stub(Slow), timeout_s=math.inf).is_limited()


def test_a_long_status_message_keeps_as_much_as_fits():
    message = dict(GrpcStatus(rpcfw.Code.ABORTED, "茶" * 250).trailers())["grpc-message"]
    assert unquote(message) == "茶" * 227 + "..."
