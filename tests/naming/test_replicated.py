"""A simulated replicated registry under crashes, pauses and partitions, and its replicated state."""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, cast

import pytest

import rpcfw
from rpcfw import Code, RpcError, naming
from rpcfw.naming import NamingRegistry, replicated
from rpcfw.naming.interface import Answer, Claim
from rpcfw.naming.limits import RegistryLimits
from rpcfw.naming.replicated.commands import FORMAT, Command, Expire, Lead, Register, Renew, Unbind, encode
from rpcfw.naming.replicated.contract import Position, RegistryLeader
from rpcfw.naming.replicated.machine import RegistryMachine
from rpcfw.naming.replicated.server import RegistryMember
from rpcfw.testing import Host, Simulation, simulate
from rpcfw.testing._loop.virtual_clock import VirtualClock
from rpcfw.testing._registry.places import registration
from tests.naming.places import Shop, SimulatedPlace, member_of, serve_member
from tests.naming.test_outages import Watcher, calling, shop_at

pytestmark = pytest.mark.scenarios

PEERS = ["names1", "names2", "names3"]
ALL = f"rpcfw://{','.join(PEERS)}"
LEASE_S = 3.0


@contextlib.asynccontextmanager
async def registry(simulation: Simulation) -> AsyncIterator[None]:
    """Three members that have a leader."""
    await SimulatedPlace(simulation, 3, lease_s=LEASE_S, replicated=True).ready()
    await leader()
    yield


async def leader(*peers: str) -> tuple[str, Position]:
    """Return the leader according to these members, and its log position."""
    async with asyncio.timeout(10.0):
        while True:
            for peer in peers or PEERS:
                async with rpcfw.connect(f"tcp://{peer}:7400", retry=None, timeout_s=0.5) as client:
                    with contextlib.suppress(RpcError):
                        return peer, await client.stub(RegistryLeader).position()
            await asyncio.sleep(0.05)


async def with_an_empty_disk(host: Host) -> None:
    for name in host.disk.listdir():
        host.disk.remove(name)
    await member_of(PEERS, lease_s=LEASE_S)(host)


@pytest.mark.slow
@pytest.mark.parametrize(
    "fault",
    ["pause", pytest.param("crash", marks=pytest.mark.slow), pytest.param("disk", marks=pytest.mark.slow)],
)
def test_a_leader_that_dies_or_stops_fails_no_call_and_no_registration(fault: str) -> None:
    async def scenario(simulation: Simulation) -> None:
        async with registry(simulation):
            simulation.host("one", shop_at(ALL))
            async with Watcher(simulation, ALL) as watcher, calling(ALL) as answers:
                await watcher.until("one")
                before = len(watcher.seen)
                first, _ = await leader()
                host = simulation.hosts[first]
                host.pause() if fault == "pause" else host.crash()
                second, _ = await leader(*{*PEERS} - {first})
                simulation.host("two", shop_at(ALL))  # it can register at the others
                await watcher.until("one", "two")
                await asyncio.sleep(2 * LEASE_S)
                if fault == "disk":
                    host.run(with_an_empty_disk)
                else:
                    host.resume() if fault == "pause" else host.restart()
                await asyncio.sleep(2 * LEASE_S)
                assert len(watcher.seen) == before + 1, watcher.seen
                assert {*answers} == {"one", "two"}

    simulate(scenario, seed=1)


def test_members_with_different_peers_elect_no_leader(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(simulation: Simulation) -> None:
        first = simulation.host("names1", member_of(PEERS[:2]))
        for peer in PEERS[1:]:
            simulation.host(peer, member_of(PEERS))
        with pytest.raises(TimeoutError):
            await leader()
        first.crash()
        first.run(with_an_empty_disk)
        await leader()

    simulate(scenario, seed=1)
    assert "give all founders the same list" in caplog.text


def test_a_leader_that_shuts_down_hands_over_at_once() -> None:
    async def scenario(simulation: Simulation) -> None:
        told, ended = {peer: asyncio.Event() for peer in PEERS}, asyncio.Event()

        async def main(host: Host) -> None:
            async with serve_member(host, PEERS):
                await told[host.name].wait()
            ended.set()

        for peer in PEERS:
            simulation.host(peer, main)
        first, _ = await leader()
        begun_at = simulation.elapsed_s
        told[first].set()
        await leader(*{*PEERS} - {first})
        assert simulation.elapsed_s - begun_at < 0.5  # an election begins after a second at least
        await ended.wait()
        assert simulation.elapsed_s - begun_at < 5.0  # the grace is 10 s

    simulate(scenario, seed=1)


@pytest.mark.slow
def test_renewals_write_nothing_and_an_unrenewed_lease_expires() -> None:
    async def scenario(simulation: Simulation) -> None:
        async with registry(simulation):
            for shop in ("one", "two"):
                simulation.host(shop, shop_at(ALL))
            name, _ = await leader()
            other = next(peer for peer in PEERS if peer != name)
            async with Watcher(simulation, f"rpcfw://{other}") as watcher:
                await watcher.until("one", "two")
                await asyncio.sleep(1.0)
                _, before = await leader()
                await asyncio.sleep(5 * LEASE_S)
                _, after = await leader()
                assert after.count == before.count
                simulation.hosts["two"].crash()
                await asyncio.sleep(LEASE_S / 2)
                simulation.hosts[name].crash()  # the next leader has seen no renewals and grants full leases
                assert LEASE_S < await watcher.until("one") < LEASE_S + 3.0

    simulate(scenario, seed=1)


def test_an_isolated_member_serves_a_stale_list_and_changes_nothing() -> None:
    async def scenario(simulation: Simulation) -> None:
        async with registry(simulation):
            simulation.host("one", shop_at(ALL))
            name, _ = await leader()
            async with Watcher(simulation, ALL) as watcher:
                await watcher.until("one")
            simulation.partition(name, [peer for peer in PEERS if peer != name])
            await asyncio.sleep(2 * LEASE_S)
            async with rpcfw.connect(f"rpcfw://{name}") as client:  # configured with this member only
                assert await client.stub(Shop).who() == "one"
            async with rpcfw.connect(f"tcp://{name}:7400", retry=None) as client:
                stub = client.stub(naming.NameService)
                assert (await stub.find("x")).settling_s > 0
                with pytest.raises(
                    RpcError, match=r"has no leader.*; at least 2 of tcp://names1:7400"
                ) as caught:
                    await stub.register("a", 1, [registration().to_json().decode()], [])
                assert caught.value.code is Code.UNAVAILABLE
                simulation.heal()
                assert await stub.register("a", 1, [registration().to_json().decode()], [])

    simulate(scenario, seed=1)


@pytest.mark.slow
def test_clients_stop_trusting_a_member_that_stays_isolated() -> None:
    async def scenario(simulation: Simulation) -> None:
        async with registry(simulation):
            for shop in ("one", "two"):
                simulation.host(shop, shop_at(ALL))
            mine = NamingRegistry.from_url(ALL)
            async with Watcher(simulation, ALL) as watcher, mine.register(registration()):
                await watcher.until("127.0.0.1", "one", "two")
                await asyncio.sleep(1.0)  # the next heartbeat notifies the followers
                alone, *others = PEERS
                simulation.partition(alone, others)
                simulation.hosts["two"].crash()
                assert await watcher.until("127.0.0.1", "one") < 3 * LEASE_S
                await asyncio.sleep(LEASE_S)
                assert not mine.problem  # only one member is unavailable
                async with Watcher(simulation, f"rpcfw://{alone}") as old:
                    await old.until("127.0.0.1", "one", "two")
                simulation.heal()
                await asyncio.sleep(LEASE_S)
                assert watcher.now == ["127.0.0.1", "one"]
                assert len(watcher.seen) <= 5, watcher.seen
            await mine.close()

    simulate(scenario, seed=1)


def test_a_name_has_one_owner_although_members_cannot_reach_each_other() -> None:
    async def scenario(simulation: Simulation) -> None:
        async with registry(simulation):
            alone, *others = PEERS
            one = rpcfw.serve(Shop("one"), listen="tcp://0.0.0.0:7001")
            two = rpcfw.serve(Shop("two"), listen="tcp://0.0.0.0:7002")
            async with one, two:
                first = naming.bind(f"{ALL}/shop", one, advertise="tcp://test:7001")
                async with first:
                    simulation.partition(alone, others)
                    await asyncio.sleep(2.0)
                    for url, code in ((alone, Code.UNAVAILABLE), (others[0], Code.ALREADY_EXISTS)):
                        with pytest.raises(RpcError) as caught:
                            await naming.bind(
                                f"rpcfw://{url}/shop", two, advertise="tcp://test:7002"
                            ).__aenter__()
                        assert caught.value.code is code
                    again = naming.rebind(f"rpcfw://{others[0]}/shop", two, advertise="tcp://test:7002")
                    async with again, naming.lookup(f"{ALL}/shop", Shop) as shop:
                        assert await shop.who() == "two"  # although one member still says "one"

    simulate(scenario, seed=1)


@pytest.mark.slow
def test_all_state_survives_a_power_loss_of_every_member() -> None:
    async def scenario(simulation: Simulation) -> None:
        async with registry(simulation):
            simulation.host("one", shop_at(ALL))
            async with Watcher(simulation, ALL) as watcher:
                await watcher.until("one")
            simulation.partition("one", PEERS)  # it cannot notify them again
            for peer in PEERS:
                simulation.hosts[peer].crash()
            await asyncio.sleep(60.0)
            for peer in PEERS:
                simulation.hosts[peer].restart()
            async with Watcher(simulation, ALL) as watcher:
                assert await watcher.until("one") < 2.0
                simulation.heal()
                await asyncio.sleep(3 * LEASE_S)
                assert watcher.now == ["one"]

    simulate(scenario, seed=1)


async def test_a_member_that_cannot_follow_its_leader_answers_from_local_state(
    virtual_clock: VirtualClock,
) -> None:
    class Ahead:
        async def ask(self, *question: object) -> Position:
            return Position(count=1, clock=0.0)

    member: Any = None
    registry_member = RegistryMember(member, RegistryMachine(), {}, 4.0, RegistryLimits())
    registry_member._leader_client = cast(Any, Ahead())
    assert await registry_member.find("x") == Answer(None, settling_s=10.0)
    with pytest.raises(RpcError, match="lagging behind the leader") as caught:
        await registry_member.unbind("x")
    assert caught.value.code is Code.UNAVAILABLE
    assert virtual_clock.elapsed_s < 10.0


# ------------------------------------------------------------------------------------------------ its arguments


@pytest.mark.parametrize(
    ("listen", "changes", "message"),
    [
        ("mem://d", {}, r"mem://d is not one of the peers \(mem://a, mem://b, mem://c\); add it"),
        (
            "mem://d",
            {"advertise": "mem://e"},
            r"the advertised address must be one of the peers .*, got mem://e",
        ),
        ("mem://a", {"lease_s": 0.0}, r"lease_s must be between 0.1 and 86400 seconds, got 0.0"),
        (
            "mem://b",
            {},
            r"the data directory belongs to member mem://a, not mem://b; use a separate directory",
        ),
        (
            "mem://a",
            {"peers": ["mem://a"]},
            r"the data directory was created with different peers \(mem://a, mem://b, mem://c\)",
        ),
    ],
)
async def test_invalid_member_options_are_rejected_with_the_reason(
    listen: str, changes: dict[str, Any], message: str, tmp_path: Path
) -> None:
    peers = ["mem://a", "mem://b", "mem://c"]
    async with replicated.serve("mem://a", peers=peers, data=tmp_path):
        with pytest.raises(BlockingIOError, match="another storage"):
            replicated.serve("mem://b", peers=peers, data=tmp_path)
    with pytest.raises(ValueError, match=message):
        await replicated.serve(listen, **{"peers": peers, "data": tmp_path, **changes}).start()


# ------------------------------------------------------------------------------------------------ the state


def a_command(rng: random.Random, at: float) -> Command:
    lease, number = rng.choice("abcd"), rng.randrange(4)
    texts = [registration(7000 + rng.randrange(4), weight=rng.randrange(3)).to_json().decode() for _ in "12"]
    claims = [Claim(rng.choice("xyz"), rng.randrange(3), texts[0], rng.random() < 0.5)]
    return rng.choice(
        [
            Register(at, rng.choice("pq"), lease, number, texts, claims),
            Register(at, "p", lease, number, texts[:1], []),
            Renew(at, lease, number),
            Expire([lease]),
            Unbind(rng.choice("xyz"), lease, number),
            Lead(at, 5.0, RegistryLimits(max_names=2, max_per_service=3), FORMAT),
        ]
    )


@pytest.mark.parametrize("seed", range(10))
def test_a_member_that_starts_from_a_snapshot_has_the_same_state_as_the_others(seed: int) -> None:
    rng = random.Random(seed)
    print("seed", seed)
    machine, other = RegistryMachine(), RegistryMachine()

    def outcome(machine: RegistryMachine, command: bytes) -> object:
        try:
            return machine.apply(command)
        except RpcError as error:
            return error.code, error.message

    for step in range(200):
        command = encode(a_command(rng, float(step)))
        assert outcome(machine, command) == outcome(other, command)
        if step % 10 == 0:
            other = RegistryMachine()
            other.load(machine.save())
        assert other.save() == machine.save()


def test_data_from_a_newer_version_stops_a_member_instead_of_being_skipped() -> None:
    machine = RegistryMachine()
    for command in (encode(Lead(0.0, 5.0, RegistryLimits(), FORMAT + 1)), b"\x81\xa4type\xa5merge"):
        for _ in range(2):
            with pytest.raises(ValueError, match=r"newer version of rpcfw|this version of rpcfw cannot read"):
                machine.apply(command)
        with pytest.raises(ValueError, match="rpcfw"):
            machine.save()
        assert machine.count == 0
        machine.fault = ""
