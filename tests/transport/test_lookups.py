"""A name lookup that takes longer than a connection attempt still leads to a connection."""

import asyncio
import queue
import socket
import threading
from unittest import mock

import pytest

import rpcfw
from rpcfw.transport import lookups
from rpcfw.transport.lookups import resolve
from tests.client.cluster.fleet import Desk
from tests.support.harness import until

HOST = "shop.test"
TIMEOUT_S = 60


def found(address):
    return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (address, 0))]


class NameServer:
    """Answers the loop's lookups with `fresh`, or never if that is None. Each other lookup waits for `late`."""

    def __init__(self):
        self.fresh = None
        self.late = queue.SimpleQueue()
        self.threads = []

    async def on_loop(self, *_, **__):
        if self.fresh is None:
            await asyncio.Future()
        return found(self.fresh)

    def in_thread(self, *_, **__):
        self.threads.append(threading.current_thread())
        if address := self.late.get(timeout=TIMEOUT_S):
            return found(address)
        raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")

    def finish(self, address):
        """Answer all running lookups, or fail them if the address is empty."""
        running = [thread for thread in self.threads if thread.is_alive()]
        for _ in running:
            self.late.put(address)
        for thread in running:
            thread.join()


@pytest.fixture
async def names(monkeypatch):
    server = NameServer()
    monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", server.on_loop)
    monkeypatch.setattr(socket, "getaddrinfo", server.in_thread)
    monkeypatch.setattr(lookups, "_SLOW_S", 0.01)
    monkeypatch.setattr(lookups, "_IN_TIME_S", 0)
    monkeypatch.setattr(lookups, "_background", {})
    yield server
    server.finish("")


async def time_out(names, host=HOST):
    """Make an attempt that ends once its lookup in the background has begun."""
    count = len(names.threads)
    attempt = asyncio.create_task(resolve(host, 7000))
    await until(lambda: len(names.threads) > count)
    attempt.cancel()
    await asyncio.wait([attempt])


async def test_a_later_attempt_uses_a_late_answer_once(names):
    await time_out(names)
    names.finish("127.0.0.10")
    assert await resolve(HOST, 7000) == ["127.0.0.10"]
    await time_out(names)


async def test_a_late_answer_does_not_override_a_fresh_one(names):
    await time_out(names)
    names.finish("127.0.0.10")
    names.fresh = "127.0.0.11"
    assert await resolve(HOST, 7000) == ["127.0.0.11"]
    names.fresh = None
    await time_out(names)


async def test_a_lost_query_costs_only_one_attempt(names):
    await time_out(names)
    names.fresh = "127.0.0.11"
    assert await resolve(HOST, 7000) == ["127.0.0.11"]


@pytest.mark.parametrize("outcome", ["failed", "old", "quick"])
async def test_the_lookup_is_repeated_unless_it_has_a_recent_late_answer(names, outcome, monkeypatch):
    monkeypatch.setattr(lookups, "_KEPT_S", 0 if outcome == "old" else TIMEOUT_S)
    monkeypatch.setattr(lookups, "_IN_TIME_S", TIMEOUT_S if outcome == "quick" else 0)
    await time_out(names)
    names.finish("" if outcome == "failed" else "127.0.0.10")
    await time_out(names)


async def test_an_outage_takes_one_thread_for_each_name_up_to_a_limit(names, monkeypatch):
    monkeypatch.setattr(lookups, "_MAX_THREADS", 10)
    asked = mock.Mock(wraps=lookups._background_lookup)
    monkeypatch.setattr(lookups, "_background_lookup", asked)
    attempts = [asyncio.create_task(resolve(f"shop{number // 3}.test", 7000)) for number in range(36)]
    await until(lambda: asked.call_count == 36 and len(names.threads) == 10)
    await asyncio.to_thread(int)
    names.finish("127.0.0.10")
    await until(lambda: sum(attempt.done() for attempt in attempts) == 30)
    assert len(names.threads) == 10
    for attempt in attempts:
        attempt.cancel()
    await asyncio.wait(attempts)


async def test_a_client_connects_although_every_attempt_is_shorter_than_the_lookup(names):
    names.fresh = "127.0.0.1"
    async with rpcfw.serve(Desk("a")) as server:
        names.fresh = None
        options = rpcfw.ConnectionOptions(attempt_s=0.1)
        url = f"tcp://{HOST}:{server.endpoint.port}"
        async with rpcfw.connect(url, options=options, retry=None) as client:
            with pytest.raises(rpcfw.RpcError, match="while resolving its name"):
                await client.stub(Desk).who()
        await until(lambda: names.threads)
        names.finish("127.0.0.1")
        async with rpcfw.connect(url, retry=None) as client:
            assert await client.stub(Desk).who() == "a"


async def test_a_link_local_address_keeps_its_interface(monkeypatch):
    async def link_local(*_, **__):
        return [(socket.AF_INET6, socket.SOCK_STREAM, 6, "", ("fe80::1", 7000, 0, 3))]

    monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", link_local)
    assert await resolve(HOST, 7000) == ["fe80::1%3"]
