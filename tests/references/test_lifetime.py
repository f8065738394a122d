"""When references are released: lost replies, congestion, retries, leases, clusters and shutdown. Time is virtual."""

import asyncio
import contextlib
import functools
import inspect

import pytest

import rpcfw
from rpcfw import Code, ReferenceLost, RpcError
from rpcfw._protocols.native.wire.frames import HEADER, REQUEST
from rpcfw._server.references.proxies import handle_of
from rpcfw.middleware import Hedge, IdempotencyCache, IdempotencyKeys, Retry
from rpcfw.registry import MemoryRegistry, Registration
from rpcfw.testing import Conditions, simulate
from tests.references.files import Files, LocalFile, closed_once, until

LARGE = 2_000_000


def simulated(test):
    """Run an async test in a simulation, which it receives as its first argument."""

    @functools.wraps(test)
    def run(**arguments):
        simulate(functools.partial(test, **arguments), seed=1)

    run.__signature__ = inspect.Signature(list(inspect.signature(test).parameters.values())[1:])
    return run


class Node:
    """A simulated host that serves `Files`."""

    def __init__(self, simulation, name="owner", **options):
        self.files, self.url, self._options = Files(name), f"tcp://{name}:7000", options
        self.host = simulation.host(name, self._serve)

    async def _serve(self, host):
        async with rpcfw.serve(self.files, listen="tcp://0.0.0.0:7000", **self._options) as self.server:
            await self.server.wait_closed()

    @contextlib.asynccontextmanager
    async def stub(self, **options):
        async with rpcfw.connect(self.url, **options) as client:
            yield client.stub(Files)


def delaying(delay_s, name):
    """Return middleware that delays the calls of one method."""

    def wrap(handler):
        async def delay(call):
            if call.method.name == name:
                await asyncio.sleep(delay_s)
            return await handler(call)

        return delay

    return wrap


@simulated
async def test_a_reference_in_a_reply_that_comes_too_late_is_released(simulation):
    node = Node(simulation)
    async with node.stub() as stub:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(stub.open_late(5.0), 1.0)
        await until(lambda: node.files.opened)
        await closed_once(*node.files.opened)


@simulated
async def test_a_callback_is_released_as_soon_as_the_handler_has_ended(simulation):
    node, local = Node(simulation), LocalFile()
    node.files.proceed.set()
    async with node.stub(timeout_s=1000.0) as stub:
        await stub.read_later(local)
        await asyncio.sleep(1.0)
        assert local.log == ["closed"]


@simulated
async def test_a_chunked_reply_keeps_its_reference_unless_it_is_cancelled(simulation):
    node = Node(simulation)
    simulation.network.set("owner", "test", Conditions(bandwidth_bytes_s=1_000_000))
    async with node.stub() as stub:
        reply = await stub.open_padded(LARGE)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(stub.open_padded(LARGE), 0.5)
        await closed_once(node.files.opened[1])
        assert await reply.file.read() == "ownerpadded"


@simulated
async def test_a_stream_without_credit_keeps_its_references_until_it_is_closed(simulation):
    node = Node(simulation)
    async with node.stub() as stub:
        async with contextlib.aclosing(stub.open_stream(100, 100_000)) as items:
            for number in range(30):
                item = await anext(items)
                await asyncio.sleep(0.1)
                assert await item.file.read() == f"owner{number}"
        assert len(node.files.opened) < 100
        await closed_once(*node.files.opened[:29], *node.files.opened[30:])
        assert node.server.references == 1


@simulated
async def test_a_release_does_not_overtake_messages_on_a_congested_connection(simulation):
    barrier = asyncio.Barrier(300)

    class ReplyingAtOnce(LocalFile):
        async def give_back(self, file, padding):
            await barrier.wait()
            return await super().give_back(file, padding)

    node = Node(simulation)
    node.files.make = ReplyingAtOnce
    simulation.network.set("owner", "test", Conditions(bandwidth_bytes_s=1_000_000))
    async with node.stub(timeout_s=60.0) as stub:
        file, originals = await stub.open(), [LocalFile() for _ in range(300)]
        replies = await asyncio.gather(*(file.give_back(each, bytes(10_000)) for each in originals))
        assert [reply.file for reply in replies] == originals
        await closed_once(*originals)


@simulated
async def test_a_server_stops_reading_calls_on_references_if_replies_are_not_read(simulation):
    node = Node(simulation)
    async with node.stub(timeout_s=None) as stub:
        file = await stub.open()
        await file.echo(b"")
        holder = handle_of(file).holder
        holder._session.link.pause_reading()
        calls = [asyncio.ensure_future(file.echo(bytes(10_000))) for _ in range(900)]
        await asyncio.sleep(1.0)
        (table,) = node.server._references.tables
        assert 0 < table.backlog < 2_000_000
        holder._session.link.resume_reading()
        assert len(await asyncio.gather(*calls)) == 900


@pytest.mark.parametrize("closes", [False, True])
@simulated
async def test_a_one_way_call_runs_before_the_cleanup(simulation, closes):
    node = Node(simulation, middleware=[delaying(1.0, "append")])
    async with node.stub() as stub:
        async with await stub.open() as file:
            await file.append("last")
        if not closes:
            await asyncio.sleep(5.0)
    await closed_once(*node.files.opened)
    assert node.files.opened[0].log == ["last", "closed"]


@simulated
async def test_a_message_that_stalls_in_a_tunnel_closes_the_connection(simulation):
    node = Node(simulation, limits=rpcfw.Limits(stall_s=2.0))
    async with node.stub() as stub:
        file = await stub.open()
        await file.read()
        (caller,) = handle_of(file).holder._callers
        caller.session.link.write(HEADER.pack(100_000, REQUEST, 0, 1, 99, 0) + bytes(10))
        await asyncio.sleep(5.0)
        assert node.files.opened[0].log == ["closed"]


# Retries and hedging


@pytest.mark.parametrize("middleware", [Retry, lambda: Hedge(after_s=0.1)], ids=["retry", "hedge"])
@simulated
async def test_the_cleanup_does_not_run_between_attempts(simulation, middleware):
    attempts = []

    def fail_first(handler):
        async def run(call):
            attempts.append(list(local.log))
            if len(attempts) > 1:
                return await handler(call)
            rpcfw.release(call.arguments[0])
            await asyncio.sleep(1.0)
            raise RpcError(Code.UNAVAILABLE, "try again")

        return run

    node, local = Node(simulation, middleware=[fail_first]), LocalFile()
    async with node.stub(middleware=[middleware()]) as stub:
        await stub.keep(local)
        await asyncio.sleep(20.0)
        assert (attempts, local.log) == ([[], []], [])
        node.files.kept.clear()
        await closed_once(local)


@simulated
async def test_closing_the_client_cleans_up_objects_that_wait_for_a_retry(simulation):
    def reject(handler):
        async def run(call):
            raise RpcError(Code.UNAVAILABLE, "try again")

        return run

    async with Node(simulation, middleware=[reject]).stub(retry=None) as stub:
        with pytest.raises(RpcError, match="try again"):
            await stub.keep(local := LocalFile())
    assert local.log == ["closed"]


@simulated
async def test_the_reference_from_the_loser_of_a_hedge_is_released(simulation):
    nodes = [Node(simulation, name) for name in "ab"]
    async with rpcfw.connect(*(node.url for node in nodes), middleware=[Hedge(after_s=0.1)]) as client:
        winner = await client.stub(Files).open_late(1.0)
        await asyncio.sleep(5.0)
        logs = {file.name: file.log for node in nodes for file in node.files.opened}
        assert logs.pop(await winner.read()) == []
        assert list(logs.values()) == [["closed"]]


@simulated
async def test_calls_with_idempotency_keys_pass_references(simulation):
    node = Node(simulation, middleware=[IdempotencyCache()])
    async with node.stub(middleware=[IdempotencyKeys()]) as stub:
        node.files.proceed.set()
        local = LocalFile()
        assert await stub.read_later(local) == "local"
        assert [await (await stub.open(name)).read() for name in "ab"] == ["ownera", "ownerb"]
        await closed_once(local, *node.files.opened)


# Leases and connection timeouts


@pytest.mark.parametrize("side", ["server", "client"])
@simulated
async def test_references_are_released_when_the_lease_expires(simulation, side):
    node = Node(simulation, limits=rpcfw.Limits(reference_lease_s=4.0 if side == "server" else 30.0))
    options = rpcfw.ConnectionOptions(reference_lease_s=4.0 if side == "client" else 30.0)
    async with node.stub(options=options) as stub:
        file = await stub.open()
        await stub.keep(local := LocalFile())
        await asyncio.sleep(100.0)
        assert await file.read() == "ownera"
        simulation.partition("owner", "test")
        owned = node.files.opened[0] if side == "server" else local
        await asyncio.sleep(3.5)
        assert owned.log == []
        await asyncio.sleep(1.0)
        assert owned.log == ["closed"]
        simulation.heal()
        with pytest.raises(ReferenceLost):
            await file.read()
        await closed_once(local, *node.files.opened)
        assert await (await stub.open("b")).read() == "ownerb"


@pytest.mark.parametrize("side", ["server", "client"])
@pytest.mark.parametrize("option", ["idle_s", "max_age_s"])
@simulated
async def test_a_connection_is_not_replaced_while_it_has_references(simulation, side, option):
    node = Node(simulation, limits=rpcfw.Limits(**{option: 5.0} if side == "server" else {}))
    async with node.stub(
        options=rpcfw.ConnectionOptions(**{option: 5.0} if side == "client" else {})
    ) as stub:
        async with await stub.open() as file:
            await asyncio.sleep(60.0)
            await stub.keep(file)
            assert node.files.kept == node.files.opened
        await asyncio.sleep(20.0)
        assert node.server.connections == 0


# Clusters


@simulated
async def test_calls_on_a_reference_are_never_sent_to_another_node(simulation):
    nodes = {name: Node(simulation, name) for name in "ab"}
    async with rpcfw.connect(*(node.url for node in nodes.values()), middleware=[Retry()]) as client:
        file = await client.stub(Files).open("")
        (name,) = {await file.read() for _ in range(20)}
        nodes[name].host.crash()
        nodes[name].host.restart()
        with pytest.raises(ReferenceLost):
            await file.read()
        assert await (await client.stub(Files).open("")).read() in nodes


@simulated
async def test_a_reference_outlives_the_registration_of_its_node(simulation):
    old, new, registry = Node(simulation, "old"), Node(simulation, "new"), MemoryRegistry()
    service = rpcfw.spec_of(Files).name
    async with rpcfw.connect(registry) as client:
        async with registry.register(Registration(service, rpcfw.Endpoint.parse(old.url))):
            file = await client.stub(Files).open("")
        async with registry.register(Registration(service, rpcfw.Endpoint.parse(new.url))):
            await asyncio.sleep(120.0)
            assert [await file.read(), await (await client.stub(Files).open("")).read()] == ["old", "new"]
            del file
            await until(lambda: old.server.connections == 0)
    await registry.close()


# Graceful shutdown


@simulated
async def test_a_shutdown_finishes_calls_and_runs_hooks_before_the_lifespan_exits(simulation):
    @contextlib.asynccontextmanager
    async def lifespan():
        yield
        node.files.opened[0].log.append("lifespan")

    node = Node(simulation, lifespan=lifespan, grace_s=1000.0)
    async with node.stub() as stub:
        file = await stub.open()
        call = asyncio.ensure_future(file.wait())
        await asyncio.sleep(1.0)
        stopped = node.host.call(node.server.drain)
        await asyncio.sleep(2.0)
        node.files.opened[0].proceed.set()
        assert await call == "ownera"
        await asyncio.wait_for(stopped, 100.0)
        assert node.files.opened[0].log == ["waiting", "closed", "lifespan"]
        with pytest.raises(ReferenceLost):
            await file.read()


@simulated
async def test_a_call_in_progress_can_use_references_during_a_shutdown(simulation):
    class Reader(LocalFile):
        async def read(self):
            return await file.read()

    node = Node(simulation)
    async with node.stub() as stub:
        file = await stub.open()
        call = asyncio.ensure_future(stub.read_later(Reader()))
        await asyncio.sleep(1.0)
        stopped = node.host.call(node.server.drain)
        await asyncio.sleep(1.0)
        node.files.proceed.set()
        assert await call == "ownera"
        await stopped


@simulated
async def test_a_busy_holder_does_not_delay_a_shutdown(simulation):
    async def read_forever():
        while True:
            await file.read()

    node = Node(simulation, middleware=[delaying(0.3, "read")], grace_s=1000.0)
    async with node.stub() as stub:
        file = await stub.open()
        reader = asyncio.ensure_future(read_forever())
        await asyncio.sleep(1.0)
        await asyncio.wait_for(node.host.call(node.server.drain), 100.0)
        with pytest.raises(ReferenceLost) as caught:
            await reader
        assert caught.value.executed is False


@simulated
async def test_objects_that_hold_each_other_are_released_when_the_connection_closes(simulation):
    node = Node(simulation)
    async with node.stub() as stub:
        local = LocalFile()
        local.peer = await stub.open()
        await stub.keep(local)
        node.files.opened[0].peer = node.files.kept.pop()
    await closed_once(local, *node.files.opened)


@simulated
async def test_a_failing_hook_is_logged_and_does_not_affect_other_objects(simulation, caplog):
    class Failing(LocalFile):
        async def close(self):
            raise OSError("disk full")

    async with Node(simulation).stub() as stub:
        await stub.keep(Failing())
        await stub.keep(local := LocalFile())
    assert local.log == ["closed"]
    assert "Failing.close failed" in caplog.text
