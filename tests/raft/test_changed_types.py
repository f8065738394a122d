"""A deploy never changes or loses a stored value of a replicated service, and each way out works."""

import asyncio
import dataclasses
import enum
import uuid
from typing import Annotated
from unittest import mock

import msgspec
import pydantic
import pytest

import rpcfw
from examples.ports import free_url
from rpcfw import raft
from rpcfw._core import stored_types
from rpcfw.health import Status
from rpcfw.raft.services import arguments, values
from rpcfw.raft.services.arguments import completed
from rpcfw.raft.services.checkpoints import Checkpoints
from rpcfw.raft.services.state_machine import ServiceMachine
from rpcfw.raft.snapshots import Snapshots
from tests.core.test_stored_types import named_tuple, narrowed_field, narrowed_union
from tests.raft.test_replicated_deploys import simulated, version
from tests.raft.test_replicated_state import machine_of
from tests.raft.test_safe_changes import lead

pytestmark = pytest.mark.scenarios


Role = enum.Enum("Role", "OWNER READER")
Appended = enum.Enum("Role", "OWNER READER ADMIN")
Inserted = enum.Enum("Role", "OWNER ADMIN READER")
MOVED = r"Role\.READER was stored as number 2, but Role\.READER is number 3"


def account(*names, former=()):
    fields = [(name, int, 0) for name in names]
    return dataclasses.make_dataclass("Account", fields, namespace={"__former_fields__": former})


def sparse(*names):
    return msgspec.defstruct("Account", [(name, int, 0) for name in names], omit_defaults=True)


def bank(Account):
    class Bank:
        accounts: list[Account]

        async def open(self, account: Account) -> None:
            self.accounts.append(account)

        async def copy_balances(self) -> None:
            for each in self.accounts:
                each.balance = each.cents

        async def assign_limits(self) -> None:
            for each in self.accounts:
                each.limit = each.limit

        @raft.reads
        async def read(self) -> list[Account]:
            return self.accounts

    return raft.replicated(rpcfw.service(Bank))


async def deploy(folder, url, Account, method="read", *arguments):
    service = bank(Account)
    async with raft.serve(service, url, data=folder), rpcfw.connect(url) as client:
        return await getattr(client.stub(service), method)(*arguments)


def snapshot(declared, value, notes="layouts"):
    """Return a snapshot that describes its classes with "layouts", with "field lists", or only with "origins"."""
    machine = machine_of(accounts=declared)
    machine.instance.accounts = value
    if notes != "layouts":
        machine.attributes._class_layouts = {}
    if notes == "origins":
        machine.attributes._fields = {}
    return machine.save()


async def test_a_rename_keeps_the_data_until_a_command_has_copied_it(tmp_path):
    url, old, both = free_url(), account("cents"), account("cents", "balance")
    await deploy(tmp_path, url, old, "open", old(500))
    with pytest.raises(ValueError, match=r"Bank.accounts was not loaded: Account has no field 'cents'"):
        await deploy(tmp_path, url, account("balance"))
    assert await deploy(tmp_path, url, old) == [old(500)]
    await deploy(tmp_path, url, both, "copy_balances")
    new = account("balance", former=("cents",))
    assert await deploy(tmp_path, url, new) == [new(500)]


@pytest.mark.parametrize("make", [account, sparse])
async def test_an_operator_can_give_up_a_field_for_one_start(tmp_path, make, monkeypatch, caplog):
    url, old, new = free_url(), make("cents"), make("cents", "points")
    await deploy(tmp_path, url, new, "open", new(500))
    assert await deploy(tmp_path, url, old) == [old(500)]
    await deploy(tmp_path, url, new, "open", new(1, 2))
    with pytest.raises(ValueError, match=r"RPCFW_FORMER_FIELDS=Account\.points"):
        await deploy(tmp_path, url, old)
    with monkeypatch.context() as patch:
        patch.setenv("RPCFW_FORMER_FIELDS", "Account.points")
        await deploy(tmp_path, url, old)
    assert await deploy(tmp_path, url, old) == [old(500), old(1)]


async def test_a_moved_member_prevents_the_start_until_it_has_its_number(tmp_path):
    url = free_url()
    await deploy(tmp_path, url, Role, "open", Role.READER)
    with pytest.raises(ValueError, match=rf"Bank.accounts was not loaded: {MOVED}.*Restore the numbers"):
        await deploy(tmp_path, url, Inserted)
    assert await deploy(tmp_path, url, Appended) == [Appended.READER]


def test_reordered_positional_fields_are_not_loaded():
    old, new = named_tuple("payer payee"), named_tuple("payee payer")
    with pytest.raises(ValueError, match=r"Transfer\.payer was stored as number 0"):
        machine_of(accounts=list[new]).load(snapshot(list[old], [old("ada", "bob")]))


@pytest.mark.parametrize("notes", ["field lists", "origins"])
def test_a_snapshot_without_layouts_has_the_current_numbers_and_is_replaced(notes):
    loaded = machine_of(accounts=list[Role])
    loaded.load(snapshot(list[Role], [Role.READER], notes))
    assert loaded.instance.accounts == [Role.READER]
    assert loaded.attributes.needs_snapshot


def annotated(role):
    class User(pydantic.BaseModel):
        _role: role | None = None

    return User


def unannotated(role):
    class User(pydantic.BaseModel):
        _role = role.OWNER

    return User


def nested(role):
    inner = annotated(role)

    class User(pydantic.BaseModel):
        _friend: inner | None = None

    return User


@pytest.mark.parametrize("make", [annotated, unannotated, nested])
def test_a_moved_member_in_a_private_attribute_is_not_loaded(make):
    state = snapshot(list[make(Role)], [])
    machine_of(accounts=list[make(Appended)]).load(state)
    with pytest.raises(ValueError, match=MOVED):
        machine_of(accounts=list[make(Inserted)]).load(state)


def test_a_field_in_a_private_attribute_is_only_dropped_with_its_default():
    def user(cls):
        class User(pydantic.BaseModel):
            _account: cls | None = None

        return User

    new, loaded = account("cents", "points"), machine_of(accounts=list[user(account("cents"))])
    ada = user(new)()
    ada._account = new(500)
    loaded.load(snapshot(list[type(ada)], [ada]))
    assert loaded.instance.accounts[0]._account.cents == 500
    ada._account.points = 2
    with pytest.raises(ValueError, match=r"State.accounts was not loaded: Account has no field 'points'"):
        loaded.load(snapshot(list[type(ada)], [ada]))


async def test_a_validator_migrates_the_state(tmp_path):
    class Migrating(pydantic.BaseModel):
        __former_fields__ = ("cents",)
        balance: int = 0

        @pydantic.model_validator(mode="before")
        @classmethod
        def from_old_name(cls, data):
            return {"balance": data["cents"]} if "cents" in data else data

    url, old, new = free_url(), account("cents"), account("balance")
    await deploy(tmp_path, url, old, "open", old(500))
    await deploy(tmp_path, url, Migrating)
    assert await deploy(tmp_path, url, new) == [new(500)]


async def test_a_graceful_stop_completes_the_snapshot_of_new_code(tmp_path, monkeypatch):
    url, old = free_url(), account("cents")
    await deploy(tmp_path, url, old, "open", old(500))
    store, is_storing, is_stopping = Snapshots._store, asyncio.Event(), asyncio.Event()
    stored = []

    async def store_slowly(self, *saved):
        is_storing.set()
        await is_stopping.wait()
        await store(self, *saved)
        stored.append(saved)

    async def finish_at_once(self, finish=Checkpoints.finish):
        is_stopping.set()
        await finish(self)
        assert stored

    monkeypatch.setattr(Snapshots, "_store", store_slowly)
    monkeypatch.setattr(Checkpoints, "finish", finish_at_once)
    async with raft.serve(bank(account("cents", "balance")), url, data=tmp_path):
        await is_storing.wait()


@pytest.mark.parametrize("notes", ["layouts", "field lists", "origins"])
@pytest.mark.parametrize("part_bytes", [1, 100_000])
def test_every_stored_object_is_checked(monkeypatch, part_bytes, notes):
    monkeypatch.setattr(values, "_PART_BYTES", part_bytes)
    old = account("cents")
    loaded = machine_of(accounts=dict[str, list[account("balance") | int]])
    loaded.load(snapshot(dict[str, list[old | int]], {"a": [1]}, notes))
    state = snapshot(dict[str, list[old | int]], {"a": [], "b": [old(0), old(500)]}, notes)
    with pytest.raises(ValueError, match="Account has no field 'cents'"):
        loaded.load(state)


def test_an_attribute_with_a_value_is_only_replaced_if_it_is_listed():
    old, new = machine_of(cents=int), machine_of(balance=int)
    new.load(old.save())
    old.instance.cents = 500
    with pytest.raises(ValueError, match=r"State has no field 'cents'.*__former_fields__"):
        new.load(old.save())
    for between in machine_of(cents=int, balance=int), machine_of():
        between.load(old.save())
        new.load(between.save())

    @raft.replicated
    @rpcfw.service
    class State:
        __former_fields__ = ("cents",)
        balance: int

        async def touch(self) -> None: ...

    ServiceMachine(State).load(old.save())


def test_an_empty_attribute_is_not_replaced_by_one_with_an_initial_value():
    @raft.replicated
    @rpcfw.service
    class State:
        is_open: bool = True

        async def touch(self) -> None: ...

    with pytest.raises(ValueError, match="State has no field 'open'"):
        ServiceMachine(State).load(machine_of(open=bool).save())


@pytest.mark.parametrize("notes", ["layouts", "field lists"])
def test_a_removed_attribute_is_not_reset_if_it_returns_with_a_renamed_field(notes):
    old, between = account("cents"), machine_of()
    between.load(snapshot(list[old], [old(500)], notes))
    with pytest.raises(ValueError, match="Account has no field 'cents'"):
        machine_of(accounts=list[account("balance")]).load(between.save())


def test_a_removed_attribute_keeps_its_numbers():
    between = machine_of()
    between.load(snapshot(list[Role], [Role.READER]))
    with pytest.raises(ValueError, match=MOVED):
        machine_of(accounts=list[Inserted]).load(between.save())


async def test_a_snapshot_from_the_leader_may_lose_fields_but_not_change_values(caplog):
    new = account("cents", "only_on_the_leader")
    follower = machine_of(accounts=list[account("cents")])
    for state in snapshot(list[new], [new(500, 2)]), machine_of(bonus=list[int]).save():
        follower.applied = 1
        async with follower.prepared(state, may_drop=True):
            follower.load(state)
    assert "this member has no field Account.only_on_the_leader" in caplog.text
    with pytest.raises(rpcfw.RpcError, match=MOVED):
        async with machine_of(accounts=list[Inserted]).prepared(snapshot(list[Role], []), may_drop=True):
            pass


def command(stored):
    return "open", msgspec.msgpack.encode({"account": stored}), b"", 0.0, [""]


def logged(machine, stored):
    """Apply a command on the leader, and return its entry."""
    entry = machine.entry(completed(machine.commands["open"], command(stored)), seed=1)
    machine.apply(entry)
    return entry


def test_a_command_is_not_applied_without_a_value():
    old, added, renamed = (ServiceMachine(bank(account(*names))) for names in (["a"], ["a", "b"], ["b"]))
    former = ServiceMachine(bank(account("b", former=("a",))))
    # One entry has no layouts, and the other has those of the old version.
    for each in command({"a": 500}), completed(old.commands["open"], command({"a": 500})):
        added.apply(entry := old.entry(each, seed=1))
        former.apply(entry)
        with pytest.raises(raft.UnknownCommand, match=r"start the previous code.*Account has no field 'a'"):
            renamed.apply(entry)
        with pytest.raises(rpcfw.RpcError, match=r"INVALID_ARGUMENT.*Account has no field 'a'"):
            renamed.check(msgspec.msgpack.encode(each))
    assert [each.a for each in added.instance.accounts] == [500, 500]
    assert len(former.instance.accounts) == 2
    assert renamed.instance.accounts == []


def test_an_old_member_accepts_a_command_with_fixed_and_generated_defaults():
    class Account(pydantic.BaseModel):
        cents: int
        currency: str = "EUR"
        id: uuid.UUID = pydantic.Field(default_factory=uuid.uuid4)

    new, old = ServiceMachine(bank(Account)), ServiceMachine(bank(account("cents")))
    old.check(msgspec.msgpack.encode(completed(new.commands["open"], command({"cents": 1}))))
    for cents in 1, 2:
        old.apply(logged(new, {"cents": cents}))
    assert [each.cents for each in old.instance.accounts] == [1, 2]


def test_only_the_first_entry_has_the_layouts_of_a_large_enum():
    large = enum.Enum("Country", [f"COUNTRY_{number}" for number in range(250)])
    leader, restarted = ServiceMachine(bank(large)), ServiceMachine(bank(large))
    first, second = logged(leader, 7), logged(leader, 7)
    restarted.load(leader.save())
    assert len(first) > 2000
    assert len(logged(restarted, 7)) == len(second) < 80


def test_a_short_entry_is_checked_against_the_layouts_in_the_log_or_the_snapshot():
    leader = ServiceMachine(bank(Role))
    first, state, second = logged(leader, 2), leader.save(), logged(leader, 2)
    replaying, loading = ServiceMachine(bank(Appended)), ServiceMachine(bank(Appended))
    replaying.apply(first)
    loading.load(state)
    for machine in replaying, loading:
        machine.apply(second)
        assert machine.instance.accounts == [Appended.READER] * 2
    moved = ServiceMachine(bank(Inserted))
    for entry in first, second:
        with pytest.raises(raft.UnknownCommand, match=MOVED):
            moved.apply(entry)


def test_a_member_that_missed_the_layouts_only_applies_entries_with_its_own():
    leader, same = ServiceMachine(bank(Role)), ServiceMachine(bank(Role))
    logged(leader, 2)
    entry = logged(leader, 2)
    with pytest.raises(raft.UnknownCommand, match=r"start the previous code.*how they were stored"):
        ServiceMachine(bank(Appended)).apply(entry)
    same.apply(entry)
    changed = ServiceMachine(bank(Appended))
    changed.load(same.save())
    changed.apply(entry)
    assert changed.instance.accounts == [Appended.READER] * 2


def test_the_oldest_layouts_are_forgotten_and_logged_again(monkeypatch):
    monkeypatch.setattr(arguments, "_MAX_LAYOUTS", 1)
    old, new = ServiceMachine(bank(Role)), ServiceMachine(bank(Appended))
    first = logged(old, 2)
    assert len(logged(old, 2)) < len(first)
    old.apply(logged(new, 2))
    assert len(logged(old, 2)) == len(first)


@simulated(3)
async def test_a_field_is_renamed_in_two_rolling_upgrades(cluster):
    await cluster.deploy(version(("count", int, 1)))
    await cluster.sell("a", 5)
    for number in range(3):
        await cluster.deploy(version(("count", int, 1), ("units", int, 1)), number)
        await cluster.sell("b")
    await cluster.sell("c", 1, 7)
    new = version(("units", int, 1))
    new.Order.__former_fields__ = ("count",)
    for number in range(3):
        await cluster.deploy(new, number)
        await cluster.sell("d")
    await asyncio.sleep(3)
    assert (await cluster.view())[1][4:] == [["c", 7], *[["d", 1]] * 3]
    assert not cluster.exits


@simulated(3, options=raft.MemberOptions(compact_after_bytes=500, keep_entries=1))
async def test_an_old_member_catches_up_from_a_leader_that_has_set_a_new_field(cluster):
    @dataclasses.dataclass
    class Counting:
        cents: int = 0
        points: int = 0

    def tally(cls):
        class Tally:
            accounts: list[cls]

            async def add(self) -> None:
                self.accounts.append(cls(*[1] * len(dataclasses.fields(cls))))

            @raft.reads
            async def count(self) -> int:
                return len(self.accounts)

        return raft.replicated(rpcfw.service(Tally))

    await cluster.deploy(old := tally(account("cents")))
    await cluster.deploy(tally(Counting), 0, 2)
    await lead(cluster, 0)
    cluster.hosts[1].crash()
    for _ in range(30):
        await cluster.call("add")
    await asyncio.sleep(1)
    await cluster.deploy(old, 1, crash=True)
    cluster.hosts[2].crash()
    await cluster.call("add")
    assert await cluster.call("count", at=1) == 31


@simulated(3)
async def test_a_member_that_rejects_its_log_is_not_ready_and_keeps_the_value(cluster):
    await cluster.deploy(new := version(("count", int, 1)))
    await cluster.sell("a")
    await asyncio.sleep(1)  # for the first snapshot
    await cluster.sell("b", 5)
    await cluster.deploy(version(), 1, crash=True)
    await cluster.sell("c")
    assert cluster.servers[1].health.status() is Status.NOT_SERVING
    await asyncio.sleep(6)
    assert "RPCFW_FORMER_FIELDS=Order.count" in cluster.exits[1]
    await cluster.deploy(new, 1, crash=True)
    assert (await cluster.view())[1] == [["a", 1], ["b", 5], ["c", 1]]


def test_a_logged_command_that_has_been_removed_names_the_previous_code():
    entry = ServiceMachine(bank(account("cents"))).entry(("copy_balances", b"\x80", b"", 0.0, [""]), seed=1)
    with pytest.raises(raft.UnknownCommand, match="or start the previous code, and stop it gracefully"):
        machine_of().apply(entry)


def test_a_snapshot_is_only_searched_if_a_class_has_lost_a_field():
    old = account("cents")
    state = snapshot(list[old], [old(500)])
    with mock.patch.object(stored_types, "dropped_fields", return_value=[]) as search:
        machine_of(accounts=list[account("cents", "points")]).load(state)
        search.assert_not_called()
        machine_of(accounts=list[account("points")]).load(state)
        search.assert_called()


def test_a_rename_is_found_although_another_class_has_the_old_name():
    old, other = account("cents"), account("cents", "points")
    state = snapshot(list[tuple[old, other]], [(old(500), other())])
    with pytest.raises(ValueError, match="Account has no field 'cents'"):
        machine_of(accounts=list[tuple[account("balance"), other]]).load(state)


async def test_a_new_member_does_not_load_the_snapshot_of_the_leader_without_a_field():
    """Otherwise, replacing the members one at a time would erase a renamed field."""
    old = account("cents")
    joining = machine_of(accounts=list[account("balance")])
    with pytest.raises(rpcfw.RpcError, match="Account has no field 'cents'"):
        async with joining.prepared(snapshot(list[old], [old(500)]), may_drop=True):
            pass


def test_a_field_that_changes_to_a_smaller_class_is_checked_although_both_classes_remain():
    full, small = account("street", "vat"), dataclasses.make_dataclass("Address", [("street", int, 0)])
    old = dataclasses.make_dataclass("Customer", [("seat", full), ("home", small), ("billing", full)])
    new = dataclasses.make_dataclass("Customer", [("seat", full), ("home", small), ("billing", small)])
    state = snapshot(list[old], [old(full(), small(), full(1, 2))])
    with pytest.raises(ValueError, match="Address has no field 'vat'"):
        machine_of(accounts=list[new]).load(state)


def test_a_command_is_not_applied_if_a_union_has_become_one_of_its_classes():
    old, narrowed = (ServiceMachine(bank(each)) for each in narrowed_union())
    entry = logged(old, {"pay": {"$member": "Card", "$value": {"cents": 5}}, "gifts": []})
    assert old.instance.accounts[0].pay.cents == 5
    with pytest.raises(raft.UnknownCommand, match="Card was stored in a union"):
        narrowed.apply(entry)


def test_a_command_is_not_applied_if_a_field_has_a_smaller_class():
    customer, narrowed = narrowed_field()
    entry = logged(ServiceMachine(bank(type(customer))), customer)
    with pytest.raises(raft.UnknownCommand, match="Address has no field 'vat'"):
        ServiceMachine(bank(narrowed)).apply(entry)


def test_a_place_in_a_tuple_that_changes_to_a_smaller_class_is_checked():
    customer, _ = narrowed_field()
    full, small = type(customer.seat), type(customer.home)
    state = snapshot(list[tuple[full, small, full]], [(customer.seat, customer.home, customer.billing)])
    with pytest.raises(ValueError, match="Address has no field 'vat'"):
        machine_of(accounts=list[tuple[full, small, small]]).load(state)


def with_limit(default):
    return dataclasses.make_dataclass("Account", [("cents", int), ("limit", int, default)])


async def test_a_default_cannot_change_until_the_older_objects_have_a_value(tmp_path):
    url, old, five, seven = free_url(), account("cents"), with_limit(5), with_limit(7)
    await deploy(tmp_path, url, old, "open", old(500))
    assert await deploy(tmp_path, url, five) == [five(500, 5)]
    with pytest.raises(ValueError, match=r"the default of Account\.limit has changed"):
        await deploy(tmp_path, url, seven)
    await deploy(tmp_path, url, five, "assign_limits")
    assert await deploy(tmp_path, url, seven) == [seven(500, 5)]


def test_a_default_can_change_after_a_caller_has_omitted_its_field():
    five, seven = (ServiceMachine(bank(with_limit(each))) for each in (5, 7))
    logged(five, {"cents": 500})
    seven.load(five.save())
    assert seven.instance.accounts[0].limit == 5


def test_a_class_may_gain_a_field_while_it_is_the_default_of_older_objects():
    def with_limits(*names):
        limits = dataclasses.make_dataclass("Limits", [(name, int, 5) for name in names], frozen=True)
        return dataclasses.make_dataclass("Account", [("cents", int), ("limits", limits, limits())])

    old, new = account("cents"), with_limits("day", "week")
    first, second = machine_of(accounts=list[with_limits("day")]), machine_of(accounts=list[new])
    first.load(snapshot(list[old], [old(500)]))
    second.load(first.save())
    assert second.instance.accounts == [new(500)]


def test_classes_of_one_name_may_have_different_defaults():
    old, five, seven = account("cents"), with_limit(5), with_limit(7)
    machine = machine_of(accounts=list[tuple[five, seven]])
    machine.load(snapshot(list[tuple[old, old]], [(old(1), old(2))]))
    machine.load(machine.save())
    assert machine.instance.accounts == [(five(1, 5), seven(2, 7))]


def test_a_command_of_an_old_client_is_logged_with_the_leaders_default():
    follower = ServiceMachine(bank(with_limit(7)))
    follower.apply(logged(ServiceMachine(bank(with_limit(5))), {"cents": 500}))
    assert follower.instance.accounts[0].limit == 5


def test_a_default_that_violates_its_annotation_is_not_logged():
    note = Annotated[str, msgspec.Meta(min_length=1)]
    machine = ServiceMachine(
        bank(new := dataclasses.make_dataclass("Account", [("cents", int), ("note", note, "")]))
    )
    logged(machine, {"cents": 500})
    assert machine.instance.accounts == [new(500)]
