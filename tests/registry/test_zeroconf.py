"""The registry contract and multicast DNS behavior, on loopback."""

from __future__ import annotations

import asyncio
import os
import random
import threading
import tracemalloc
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import AsyncExitStack

import pytest
from zeroconf import DNSOutgoing, Zeroconf

from rpcfw._core.endpoint import Endpoint
from rpcfw.errors import Code, RpcError
from rpcfw.registry import Registration, Registry
from rpcfw.registry import zeroconf as under_test
from rpcfw.registry.zeroconf import ZeroconfRegistry
from rpcfw.registry.zeroconf.announcer import Announcer
from rpcfw.registry.zeroconf.cache import MAX_IN_ALL, MAX_INCOMPLETE, MAX_OF_A_SERVICE
from rpcfw.registry.zeroconf.network import MAX_PACKET_BYTES
from rpcfw.registry.zeroconf.query import OneShotQuerier
from rpcfw.registry.zeroconf.records import MAX_TXT_BYTES, Announcement, txt_of
from rpcfw.testing import registry_contract
from rpcfw.testing._registry.expectations import Watch, opened
from rpcfw.testing._registry.places import Check, Leases, registration
from tests.registry.servers import Dying
from tests.resources import track
from tests.seed import seeded_rng

pytestmark = pytest.mark.scenarios

CHECKS = (*registry_contract.REGISTERING, *registry_contract.LEASES)


@pytest.fixture(autouse=True)
def short_settling(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the settling time. Responders answer within 120 ms if there are no other queries."""
    monkeypatch.setattr(under_test.discovery, "SETTLING_S", 0.3)


@pytest.fixture
def group(request: pytest.FixtureRequest) -> str:
    """Of one test, so that none sees another's servers."""
    return f"{os.getpid()}-{abs(hash(request.node.name)) % 1_000_000}"


class NetworkPlace:
    """Loopback, in a group of its own."""

    patience_s = 8.0

    def __init__(self, group: str) -> None:
        self.url = f"zeroconf://127.0.0.1?ttl_s=1&timeout_s=3&group={group}"

    def open(self) -> ZeroconfRegistry:
        return ZeroconfRegistry.from_url(self.url)

    async def crash(self, registry: Registry) -> None:
        assert isinstance(registry, ZeroconfRegistry)
        (library,) = registry._network._responders
        # Also the library's own answers: other tests on this host ask for servers.
        library.zeroconf.async_send = lambda *what, **how: None  # type: ignore[method-assign]


@pytest.fixture
def place(group: str) -> NetworkPlace:
    return NetworkPlace(group)


FAST_CHECKS = {"a_dead_servers_registration_goes", "a_slow_watcher_sees_the_last_state"}


@pytest.mark.parametrize(
    "check",
    [
        pytest.param(
            check, id=check.__name__, marks=[] if check.__name__ in FAST_CHECKS else [pytest.mark.slow]
        )
        for check in CHECKS
    ],
)
async def test_contract(check: Check[Leases], place: NetworkPlace) -> None:
    await check(place)


@pytest.mark.slow
async def test_a_killed_process_is_forgotten_when_its_records_are_over(place: NetworkPlace) -> None:
    async with opened(place) as registry:
        watch = Watch(place, registry)
        async with Dying(place.url) as process:
            await watch.until(registration())
            await process.kill()
            await watch.until()
        await watch.close()


async def test_deregistration_is_announced_before_the_records_expire(place: NetworkPlace, group: str) -> None:
    async with opened(place) as client:
        watch = Watch(place, client)
        server = ZeroconfRegistry(group=group, ttl_s=120.0)
        async with server.register(registration()):
            await watch.until(registration())
        await watch.until()
        await watch.close()
        await server.close()


@pytest.mark.slow
async def test_a_delayed_answer_does_not_restore_a_withdrawn_registration(place, group):
    async def wait_for_queues(*, has_answers):
        library = server._network._responders[0].zeroconf
        queues = library.out_queue.queue, library.out_delay_queue.queue
        async with asyncio.timeout(30):
            while any(each.answers for queue in queues for each in queue) != has_answers:
                if has_answers:
                    client._network.query()
                await asyncio.sleep(0.01)

    async with opened(place) as client, AsyncExitStack() as stack:
        watch, server = Watch(place, client), ZeroconfRegistry(group=group, ttl_s=120.0)
        stack.push_async_callback(server.close)
        stack.push_async_callback(watch.close)
        async with server.register(registration()):
            await watch.until(registration())
            await wait_for_queues(has_answers=True)
        await wait_for_queues(has_answers=False)
        await stack.enter_async_context(server.register(registration(7002)))  # arrives after any answer
        await watch.until(registration(7002))


async def test_groups_on_one_network_do_not_see_each_other(place: NetworkPlace, group: str) -> None:
    async with (
        opened(place) as mine,
        opened(NetworkPlace(f"{group}-other")) as others,
        others.register(registration(7001)),
        mine.register(registration(7002)),
    ):
        watch = Watch(place, mine)
        await watch.until(registration(7002))
        await watch.close()


async def test_a_host_name_is_announced_as_its_address(place: NetworkPlace) -> None:
    async with opened(place) as registry:
        endpoint = Endpoint.parse("tls://localhost:7000?zone=a&hostname=shop.example")
        async with registry.register(Registration("shop.Orders", endpoint)):
            watch = Watch(place, registry)
            await watch.until_endpoints(Endpoint.parse("tls://127.0.0.1:7000"))
            await watch.close()


@pytest.mark.parametrize(
    ("endpoint", "why"),
    [
        ("unix:///run/shop.sock", "not a network address"),
        (
            f"tcp://127.0.0.1:7000?note={'x' * 300}",
            "'note' is 307 bytes, which exceeds the limit of 255 bytes",
        ),
        (
            "tcp://127.0.0.1:7000?" + "&".join(f"label{n}={'x' * 200}" for n in range(7)),
            "exceeds the limit of 1,300 bytes; use fewer or shorter labels",
        ),
    ],
)
async def test_a_registration_that_does_not_fit_is_rejected_by_name(
    place: NetworkPlace, endpoint: str, why: str
) -> None:
    async with opened(place) as registry:
        with pytest.raises(RpcError, match=why) as caught:
            async with registry.register(Registration("shop.Orders", Endpoint.parse(endpoint))):
                pass
        assert caught.value.code is Code.INVALID_ARGUMENT


async def test_the_largest_registration_fits_into_a_packet(place: NetworkPlace, group: str) -> None:
    def entry_of(last: int) -> Registration:
        sizes = (230, 230, 230, 230, last)
        labels = "&".join(f"label{number}={'x' * size}" for number, size in enumerate(sizes))
        return Registration("shop.Orders", Endpoint.parse(f"tcp://127.0.0.1:7000?{labels}"), instance="x")

    entry = entry_of(MAX_TXT_BYTES - len(txt_of(entry_of(0), group)))
    assert len(txt_of(entry, group)) == MAX_TXT_BYTES
    async with opened(place) as server, opened(place) as client, server.register(entry):
        watch = Watch(place, client)
        await watch.until(entry)
        await watch.close()


# ------------------------------------------------------------------------------------------------ one after another

FIRST_SNAPSHOT_S = 3.5
"""Less than the time after which servers speak unasked."""


@pytest.fixture
async def three(place: NetworkPlace) -> AsyncIterator[frozenset[Registration]]:
    """Three servers, each with a registry of its own, that speak unasked only every five seconds."""
    place.url = place.url.replace("ttl_s=1&", "")
    entries = [registration(port) for port in (7001, 7002, 7003)]
    async with AsyncExitStack() as stack:
        for entry in entries:
            server = place.open()
            stack.push_async_callback(server.close)
            await stack.enter_async_context(server.register(entry))
        yield frozenset(entries)


async def first_snapshot(place: NetworkPlace, service: str = "shop.Orders") -> frozenset[Registration]:
    """Return the first snapshot that a new client receives."""
    async with opened(place) as client, asyncio.timeout(FIRST_SNAPSHOT_S):
        watch = client.watch(service)
        first = await anext(watch)
        await watch.aclose()
        return first


@pytest.mark.slow
async def test_clients_right_after_one_another_see_all_servers_in_their_first_snapshot(
    place: NetworkPlace, three: frozenset[Registration]
) -> None:
    for number in range(10):
        assert await first_snapshot(place) == three, f"client {number}"


async def test_clients_that_start_together_see_all_servers_in_their_first_snapshot(
    place: NetworkPlace, three: frozenset[Registration]
) -> None:
    assert await asyncio.gather(*(first_snapshot(place) for _ in range(5))) == [three] * 5


@pytest.mark.parametrize("fault", ["slow", "lost"])
async def test_a_server_that_answers_late_or_only_when_asked_again_is_in_the_first_snapshot(
    place: NetworkPlace, three: frozenset[Registration], fault: str
) -> None:
    late = registration(7004)
    async with opened(place) as server, server.register(late):
        assert isinstance(server, ZeroconfRegistry)
        receive = server._network.receive
        questions: list[bytes] = []

        def faulty(data: bytes, source: str, answer: Callable[[], None]) -> None:
            if data[2] & 0x80:
                receive(data, source, answer)
                return
            questions.append(data)
            if fault == "slow":
                asyncio.get_running_loop().call_later(0.17, receive, data, source, answer)
            elif len(questions) > 1:
                receive(data, source, answer)

        server._network.receive = faulty  # type: ignore[method-assign]
        assert await first_snapshot(place) == three | {late}


async def test_answers_for_other_services_do_not_imply_that_a_service_is_empty(
    place: NetworkPlace, three: frozenset[Registration], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(under_test.discovery, "SETTLING_S", 1.0)
    only = registration(7004, service="shop.Stock")
    async with opened(place) as server, server.register(only):
        assert isinstance(server, ZeroconfRegistry)
        receive = server._network.receive

        def slow(data: bytes, source: str, answer: Callable[[], None]) -> None:
            if data[2] & 0x80:
                receive(data, source, answer)
            else:
                asyncio.get_running_loop().call_later(0.5, receive, data, source, answer)

        server._network.receive = slow  # type: ignore[method-assign]
        assert await first_snapshot(place, "shop.Stock") == {only}


async def test_a_known_responder_does_not_answer_again(
    place: NetworkPlace, three: frozenset[Registration], group: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with opened(place) as client:
        assert isinstance(client, ZeroconfRegistry)
        await client.services()
        assert client._cache.of("shop.Orders") == three
        answers: dict[bytes, int] = {}
        all_answered = asyncio.Event()

        def counted(self: OneShotQuerier, data: bytes, source: tuple[object, ...]) -> None:
            if group.encode() not in data or data[:2] not in asked:
                return  # from a server of another test, or late
            answers[data[:2]] = answers.get(data[:2], 0) + 1
            if answers.get(querier._recent[-1]) == len(three):
                all_answered.set()

        monkeypatch.setattr(OneShotQuerier, "receive", counted)
        querier = client._network._querier
        querier.query(client._cache.left_s(asyncio.get_running_loop().time()))
        querier.query({})
        asked = [*querier._recent][-2:]
        async with asyncio.timeout(FIRST_SNAPSHOT_S):
            await all_answered.wait()
        assert [*answers] == [querier._recent[-1]], "nobody answers the question that names them"


async def test_an_answer_counts_only_from_a_responder_and_to_a_question_that_was_asked() -> None:
    taken: list[bytes] = []
    querier = OneShotQuerier(lambda data, source: taken.append(data), random.Random(1))
    querier.query({})
    number = random.Random(1).getrandbits(16).to_bytes(2)
    other = bytes(byte ^ 1 for byte in number)
    response, query = b"\x84\x00", b"\x00\x00"
    querier.receive(number + response, ("127.0.0.1", 5354))
    querier.receive(other + response, ("127.0.0.1", 5353))
    querier.receive(number + query, ("127.0.0.1", 5353))
    querier.receive(b"", ("127.0.0.1", 5353))
    assert not taken
    querier.receive(number + response, ("127.0.0.1", 5353))
    assert taken == [number + response]


# ------------------------------------------------------------------------------------------------ outages


@pytest.mark.slow
async def test_a_network_without_multicast_is_a_problem_with_a_fix(
    place: NetworkPlace, monkeypatch: pytest.MonkeyPatch
) -> None:
    def nothing(*what: object) -> None:
        """Not sent, and so not heard: not even the answers that the library gives to questions from before."""

    async with opened(place) as server, opened(place) as client:
        watch = Watch(place, client)
        async with server.register(registration(7001)):
            await watch.until(registration(7001))
            with monkeypatch.context() as broken:
                assert isinstance(client, ZeroconfRegistry)
                client._network.query()  # and the library would answer this one, with all it knows by then
                broken.setattr(Zeroconf, "async_send", nothing)
                broken.setattr(OneShotQuerier, "query", nothing)
                with pytest.raises(
                    RpcError, match=r"did not receive its own packets; .* use another registry"
                ) as caught:
                    async with server.register(registration(7002)):
                        pass
                assert caught.value.code is Code.UNAVAILABLE
                assert "multicast DNS on 127.0.0.1 is not working" in server.problem
            async with server.register(registration(7003)):
                await watch.until(registration(7001), registration(7003))
                assert not server.problem
        await watch.close()


async def test_an_interface_that_this_host_has_not_is_a_problem() -> None:
    registry = ZeroconfRegistry("203.0.113.7", timeout_s=0.5)
    with pytest.raises(RpcError, match=r"203\.0\.113\.7") as caught:
        await registry.services()
    assert caught.value.code is Code.UNAVAILABLE
    assert "203.0.113.7 is not an address of this host" in registry.problem
    await registry.close()


@pytest.mark.parametrize(
    ("url", "why"),
    [
        ("zeroconf://eth0", "interface must be 'all' or a local IP address"),
        ("zeroconf://0.0.0.0", "use zeroconf://all"),
        ("zeroconf://127.0.0.1:5353", "must not contain a port, a path or a user name"),
        ("zeroconf://?ttl_s=600", "must be between 1 and 120 seconds"),
        ("zeroconf://?group=" + "x" * 64, "must be at most 63 bytes long"),
        ("zeroconf://?lease_s=3", "unknown option lease_s"),
    ],
)
def test_an_invalid_url_is_rejected_by_name(url: str, why: str) -> None:
    with pytest.raises(ValueError, match=why):
        ZeroconfRegistry.from_url(url)


# --------------------------------------------------------------------------------------------- accepted senders


async def test_by_default_nothing_leaves_or_enters_loopback(place: NetworkPlace) -> None:
    registry = ZeroconfRegistry.from_url("zeroconf://")
    started = track(threading.enumerate)
    async with registry.register(registration()):
        (library,) = registry._network._responders
        assert {sender.sock_name[0] for sender in library.zeroconf.engine.senders} == {"127.0.0.1"}
        known = len(registry._cache)
        registry._network.receive(packet(7099, ""), "192.0.2.77", lambda: pytest.fail("answered"))
        assert len(registry._cache) == known
        registry._network.receive(packet(7099, ""), "127.0.0.1", lambda: pytest.fail("answered"))
        assert len(registry._cache) == known + 1
        assert started() == []
    await registry.close()


async def test_packets_that_are_not_dns_are_harmless(place: NetworkPlace) -> None:
    rng = seeded_rng()
    async with opened(place) as registry, registry.register(registration()):
        assert isinstance(registry, ZeroconfRegistry)
        whole = packet(7099, "")
        for _ in range(2000):
            data = bytearray(whole)
            for _ in range(rng.randrange(1, 9)):
                data[rng.randrange(len(data))] = rng.randrange(256)
            registry._network.receive(bytes(data[: rng.randrange(len(data) + 1)]), "127.0.0.1", lambda: None)
        watch = Watch(place, registry)
        await watch.until(registration())
        await watch.close()


def packet(port: int, group: str, service: str = "shop.Orders", label: str = "f" * 16) -> bytes:
    """Build an announcement that any host could send."""
    made: list[bytes] = []

    class Wire:
        query_port = 0

        async def open(self) -> None: ...

        def announce(self, info: object) -> None:
            from zeroconf import Zeroconf

            out = DNSOutgoing(0x8400)
            Zeroconf._add_broadcast_answer(None, out, info, None)  # type: ignore[arg-type]
            made.extend(out.packets())

    async def announce() -> None:
        wire = Wire()
        announcer = Announcer(wire, group=group, owner="x", ttl_s=60, last_announcement=lambda label: None)  # type: ignore[arg-type]
        info = await announcer._info(registration(port, service=service))
        wire.announce(info)

    coroutine = announce()
    with pytest.raises(StopIteration):  # it awaits nothing that waits
        coroutine.send(None)
    (data,) = made
    mine = data[data.index(b"\x10") + 1 :][:16]
    return data.replace(mine, label.encode())


def flood(count: int, group: str) -> Iterator[bytes]:
    """Announcements of a number of servers that do not exist, for several services."""
    templates = [packet(7099, group, f"shop.S{number}") for number in range(8)]
    templates.append(packet(7099, group))
    for number in range(count):
        yield templates[number % len(templates)].replace(b"f" * 16, b"%016x" % number)


@pytest.mark.long
async def test_a_flood_uses_bounded_memory_and_time_and_evicts_no_server(
    place: NetworkPlace, group: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    place.url = place.url.replace("ttl_s=1&", "ttl_s=120&")  # so that only the flood could remove the server
    async with opened(place) as server, opened(place) as client, server.register(registration()):
        assert isinstance(client, ZeroconfRegistry)
        watch = Watch(place, client)
        await watch.until(registration())
        packets = [*flood(20_000, group)]
        read: list[object] = []
        hear = client._network._received

        def counted(said: Mapping[str, Announcement]) -> None:
            read.append(None)
            hear(said)

        client._network._received = counted
        tracemalloc.start()
        before, _ = tracemalloc.get_traced_memory()
        with (
            monkeypatch.context() as patch
        ):  # a budget of 5,000 packets, however long the machine takes for them
            patch.setattr("rpcfw.registry.zeroconf.network.PACKETS_PER_S", 0)
            patch.setattr("rpcfw.registry.zeroconf.network.BURST", 5000)
            client._network._budget = 5000
            for number, data in enumerate(packets):
                client._network.receive(data, "127.0.0.1", lambda: None)
                if number % 1000 == 0:
                    await asyncio.sleep(0)
        after, _ = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        assert 4000 < len(read) <= 5000, "the others are dropped unread"
        assert len(client._cache) <= MAX_IN_ALL + MAX_INCOMPLETE
        assert after - before < 20_000_000
        assert registration() in client._cache.of("shop.Orders")
        await watch.until_true(lambda found: registration() in found, "the one that is true")
        await watch.close()


@pytest.mark.parametrize(("budget", "kept"), [(1000, False), (0, True)])
async def test_nothing_expires_while_packets_are_dropped(
    group: str, monkeypatch: pytest.MonkeyPatch, budget: int, kept: bool
) -> None:
    client = ZeroconfRegistry(group=group, ttl_s=120.0)
    await client.services()
    client._network.receive(packet(7099, group), "127.0.0.1", lambda: None)  # lasts for 60 s
    monkeypatch.setattr("rpcfw.registry.zeroconf.network.BURST", budget)
    client._network.receive(packet(7099, group), "127.0.0.1", lambda: None)
    client._cache.expire(asyncio.get_running_loop().time() + 61.0)
    assert bool(client._cache.of("shop.Orders")) is kept
    await client.close()


@pytest.mark.slow
async def test_a_flood_through_the_network_leaves_a_server_where_it_was(
    place: NetworkPlace, group: str
) -> None:
    async with opened(place) as server, opened(place) as client, opened(place) as attacker:
        assert isinstance(attacker, ZeroconfRegistry)
        async with server.register(registration()):
            watch = Watch(place, client)
            await watch.until(registration())
            await attacker.services()
            (library,) = attacker._network._responders
            (sender,) = library.zeroconf.engine.senders
            for number, data in enumerate(flood(MAX_IN_ALL - 10, group)):  # leaves room for true ones
                sender.transport.sendto(data, ("224.0.0.251", 5353))
                if number % 50 == 0:
                    await asyncio.sleep(0)
            async with server.register(registration(7002, service="shop.Calm")):
                calm = Watch(place, client, "shop.Calm")
                await calm.until(registration(7002, service="shop.Calm"))
                await calm.close()
            await watch.until_true(lambda found: registration() in found, "the one that is true")
            await watch.close()


def test_the_limits_match_the_documented_values() -> None:
    assert (MAX_OF_A_SERVICE, MAX_IN_ALL, MAX_PACKET_BYTES) == (1000, 4000, 2048)
