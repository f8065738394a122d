"""A renamed field or attribute of a replicated service never gets its default, and each way out keeps the value."""

import asyncio
import dataclasses
from unittest import mock

import msgspec
import pydantic
import pytest

import rpcfw
from examples.ports import free_url
from rpcfw import raft
from rpcfw.raft.services import attributes, values
from rpcfw.raft.services.arguments import completed
from rpcfw.raft.services.checkpoints import Checkpoints
from rpcfw.raft.services.state_machine import ServiceMachine
from rpcfw.raft.snapshots import Snapshots
from tests.raft.test_replicated_deploys import simulated, version
from tests.raft.test_replicated_state import machine_of

pytestmark = pytest.mark.scenarios


def account(*names):
    return dataclasses.make_dataclass("Account", [(name, int, 0) for name in names])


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

        @raft.reads
        async def read(self) -> list[Account]:
            return self.accounts

    return raft.replicated(rpcfw.service(Bank))


async def deploy(folder, url, Account, method="read", *arguments):
    service = bank(Account)
    async with raft.serve(service, url, data=folder), rpcfw.connect(url) as client:
        return await getattr(client.stub(service), method)(*arguments)


def snapshot(declared, value, *, has_field_lists=True):
    machine = machine_of(accounts=declared)
    machine.instance.accounts = value
    if not has_field_lists:
        machine.attributes._fields = {}
    return machine.save()


async def test_a_rename_keeps_the_data_until_both_names_have_been_declared(tmp_path):
    url, old, both, new = free_url(), account("cents"), account("cents", "balance"), account("balance")
    await deploy(tmp_path, url, old, "open", old(500))
    with pytest.raises(
        ValueError, match=r"Bank.accounts.*'cents' and without 'balance'.*declare the old name again"
    ):
        await deploy(tmp_path, url, new)
    assert await deploy(tmp_path, url, old) == [old(500)]
    await deploy(tmp_path, url, both, "copy_balances")
    assert await deploy(tmp_path, url, new) == [new(500)]


@pytest.mark.parametrize("make", [account, sparse])
async def test_unrelated_fields_need_one_start_with_both(tmp_path, make):
    url, old, new = free_url(), make("cents"), make("points")
    await deploy(tmp_path, url, old, "open", old(500))
    with pytest.raises(ValueError, match="start once, make a call, stop gracefully"):
        await deploy(tmp_path, url, new)
    await deploy(tmp_path, url, make("cents", "points"))
    assert await deploy(tmp_path, url, new) == [new()]


async def test_a_validator_migrates_the_state(tmp_path):
    class Migrating(pydantic.BaseModel):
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


@pytest.mark.parametrize("has_field_lists", [True, False])
@pytest.mark.parametrize("part_bytes", [1, 100_000])
def test_every_stored_object_is_checked(monkeypatch, part_bytes, has_field_lists):
    monkeypatch.setattr(values, "_PART_BYTES", part_bytes)
    old = account("cents")
    loaded = machine_of(accounts=dict[str, list[account("balance") | int]])
    for harmless in {}, {"a": [1, old(0)]}:
        loaded.load(snapshot(dict[str, list[old | int]], harmless, has_field_lists=has_field_lists))
    state = snapshot(
        dict[str, list[old | int]], {"a": [], "b": [old(0), old(500)]}, has_field_lists=has_field_lists
    )
    with pytest.raises(ValueError, match="'cents' and without 'balance'"):
        loaded.load(state)


@pytest.mark.parametrize("has_field_lists", [True, False])
def test_a_field_can_be_removed_while_another_is_omitted(has_field_lists):
    old, new = sparse("cents", "points"), sparse("points")
    loaded = machine_of(accounts=list[new])
    loaded.load(snapshot(list[old], [old(500)], has_field_lists=has_field_lists))
    assert loaded.instance.accounts == [new()]


def test_a_renamed_attribute_is_not_loaded_unless_it_is_empty():
    old, new = machine_of(cents=int), machine_of(balance=int)
    machine_of(balance=int).load(old.save())
    old.instance.cents = 500
    with pytest.raises(ValueError, match="'cents' and without 'balance'"):
        new.load(old.save())
    for between in machine_of(cents=int, balance=int), machine_of():
        between.load(old.save())
        new.load(between.save())


def test_a_removed_attribute_is_not_reset_if_it_returns_with_a_renamed_field():
    old, between = account("cents"), machine_of()
    between.load(snapshot(list[old], [old(500)]))
    with pytest.raises(ValueError, match="'cents' and without 'balance'"):
        machine_of(accounts=list[account("balance")]).load(between.save())


def command(stored):
    return "open", msgspec.msgpack.encode({"account": stored}), b"", 0.0, [""]


def test_a_logged_command_with_a_renamed_field_is_not_applied():
    old, added, renamed = (ServiceMachine(bank(account(*names))) for names in (["a"], ["a", "b"], ["b"]))
    # One entry has no note about its fields, and the other has that of the old version.
    for each in command({"a": 500}), completed(old.commands["open"], command({"a": 500})):
        added.apply(entry := old.entry(each, seed=1))
        with pytest.raises(raft.UnknownCommand, match=r"'a' and without 'b'.*start the previous code"):
            renamed.apply(entry)
        with pytest.raises(rpcfw.RpcError, match=r"INVALID_ARGUMENT.*'a' and without 'b'"):
            renamed.check(msgspec.msgpack.encode(each))
    assert [each.a for each in added.instance.accounts] == [500, 500]
    assert renamed.instance.accounts == []


def test_an_old_member_accepts_an_added_field_beside_an_omitted_one():
    old = ServiceMachine(bank(sparse("cents")))
    checked = old.check(msgspec.msgpack.encode(command({"points": 1})))
    old.apply(old.entry(completed(old.commands["open"], checked), seed=1))
    assert len(old.instance.accounts) == 1


@simulated(3)
async def test_a_field_is_renamed_in_two_rolling_upgrades(cluster):
    await cluster.deploy(version(("count", int, 1)))
    await cluster.sell("a", 5)
    for number in range(3):
        await cluster.deploy(version(("count", int, 1), ("units", int, 1)), number)
        await cluster.sell("b")
    await cluster.sell("c", 1, 7)
    for number in range(3):
        await cluster.deploy(version(("units", int, 1)), number)
        await cluster.sell("d")
    await asyncio.sleep(3)
    assert (await cluster.view())[1][4:] == [["c", 7], *[["d", 1]] * 3]
    assert not cluster.exits


def test_a_logged_command_is_applied_after_a_field_is_removed_beside_an_omitted_one():
    old, new = (ServiceMachine(bank(sparse(*names))) for names in (["cents", "points"], ["points"]))
    new.apply(old.entry(command({"cents": 500}), seed=1))
    assert [each.points for each in new.instance.accounts] == [0]


def test_a_logged_command_that_has_been_removed_names_the_previous_code():
    entry = ServiceMachine(bank(account("cents"))).entry(("copy_balances", b"\x80", b"", 0.0, [""]), seed=1)
    with pytest.raises(raft.UnknownCommand, match="or start the previous code, and stop it gracefully"):
        machine_of().apply(entry)


def test_a_snapshot_is_only_searched_if_a_class_has_lost_a_field():
    old = account("cents")
    state = snapshot(list[old], [old(500)])
    with mock.patch.object(attributes, "find_renames", return_value=[]) as search:
        machine_of(accounts=list[account("cents", "points")]).load(state)
        search.assert_not_called()
        machine_of(accounts=list[account("points")]).load(state)
        search.assert_called()


def test_a_rename_is_found_although_another_class_has_the_old_name():
    old, other = account("cents"), account("cents", "points")
    state = snapshot(list[tuple[old, other]], [(old(500), other())])
    with pytest.raises(ValueError, match="'cents' and without 'balance'"):
        machine_of(accounts=list[tuple[account("balance"), other]]).load(state)
