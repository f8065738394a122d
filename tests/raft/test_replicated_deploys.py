"""Single deployments and failures of a replicated service, in virtual time. The simulation combines many more."""

import asyncio
import contextlib
import dataclasses
import functools
import itertools
import shutil
import uuid
from unittest import mock

import pytest

import rpcfw
from examples.ports import free_url
from rpcfw import raft
from rpcfw.auth import Login, StaticTokens, hash_token
from rpcfw.grpc import Grpc
from rpcfw.raft.services.agreement import OutcomeAgreement
from rpcfw.raft.services.replica import Replica
from rpcfw.storage import FileStorage
from rpcfw.testing import SimStorage, simulate

pytestmark = pytest.mark.scenarios

NUMBERS = itertools.count()


def version(*fields, price=10, has_buyers=False, initial=int):
    Order = dataclasses.make_dataclass("Order", [("name", str), *fields])

    class Shop:
        orders: list[Order]
        cents: int
        if has_buyers:
            buyers: list[str]

        def __init__(self):
            self.cents = initial()

        async def sell(self, order: Order) -> None:
            self.orders.append(order)
            self.cents += price
            if has_buyers:
                self.buyers.append(order.name)

        async def add(self, cents: int) -> bool:
            assert cents
            self.cents += cents * price // 10
            return self.cents > 10

        async def sign(self) -> None:
            call = rpcfw.current_call()
            self.orders.append(Order(f"{call.principal.name} {call.principal.claims} {call.method.name}"))

        @functools.cached_property
        def _view(self):
            return self.cents, [*map(dataclasses.astuple, self.orders)], getattr(self, "buyers", None)

        @raft.reads
        async def view(self) -> tuple[int, list[list[str | int]], list[str] | None]:
            return self._view

    Shop.Order = Order
    return raft.replicated(rpcfw.service(Shop))


class Cluster:
    def __init__(self, simulation, size, settings):
        self.urls = [f"tcp://n{number}:7000" for number in range(size)]
        self.hosts = [simulation.host(f"n{number}") for number in range(size)]
        self.servers, self.exits, self.settings = {}, {}, settings
        self.expected_stop = contextlib.nullcontext

    async def deploy(self, service, *numbers, crash=False):
        """Restart some members, or all of them, at the same time."""
        self.service = service
        for number in numbers or range(len(self.urls)):
            if number in self.servers and not crash:
                with self.expected_stop():
                    await self.hosts[number].call(self.servers[number].close)
            self.hosts[number].crash()
            self.hosts[number].run(functools.partial(self._serve, number, service))
        await asyncio.sleep(1.5)

    async def _serve(self, number, service, host):
        self.exits.pop(number, None)
        self.servers[number] = raft.serve(
            service,
            self.urls[number],
            peers=self.urls,
            data=SimStorage(host.disk),
            listen="tcp://0.0.0.0:7000",
            limits=rpcfw.Limits(block_threshold_s=None),
            **self.settings,
        )
        try:
            async with self.servers[number] as server:
                await server.wait_closed()
        except (raft.Diverged, raft.UnknownCommand) as error:
            self.exits[number] = str(error)
        except RuntimeError:
            with self.expected_stop():
                raise

    async def call(self, name, *arguments, at=0, service=None):
        async with rpcfw.connect(self.urls[at], timeout_s=3) as client:
            stub = rpcfw.with_options(
                client.stub(service or self.service), metadata={"authorization": "Bearer t"}
            )
            return await getattr(stub, name)(*arguments)

    async def sell(self, *fields, at=0):
        await self.call("sell", self.service.Order(*fields), at=at)

    async def view(self):
        first, *others = [await self.call("view", at=at) for at in range(len(self.urls))]
        assert others == [first] * len(others)
        return first


def simulated(size, **settings):
    return lambda test: lambda: simulate(lambda simulation: test(Cluster(simulation, size, settings)), seed=1)


@simulated(3)
async def test_a_rolling_upgrade_gives_all_members_the_same_new_attribute(cluster):
    await cluster.deploy(version())
    for number, name in enumerate("abc"):
        await cluster.sell(name)
        await cluster.deploy(version(has_buyers=True), number)
    assert await cluster.view() == (30, [["a"], ["b"], ["c"]], ["b", "c"])


@simulated(3)
async def test_a_new_field_is_rejected_until_every_member_knows_it(cluster):
    await cluster.deploy(version())
    await cluster.deploy(new := version(("count", int, 1)), 0)
    await cluster.sell("a")
    with pytest.raises(rpcfw.RpcError, match=r"UNIMPLEMENTED.*order\.count"):
        await cluster.sell("b", 5)
    await cluster.deploy(new, 1, 2)
    await cluster.sell("c", 5)
    assert (await cluster.view())[1] == [["a", 1], ["c", 5]]


@simulated(3)
async def test_a_field_that_only_the_followers_know_is_generated_once(cluster):
    await cluster.deploy(old := version())
    leader = cluster.urls.index((await cluster.call("status", service=raft.Admin)).leader)
    followers = {0, 1, 2} - {leader}
    for number in followers:
        await cluster.deploy(
            version(("id", int, dataclasses.field(default_factory=NUMBERS.__next__))), number
        )
    await cluster.call("sell", old.Order("a"), at=leader, service=old)
    first, second = [await cluster.call("view", at=number) for number in followers]
    assert first == second


@simulated(3)
async def test_a_member_whose_replay_differs_copies_the_state(cluster):
    await cluster.deploy(version())
    await cluster.sell("a")
    await asyncio.sleep(0.5)
    await cluster.deploy(version(price=15), 1, crash=True)
    assert (await cluster.view())[0] == 10


@simulated(1)
async def test_a_single_member_whose_replay_differs_needs_a_graceful_stop(cluster):
    await cluster.deploy(old := version())
    await cluster.sell("a")
    await asyncio.sleep(0.5)
    await cluster.deploy(new := version(price=15), crash=True)
    assert "the attribute 'cents'" in cluster.exits[0]
    await cluster.deploy(old, crash=True)
    await cluster.deploy(new)
    await cluster.sell("b")
    assert (await cluster.view())[0] == 25


@simulated(1)
async def test_an_attribute_survives_a_crash_and_a_rollback(cluster):
    await cluster.deploy(new := version(has_buyers=True))
    await cluster.sell("a")
    await asyncio.sleep(0.5)
    await cluster.deploy(version(), crash=True)
    await cluster.deploy(new)
    assert (await cluster.view())[2] == ["a"]


@simulated(3)
async def test_members_with_different_initial_states_reject_calls(cluster):
    await cluster.deploy(version(initial=NUMBERS.__next__))
    for number in range(3):
        assert "'cents'" in (await cluster.call("status", at=number, service=raft.Admin)).problem
        with pytest.raises(rpcfw.RpcError, match="no majority"):
            await cluster.call("view", at=number)
    await cluster.deploy(version())
    assert (await cluster.view())[0] == 0


@simulated(3, options=raft.MemberOptions(compact_after_bytes=200))
async def test_a_value_that_cannot_be_saved_stops_neither_calls_nor_deployments(cluster):
    cluster.expected_stop = lambda: pytest.raises(RuntimeError, match="stopped without a snapshot")
    await cluster.deploy(version())
    for _ in range(4):
        await cluster.call("add", 2**63 - 1)
    for number in range(3):
        await cluster.deploy(version(has_buyers=True), number)
    for _ in range(4):
        await cluster.call("add", 1 - 2**63)
    assert (await cluster.view())[0] == 0


@simulated(3)
async def test_failing_commands_do_not_stall_other_calls(cluster):
    await cluster.deploy(service := version())
    async with rpcfw.connect(*cluster.urls) as client:
        failing, selling = [], None
        while not (selling and selling.done()):
            failing.append(asyncio.ensure_future(client.stub(service).add(0)))
            await asyncio.sleep(0.005)
            selling = selling or (len(failing) > 20 and asyncio.create_task(cluster.sell("a")))
        assert {each.code for each in await asyncio.gather(*failing, return_exceptions=True)} == {
            rpcfw.Code.INTERNAL
        }
    await selling


ADA = rpcfw.Principal("ada", {"member"}, {"team": 7})


@simulated(
    3,
    middleware=[
        Login(StaticTokens({hash_token("t"): ADA, hash_token("m"): rpcfw.Principal("m", {"member"})}))
    ],
    connect=functools.partial(rpcfw.connect, middleware=[rpcfw.auth.BearerToken("m")]),
)
async def test_every_member_sees_the_original_caller(cluster):
    await cluster.deploy(version())
    for number in range(3):
        await cluster.call("sign", at=number)
        assert (await cluster.view())[1] == [["ada {'team': 7} sign"]] * (number + 1)


@simulated(1, secret="s" * 32)
async def test_only_members_can_copy_the_state_or_vote(cluster):
    await cluster.deploy(version())
    async with rpcfw.connect(*cluster.urls) as client:
        replica = client.stub(Replica)
        for call in (
            lambda: anext(replica.copy_state("", 0)),
            lambda: replica.compare("", 1, 1, 0, b""),
            lambda: replica.propose(b""),
        ):
            with pytest.raises(rpcfw.RpcError, match="UNAUTHENTICATED"):
                await call()


async def test_the_last_acknowledged_result_is_checked_after_a_crash(tmp_path, monkeypatch):
    monkeypatch.setattr("rpcfw.raft.services.checkpoints._TICK_S", 3600)  # the log records nothing
    url, old, new = free_url(), version(), version(price=15)
    async with raft.serve(old, url, data=tmp_path / "live"), rpcfw.connect(url, timeout_s=30) as client:
        assert not await client.stub(old).add(10)
        # The running member can rename a temporary file while the directory is being copied.
        temporary_files = shutil.ignore_patterns(".*.new")
        crashed = shutil.copytree(tmp_path / "live", tmp_path / "crashed", ignore=temporary_files)
    async with FileStorage(crashed) as storage:
        with pytest.raises(raft.Diverged, match="Shop/add"):
            await raft.salvage(storage, new)
        assert await raft.salvage(storage, new, force=True)
    monkeypatch.undo()
    with pytest.raises(raft.Diverged, match="Shop/add"):
        async with raft.serve(new, url, data=crashed) as server:
            await asyncio.wait_for(server.wait_closed(), 30)


async def test_a_truncated_journal_is_detected_and_salvaged(tmp_path):
    url, service = free_url(), version()
    async with raft.serve(service, url, data=tmp_path), rpcfw.connect(url, timeout_s=30) as client:
        await client.stub(service).sell(service.Order("a"))
    async with raft.serve(service, url, data=tmp_path), rpcfw.connect(url, timeout_s=30) as client:
        await client.stub(service).sell(service.Order("Beatrice"))
    journal = max(tmp_path.glob("log-*"))
    journal.write_bytes(journal.read_bytes().partition(b"Beatrice")[0])
    with pytest.raises(raft.JournalDamaged, match="acknowledged"):
        await raft.serve(service, url, data=tmp_path).start()
    async with FileStorage(tmp_path) as storage:
        assert b"Beatrice" in await raft.salvage(storage, service, force=True)


@simulated(1, middleware=[rpcfw.middleware.IdempotencyCache(scope=lambda call: call.metadata["tenant"])])
async def test_keys_keep_the_scope_of_an_idempotency_cache(cluster):
    await cluster.deploy(service := version())
    async with rpcfw.connect(*cluster.urls) as client:
        for tenant in "aba":
            await rpcfw.with_options(client.stub(service), metadata={"tenant": tenant, ":key": "k"}).add(10)
    assert (await cluster.view())[0] == 20


@simulated(3)
async def test_reads_leave_a_member_that_is_removed(cluster):
    await cluster.deploy(service := version())
    leader = cluster.urls.index((await cluster.call("status", service=raft.Admin)).leader)

    async def repeat(call):
        for _ in range(20):
            await call()

    async with rpcfw.connect(*cluster.urls) as client:
        shop = client.stub(service)
        work = asyncio.gather(*map(repeat, [shop.view, lambda: shop.add(10)] * 3))
        await cluster.call("remove", cluster.urls[leader - 1], at=leader, service=raft.Admin)
        await work
        assert (await shop.view())[0] == 600


async def test_a_member_of_another_service_is_not_added(tmp_path):
    @raft.replicated
    @rpcfw.service
    class Other:
        async def ping(self) -> None: ...

    service, first, second = version(), free_url(), free_url()
    async with (
        raft.serve(service, first, data=tmp_path / "1"),
        raft.serve(Other, second, data=tmp_path / "2", join=True),
        rpcfw.connect(first, timeout_s=30) as client,
    ):
        await client.stub(service).view()
        with pytest.raises(rpcfw.RpcError, match="runs the service Other, not Shop"):
            await client.stub(raft.Admin).add(second)


async def test_a_grpc_stub_keeps_the_key_in_a_header(tmp_path):
    service, url = version(), free_url()
    async with (
        raft.serve(service, url, data=tmp_path, protocols=[Grpc()]),
        rpcfw.connect(url.replace("tcp", "grpc"), timeout_s=30) as client,
    ):
        shop = rpcfw.with_options(client.stub(service), metadata={"idempotency-key": str(uuid.uuid4())})
        assert [await shop.add(10), await shop.add(10)] == [False, False]


@simulated(3, middleware=[rpcfw.middleware.ConcurrencyLimit(1, queue=20)])
async def test_a_limit_does_not_apply_to_calls_between_members(cluster):
    await cluster.deploy(version())
    await asyncio.gather(*(cluster.sell("a", at=number % 3) for number in range(6)))
    assert (await cluster.view())[0] == 60


@simulated(3)
async def test_a_wrong_replay_is_not_backed_up(cluster):
    await cluster.deploy(version())
    await cluster.call("add", 10)
    await cluster.deploy(version(price=15), crash=True)
    leader = (await cluster.call("status", service=raft.Admin)).leader
    async with rpcfw.connect(leader) as client:
        with pytest.raises(rpcfw.RpcError):
            await anext(client.stub(raft.Admin).backup())


@simulated(3, options=raft.MemberOptions(compare_state_s=None))
async def test_members_that_restart_together_adopt_the_newest_snapshot(cluster):
    await cluster.deploy(version())
    await cluster.sell("a")
    await asyncio.sleep(0.5)
    await cluster.hosts[2].call(cluster.servers.pop(2).close)
    await cluster.sell("b")
    await cluster.deploy(version(price=15))
    assert (await cluster.view())[0] == 20


async def outvote_the_last_member(cluster, command):
    """Let the last member run a command with other code, and save the outcome before it learns that it is outvoted."""
    *upgraded, last = range(len(cluster.urls))
    await cluster.deploy(old := version())
    await cluster.call("add", 1)
    await cluster.deploy(version(price=20), *upgraded)
    await cluster.deploy(old, last)
    with mock.patch.object(OutcomeAgreement, "_judge"):
        await command()
        await asyncio.sleep(0.01)
        await cluster.hosts[last].call(cluster.servers.pop(last).close)


QUICK = {(3, None, "state", "later commands"), (3, "attribute", "result", "crash")}


@pytest.mark.parametrize(
    ("size", "change", "differs", "ending"),
    [
        pytest.param(*case, marks=[] if case in QUICK else pytest.mark.long)
        for case in itertools.product(
            (3, 5), (None, "attribute", "field"), ("result", "state"), ("later commands", "crash", "stop")
        )
        if case[2] == "result" or case[3] == "later commands"  # otherwise, no member has evidence
    ],
)
def test_the_snapshot_of_an_outvoted_member_does_not_replace_the_state(size, change, differs, ending):
    @simulated(size)
    async def play(cluster):
        command = functools.partial(cluster.call, "add", 10 if differs == "state" else 8)
        await outvote_the_last_member(cluster, command)
        cents = 21 if differs == "state" else 17
        for _ in range(3 * (ending == "later commands")):  # they move the evidence from the votes to the log
            await asyncio.sleep(0.5)
            await cluster.call("add", 50)
            cents += 100
        fields = [("count", int, 1)] * (change == "field")
        new = version(*fields, price=20, has_buyers=change == "attribute")
        if ending == "stop":  # the outvoted member is then the first with the new code
            await asyncio.gather(
                *(cluster.hosts[at].call(cluster.servers.pop(at).close) for at in range(size - 1))
            )
            await cluster.deploy(new, size - 1)
            await cluster.deploy(new, *range(size - 1))
        else:
            await cluster.deploy(new, crash=True)
        await asyncio.sleep(7)
        assert not cluster.exits
        assert (await cluster.view())[0] == cents

    play()


@simulated(3, options=raft.MemberOptions(compare_state_s=None))
async def test_a_member_that_declines_the_newest_snapshot_adopts_the_next(cluster):
    await outvote_the_last_member(cluster, functools.partial(cluster.call, "add", 8))
    await cluster.hosts[1].call(cluster.servers.pop(1).close)
    await cluster.deploy(version(price=30), crash=True)
    await asyncio.sleep(7)
    assert (await cluster.view())[0] == 17
