"""Replicated services: the decorator, its state machine, and clusters of its servers."""

import asyncio
import collections
import contextlib
import dataclasses
import datetime
import uuid

import msgspec
import pytest

import rpcfw
import rpcfw.blocking
from examples.ports import free_url
from rpcfw import raft
from rpcfw._core.call import current_principals
from rpcfw._core.method_codec import codec_of
from rpcfw._core.principal import UNKNOWN_CALLER
from rpcfw.auth import BearerToken, Login, StaticTokens, hash_token, requires
from rpcfw.raft.services import state_machine
from rpcfw.raft.services.replica import Replica
from rpcfw.raft.services.state_machine import FORMAT, HEADER, ServiceMachine, result_of
from rpcfw.router import ToLeader

pytestmark = pytest.mark.scenarios

FRAGILE = []


@dataclasses.dataclass
class Taken(rpcfw.ServiceError):
    by: str


@dataclasses.dataclass
class Group:
    names: set[str]


@raft.replicated
@rpcfw.service
class Seats:
    taken: dict[int, str]
    count: int = 0

    @rpcfw.method(raises=[Taken])
    async def book(self, seat: int, *, name: str) -> dict[int, str]:
        if seat in self.taken:
            raise Taken(self.taken[seat])
        self.taken[seat] = name
        return self.taken

    async def add(self, divisor: int = 1) -> int:
        if any(self is each for each in FRAGILE):
            raise OSError("only on this member")
        self.count += 1
        return self.count // divisor

    async def draw(self) -> tuple[datetime.datetime, float]:
        return raft.now(), raft.random().random()

    async def misspell(self) -> None:
        self.cuont = 1

    @raft.reads
    async def total(self) -> int:
        return self.count


def run(machine, name, *arguments, key=b"", age_s=0.0, time=1000.0, seed=1):
    codec = codec_of(rpcfw.spec_of(machine.instance).methods[name])
    command = msgspec.msgpack.encode((name, codec.encode_arguments(arguments), key, age_s, []))
    return result_of(codec, machine.apply(HEADER.pack(FORMAT, time, seed) + command))


def test_a_snapshot_keeps_integer_keys_and_stored_outcomes():
    first, second = ServiceMachine(Seats), ServiceMachine(Seats)
    run(first, "book", 7, "ada", key=b"k")
    run(first, "book", 8, "bob")
    second.load(first.save())
    assert run(second, "book", 7, "ada", key=b"k") == {7: "ada"}
    with pytest.raises(Taken, match="ada"):
        run(second, "book", 7, "eve")


def test_a_snapshot_that_could_not_be_loaded_is_not_saved():
    machine = ServiceMachine(Seats)
    machine.instance.taken[7] = None
    with pytest.raises(ValueError, match="does not match its annotations: taken"):
        machine.save()


def test_snapshots_and_entries_of_format_1_are_read():
    snapshot = (
        "9901a55365617473c41482a574616b656e8107a3616461a5636f756e740001cb408f400000000000cb000000000000000081c4016b"
        "93cb408f400000000000a0c4068107a36164610090"
    )
    entry = (
        "01408f400000000000000000000000000195a4626f6f6bc41082a47365617408a46e616d65a3"
        "626f62c4016acb000000000000000090"
    )
    machine = ServiceMachine(Seats)
    machine.load(bytes.fromhex(snapshot))
    machine.apply(bytes.fromhex(entry))
    assert machine.instance.taken == {7: "ada", 8: "bob"}
    assert run(machine, "book", 7, "ada", key=b"k") == {7: "ada"}


def test_a_snapshot_survives_added_and_removed_attributes():
    @raft.replicated
    @rpcfw.service("Seats")
    class Newer:
        taken: dict[int, str]
        waiting: list[str]

        async def clear(self) -> None: ...

    old, new = ServiceMachine(Seats), ServiceMachine(Newer)
    run(old, "book", 7, "ada")
    new.instance.waiting.append("stale")
    new.load(old.save())
    assert vars(new.instance) == {"taken": {7: "ada"}, "waiting": []}


def test_unknown_formats_and_commands_are_not_skipped():
    machine = ServiceMachine(Seats)
    with pytest.raises(raft.UnknownCommand):
        machine.apply(b"\2")
    with pytest.raises(raft.UnknownCommand, match="upgrade"):
        machine.apply(HEADER.pack(FORMAT, 0, 0) + msgspec.msgpack.encode(("new", b"", b"", 0.0, [])))
    with pytest.raises(ValueError, match="version"):
        machine.load(msgspec.msgpack.encode((2,)))


MISMATCHED = [{"divisor": "one"}, {"step": 2}]


def command_with(arguments):
    return msgspec.msgpack.encode(("add", msgspec.msgpack.encode(arguments), b"", 0.0, []))


@pytest.mark.parametrize("arguments", MISMATCHED)
def test_a_logged_command_that_does_not_match_the_signature_is_not_skipped(arguments):
    with pytest.raises(raft.UnknownCommand, match=f"signature of Seats/add: .*{next(iter(arguments))}"):
        ServiceMachine(Seats).apply(HEADER.pack(FORMAT, 0, 0) + command_with(arguments))


def test_the_snapshot_of_another_service_is_rejected():
    with pytest.raises(ValueError, match="belongs to the service Seats, not Shelves"):
        ServiceMachine(shelves({}, {})).load(ServiceMachine(Seats).save())


def shelves(left, right):
    @raft.replicated
    @rpcfw.service
    class Shelves:
        left: dict[str, dict[str, float]]
        right: dict[str, dict[str, float]]

        def __init__(self):
            self.left, self.right = left, right

        async def clear(self) -> None: ...

    return Shelves


def test_initial_state_that_a_snapshot_would_change_is_rejected():
    shared = {"weight": 1}
    ServiceMachine(shelves({"a": shared}, {"a": {**shared}}))
    with pytest.raises(
        rpcfw.InterfaceError, match=r"left\['a'\] and Shelves.right\['b'\] are the same object"
    ):
        ServiceMachine(shelves({"a": shared}, {"b": shared}))
    with pytest.raises(rpcfw.InterfaceError, match=r"left is a defaultdict.*assign a plain dict"):
        ServiceMachine(shelves(collections.defaultdict(dict), {}))
    with pytest.raises(rpcfw.InterfaceError, match=r"right\['a'\] is a Counter"):
        ServiceMachine(shelves({}, {"a": collections.Counter()}))


def test_time_and_random_numbers_come_from_the_entry():
    machine = ServiceMachine(Seats)
    time, number = run(machine, "draw")
    assert time.timestamp() == 1000
    assert run(machine, "draw", time=999.0) == (time, number)
    assert run(machine, "draw", seed=2)[1] != number
    assert raft.now() != time


def test_a_retry_whose_outcome_was_evicted_does_not_run_again(monkeypatch):
    monkeypatch.setattr(state_machine, "MAX_OUTCOME_BYTES", 300)
    machine = ServiceMachine(Seats)
    run(machine, "add", 1, key=b"a")
    run(machine, "add", 1, key=b"b")
    with pytest.raises(rpcfw.RpcError, match="too late"):
        run(machine, "add", 1, key=b"a", age_s=5.0, time=1005.0)
    assert run(machine, "add", 1, key=b"c", age_s=1.0, time=1005.0) == 3


def test_a_command_cannot_create_attributes(caplog):
    machine = ServiceMachine(Seats)
    with pytest.raises(rpcfw.RpcError):
        run(machine, "misspell")
    assert "cuont is not part of the state" in caplog.text
    assert run(machine, "add", 1) == 1


def test_invalid_services_are_rejected():
    @rpcfw.service
    class Sleeps:
        async def nap(self) -> None:
            await asyncio.sleep(1)

    @rpcfw.service
    class Unordered:
        groups: dict[int, Group]

        async def clear(self) -> None: ...

    @rpcfw.service
    class Repeats:
        @rpcfw.idempotent
        async def clear(self) -> None: ...

    with pytest.raises(rpcfw.InterfaceError, match=r"remove @rpcfw\.idempotent"):
        raft.replicated(Repeats)
    with pytest.raises(rpcfw.InterfaceError, match="cannot use `await`"):
        raft.replicated(Sleeps)
    with pytest.raises(rpcfw.InterfaceError, match="contains a set"):
        raft.replicated(Unordered)
    with pytest.raises(rpcfw.InterfaceError, match=r"rpcfw\.raft\.serve"):
        rpcfw.serve(Seats())


@contextlib.asynccontextmanager
async def cluster(folder, service=Seats, size=3, **settings):
    peers = [free_url() for _ in range(size)]
    servers = {at: raft.serve(service, at, peers=peers, data=folder / at[-5:], **settings) for at in peers}
    try:
        for server in servers.values():
            await server.start()
        yield servers
    finally:
        await asyncio.gather(*(server.close() for server in servers.values()), return_exceptions=True)


def replica_of(server):
    return next(each for each in server.implementations if isinstance(each, Replica))


def with_role(servers, role):
    return next(at for at, server in servers.items() if replica_of(server)._member.status.role == role)


async def test_any_member_serves_commands_and_reads(tmp_path):
    async with cluster(tmp_path) as servers:
        for number, address in enumerate(servers):
            async with rpcfw.connect(address) as client:
                seats = client.stub(Seats)
                assert await seats.total() == number
                assert await seats.add() == number + 1
                assert (await seats.book(number, name="ada"))[number] == "ada"
                with pytest.raises(Taken):
                    await seats.book(0, name="bob")


@pytest.mark.slow
@pytest.mark.parametrize("routers", [[], [ToLeader()]])
@pytest.mark.parametrize("blocking", [False, True])
async def test_a_command_whose_replies_are_lost_is_applied_once(tmp_path, routers, blocking):
    lost = []

    def lose_replies(handler):
        async def handle(call):
            result = await handler(call)
            if call.method.name == "add" and len(lost) < 4:
                lost.append(result)
                raise rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, "lost", {"outcome": "unknown"})
            return result

        return handle

    def add_blocking():
        with rpcfw.blocking.connect(*servers, cluster=rpcfw.ClusterOptions(routers=routers)) as client:
            return client.stub(Seats).add()

    async with (
        cluster(tmp_path, middleware=[lose_replies]) as servers,
        rpcfw.connect(*servers, cluster=rpcfw.ClusterOptions(routers=routers)) as client,
    ):
        seats = client.stub(Seats)
        result = await (asyncio.to_thread(add_blocking) if blocking else seats.add())
        assert (result, await seats.total(), lost) == (1, 1, [1] * 4)


async def test_a_reused_key_is_rejected_without_changing_the_compared_state(tmp_path, monkeypatch):
    @dataclasses.dataclass
    class Step:
        size: int
        id: uuid.UUID = dataclasses.field(default_factory=uuid.uuid4)

    @raft.replicated(shared_keys=True)
    @rpcfw.service
    class Counter:
        count: int = 0

        async def add(self, step: Step) -> int:
            self.count += step.size
            return self.count

    monkeypatch.setattr(state_machine, "MAX_OUTCOME_BYTES", 500)
    async with cluster(tmp_path, Counter, size=1) as servers, rpcfw.connect(*servers) as client:
        await client.stub(Counter).add(Step(0))
        replica = replica_of(*servers.values())
        machine, older, entries = replica._machine, ServiceMachine(Counter), []
        older.load(machine.save())
        apply = machine.apply
        monkeypatch.setattr(machine, "apply", lambda entry: entries.append(entry) or apply(entry))
        for count, key in enumerate(["a", b"b", uuid.uuid4().bytes, "d"], 1):
            counter = rpcfw.with_options(client.stub(Counter), metadata={":key": key})
            assert [await counter.add(Step(1)) for _ in range(2)] == [count, count]
            machine.load(machine.save())
            with pytest.raises(rpcfw.RpcError, match=r"INVALID_ARGUMENT.*already used"):
                await counter.add(Step(2))
        for entry in entries:  # digests do not affect the state
            *command, _ = msgspec.msgpack.decode(entry[HEADER.size :])
            older.apply(entry[: HEADER.size] + msgspec.msgpack.encode((*command, [])))
        assert (older.instance.count, older.outcomes.stored) == (4, machine.outcomes.stored)
        assert len(machine.outcomes.digests) == 2
        with pytest.raises(rpcfw.RpcError, match=r"FAILED_PRECONDITION.*too late"):
            await rpcfw.with_options(counter, metadata={":key": "a"}).add(Step(1))
        older.load(machine.save())
        older.outcomes.digests.clear()
        machine.load(older.save())
        assert await counter.add(Step(2)) == 4


async def test_the_leader_rejects_a_forwarded_command_that_would_stop_it(tmp_path):
    async with cluster(tmp_path, size=1) as servers, rpcfw.connect(*servers) as client:
        await client.stub(Seats).add()
        ((address, server),) = servers.items()
        token = replica_of(server)._member._admission.token(address)
        for arguments in MISMATCHED:
            with pytest.raises(rpcfw.RpcError) as raised:
                await client.stub(Replica).propose(command_with(arguments), token)
            assert raised.value.code is rpcfw.Code.INVALID_ARGUMENT
        assert await client.stub(Seats).add() == 2


async def test_an_older_member_accepts_a_new_parameter_only_at_its_default(tmp_path, monkeypatch):
    @raft.replicated
    @rpcfw.service("Seats")
    class Newer:
        async def add(self, divisor: int = 1, *, note: str = "") -> int:
            return 0

    async with cluster(tmp_path, Newer, size=1) as servers, rpcfw.connect(*servers) as client:
        entries, (server,) = [], servers.values()
        driver = replica_of(server)._member._driver
        propose = driver.propose
        monkeypatch.setattr(driver, "propose", lambda entry: entries.append(entry) or propose(entry))
        await client.stub(Newer).add()
        await client.stub(Newer).add(note="window")
    older = ServiceMachine(Seats)
    older.apply(entries[-2])
    assert older.instance.count == 1
    with pytest.raises(raft.UnknownCommand, match="no parameter 'note'"):
        older.apply(entries[-1])


async def test_a_bad_request_fails_alike_on_every_member(tmp_path):
    async with cluster(tmp_path) as servers:
        for number, address in enumerate(servers, 1):
            async with rpcfw.connect(address) as client:
                with pytest.raises(rpcfw.RpcError) as raised:
                    await client.stub(Seats).add(0)
                assert raised.value.code is rpcfw.Code.INTERNAL
                assert await client.stub(Seats).total() == number


@pytest.mark.slow_cases
@pytest.mark.parametrize("role", ["follower", "leader"])
async def test_a_member_stops_if_a_command_fails_only_there(tmp_path, monkeypatch, role):
    async with cluster(tmp_path) as servers, rpcfw.connect(*servers, timeout_s=30) as client:
        seats = client.stub(Seats)
        await seats.add()
        victim = servers[with_role(servers, role)]
        monkeypatch.setitem(globals(), "FRAGILE", [replica_of(victim)._machine.instance])
        assert await seats.add() == 2
        with pytest.raises(raft.Diverged, match="diverged"):
            await asyncio.wait_for(victim.wait_closed(), 30)
            await victim.drain()
        assert await seats.total() == 2


async def test_authentication_protects_the_internal_services_and_keeps_access_rules(tmp_path):
    @raft.replicated
    @rpcfw.service
    class Guarded:
        @requires("clerk")
        async def touch(self) -> int:
            return 1

    roles = ("member", "raft-admin", "clerk")
    login = Login(StaticTokens({hash_token(role): rpcfw.Principal(role, {role}) for role in roles}))

    def connect(*addresses, role="member", **options):
        return rpcfw.connect(*addresses, middleware=[BearerToken(role)], **options)

    async with cluster(tmp_path, Guarded, middleware=[login], connect=connect) as servers:
        for address in servers:
            async with connect(address, role="clerk") as clerk, connect(address, role="raft-admin") as admin:
                assert await clerk.stub(Guarded).touch() == 1
                assert await clerk.stub(raft.Peer).members() == sorted(servers)
                assert (await admin.stub(raft.Admin).status()).address == address
                for denied in (
                    admin.stub(Guarded).touch,
                    clerk.stub(raft.Admin).status,
                    clerk.stub(Replica).read_index,
                    lambda: clerk.stub(raft.Peer).timeout_now(raft.core.TimeoutNow(1, "x")),
                ):
                    with pytest.raises(rpcfw.RpcError) as raised:
                        await denied()
                    assert raised.value.code is rpcfw.Code.PERMISSION_DENIED


@pytest.mark.parametrize("bind", [lambda function: function, staticmethod, classmethod])
def test_an_access_rule_on_a_helper_method_is_rejected(bind):
    @rpcfw.service
    class Guarded:
        @bind
        @requires("clerk")
        def _clear(self): ...

        async def touch(self) -> None: ...

    with pytest.raises(rpcfw.InterfaceError, match=r"Guarded\._clear.*move the rule to the commands"):
        raft.replicated(Guarded)
    with pytest.raises(rpcfw.InterfaceError, match=r"Derived\._clear"):
        raft.replicated(rpcfw.service(type("Derived", (Guarded,), {})))


def test_a_stored_entry_without_the_note_skips_the_rules_of_called_functions():
    @requires("clerk")
    def clear():
        return 1

    @raft.replicated
    @rpcfw.service
    class Guarded:
        async def touch(self) -> int:
            return clear()

    assert [run(ServiceMachine(Guarded), "touch") for _ in range(2)] == [1, 1]


async def test_no_member_runs_a_command_in_the_context_of_a_caller(tmp_path):
    callers = asyncio.Queue()

    @raft.replicated
    @rpcfw.service
    class Recorder:
        async def touch(self) -> None:
            [principal] = current_principals()
            callers.put_nowait(principal is UNKNOWN_CALLER)

    async with cluster(tmp_path, Recorder) as servers:
        for address in servers:
            async with rpcfw.connect(address) as client:
                await client.stub(Recorder).touch()
            assert {await callers.get() for _ in servers} == {True}


async def test_a_peer_secret_protects_the_admin_service(tmp_path):
    secret = "s" * 32
    async with cluster(tmp_path, size=1, secret=secret) as servers, rpcfw.connect(*servers) as client:
        admin = client.stub(raft.Admin)
        with pytest.raises(rpcfw.RpcError) as raised:
            await admin.status()
        assert raised.value.code is rpcfw.Code.UNAUTHENTICATED
        assert await rpcfw.with_options(admin, metadata={"authorization": f"Bearer {secret}"}).status()
        assert await client.stub(Seats).add() == 1


@rpcfw.service("raft.Peer")
class Lists:
    def __init__(self, members):
        self.listed = members

    async def members(self) -> list[str]:
        return self.listed


@rpcfw.service
class Desk:
    def __init__(self, leader=None):
        self.leader = leader

    async def ask(self) -> str:
        if self.leader:
            raise rpcfw.Redirect(self.leader)
        return "answered"


@pytest.mark.parametrize(("known", "confirming", "follows"), [(3, 2, True), (3, 1, False), (1, 1, False)])
async def test_a_client_follows_a_redirect_only_to_a_confirmed_member(known, confirming, follows):
    async with contextlib.AsyncExitStack() as stack:
        new = (await stack.enter_async_context(rpcfw.serve(Desk()))).endpoints[0].address
        old = [rpcfw.serve(Desk(new), Lists([new] if n < confirming else [])) for n in range(known)]
        addresses = [(await stack.enter_async_context(server)).endpoints[0] for server in old]
        client = await stack.enter_async_context(rpcfw.connect(*addresses, cluster=rpcfw.ClusterOptions()))
        (outcome,) = await asyncio.gather(client.stub(Desk).ask(), return_exceptions=True)
        assert outcome == "answered" if follows else isinstance(outcome, rpcfw.RpcError)


@dataclasses.dataclass
class Countdown:
    """Can only be decoded a limited number of times."""

    left: int

    def __post_init__(self):
        self.left -= 1
        if self.left < 0:
            raise ValueError("decoded too often")


async def test_arguments_that_cannot_be_decoded_again_do_not_enter_the_log(tmp_path):
    @raft.replicated
    @rpcfw.service
    class Launches:
        async def start(self, countdown: Countdown) -> int:
            return countdown.left

    async with cluster(tmp_path, Launches, size=1) as servers, rpcfw.connect(*servers) as client:
        with pytest.raises(rpcfw.RpcError, match="decoded too often") as raised:
            await client.stub(Launches).start(Countdown(2))
        assert raised.value.code is rpcfw.Code.INVALID_ARGUMENT
        assert await client.stub(Launches).start(Countdown(3)) == 1  # as in an ordinary service


def test_entries_of_rpcfw_0_3_keep_their_outcomes_as_long(monkeypatch):
    @raft.replicated
    @rpcfw.service
    class Clinic:
        plans: int

        async def plan(self) -> list[datetime.datetime]:
            self.plans += 1
            return [datetime.datetime.fromisoformat("2027-01-01T00:00+01:00")] * 100

    monkeypatch.setattr(state_machine, "MAX_OUTCOME_BYTES", 2000)
    machine = ServiceMachine(Clinic)
    for key in b"a", b"b", b"a":
        run(machine, "plan", key=key)
        machine.load(machine.save())
    assert machine.instance.plans == 2
