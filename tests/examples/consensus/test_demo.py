"""Helpers of the demo and the fault runs: relays that can be cut, and a load that detects lost writes."""

import asyncio
import random

from examples.consensus.demo.load import Load
from examples.consensus.demo.relay import Relay
from examples.consensus.store.server import serving
from rpcfw.testing import SimStorage, simulate
from tests.examples.consensus.store_cluster import SERVERS, connect, leader_of


def test_a_cut_relay_delays_data_until_it_is_healed():
    async def scenario(simulation):
        async def echo(reader, writer):
            while data := await reader.read(100):
                writer.write(data)
            writer.close()

        server = await asyncio.start_server(echo, "127.0.0.1", 7000)
        async with server, Relay(7000) as relay:
            reader, writer = await asyncio.open_connection("127.0.0.1", relay.port)
            writer.write(b"a")
            assert await reader.read(100) == b"a"
            relay.cut()
            writer.write(b"b")
            answer = asyncio.create_task(reader.read(100))
            _, waiting = await asyncio.wait([answer], timeout=60.0)
            assert waiting
            relay.heal()
            assert await answer == b"b"
            assert relay.requests == 2
            writer.close()

    simulate(scenario)


def test_a_relay_that_is_to_lose_a_reply_lets_the_request_pass():
    async def scenario(simulation):
        arrived = asyncio.Queue()

        async def answer(reader, writer):
            while data := await reader.read(100):
                arrived.put_nowait(data)
                writer.write(b"done")
            writer.close()

        async with await asyncio.start_server(answer, "127.0.0.1", 7000), Relay(7000) as relay:
            reader, writer = await asyncio.open_connection("127.0.0.1", relay.port)
            relay.lose_reply()
            writer.write(b"do it")
            assert await arrived.get() == b"do it"
            reply = asyncio.create_task(reader.read(100))
            _, waiting = await asyncio.wait([reply], timeout=60.0)
            assert waiting
            relay.heal()
            assert await reply == b"done"
            writer.close()

    simulate(scenario)


def test_the_load_finds_every_write_after_a_crash_and_notices_one_that_is_not_there():
    async def scenario(simulation):
        load = Load(",".join(SERVERS), writers=2, per_s=20.0, rng=random.Random(1))
        async with connect(simulation) as store:
            leader = await leader_of(store)
            writing = asyncio.create_task(load.run())
            await load.accepted_after(0.0)
            simulation.hosts[leader].crash()
            await load.accepted_after(asyncio.get_running_loop().time())
            simulation.hosts[leader].restart()
            load.stop()
            await writing
            verdict = await load.judge()
            assert verdict.is_good, verdict.reason
            assert verdict.acknowledged == load.writes > 0
            await store.delete("w0/0")  # simulate a server that loses a write
            verdict = await load.judge()
            assert verdict.lost == ("w0/0",)
            assert not verdict.is_linearizable

    simulate(scenario)


def test_a_new_server_takes_the_place_of_another_one():
    async def scenario(simulation):
        async def join(host):
            storage = SimStorage(host.disk)
            async with serving("tcp://n4:7000", [], storage, listen="tcp://0.0.0.0:7000") as server:
                await server.wait_closed()

        async with connect(simulation) as store:
            await store.put("a", b"1")
            simulation.host("n4", join)
            left = "tcp://n2:7000", "tcp://n3:7000", "tcp://n4:7000"
            await store.change_servers(left)
            simulation.hosts["n1"].crash()
            simulation.hosts["n2"].crash()
            simulation.hosts["n2"].restart()
            assert await store.get("a") == b"1"
            await asyncio.sleep(1.0)  # until n2 is back
            told = [status for status in (await store.status()).values() if not isinstance(status, Exception)]
            assert [status.voters for status in told] == [[*left]] * 2

    simulate(scenario)
