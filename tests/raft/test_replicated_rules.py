"""Access rules on the functions that a replicated command calls."""

import asyncio

import pytest

import rpcfw
from rpcfw import raft
from rpcfw.auth import BearerToken, Login, StaticTokens, hash_token, public, requires
from rpcfw.raft.services.state_machine import ServiceMachine
from tests.raft.test_replicated import cluster, replica_of, run, with_role

ROLES = ("member", "clerk", "manager")
LOGIN = Login(StaticTokens({hash_token(role): rpcfw.Principal(role, {role}) for role in ROLES}))


@requires("manager")
def approve(amount):
    return amount


@raft.replicated
@rpcfw.service
class Till:
    paid: int

    @public
    async def pay(self, amount: int) -> int:
        self.paid += approve(amount) if amount > 10 else amount
        return self.paid


def connect(*addresses, role="member", **options):
    return rpcfw.connect(*addresses, middleware=[BearerToken(role)] if role else [], **options)


async def pay(address, role, amount):
    async with connect(address, role=role) as client:
        try:
            return await client.stub(Till).pay(amount)
        except rpcfw.RpcError as error:
            return error.code


def tills(folder, **settings):
    return cluster(folder, Till, middleware=[LOGIN], connect=connect, **settings)


async def until(condition):
    async with asyncio.timeout(20):
        while not condition():
            await asyncio.sleep(0.01)


async def all_have_paid(servers, amount):
    await until(lambda: {replica_of(each)._machine.instance.paid for each in servers.values()} == {amount})


@pytest.mark.slow
async def test_every_member_checks_a_rule_against_the_original_caller(tmp_path):
    async with tills(tmp_path) as servers:
        for number, address in enumerate(servers):
            assert await pay(address, "clerk", 100) is rpcfw.Code.PERMISSION_DENIED
            assert await pay(address, None, 100) is rpcfw.Code.UNAUTHENTICATED
            assert await pay(address, "clerk", 1) == 101 * number + 1
            assert await pay(address, "manager", 100) == 101 * (number + 1)
        await all_have_paid(servers, 303)


def test_a_command_that_release_0_3_logged_is_replayed_without_checks():
    assert run(ServiceMachine(Till), "pay", 100) == 100


@pytest.mark.slow
@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.parametrize("has_met", [True, False])
async def test_no_member_checks_rules_while_one_runs_release_0_3(tmp_path, monkeypatch, role, has_met):
    async with tills(tmp_path) as servers:
        assert await pay(next(iter(servers)), "clerk", 1) == 1
        await all_have_paid(servers, 1)
        address = with_role(servers, role)
        roster = replica_of(servers[address])._roster
        old = next(
            each for each in roster.others if replica_of(servers[each])._member.status.role != "leader"
        )

        async def introduce(other):
            roster.legacy.add(other)

        with monkeypatch.context() as patch:
            patch.setattr(roster, "_introduce", introduce)
            patch.setattr(roster, "refresh", lambda: asyncio.sleep(0))
            patch.setattr(roster, "note", lambda *_: None)
            roster.profiles.pop(old, None)
            roster._uniform = None
            if has_met:
                roster.legacy.add(old)
            assert await pay(address, "clerk", 100) == 101
            await all_have_paid(servers, 101)
        await until(lambda: not roster.legacy)
        assert await pay(address, "clerk", 100) is rpcfw.Code.PERMISSION_DENIED


@pytest.mark.slow
async def test_check_determinism_applies_a_rule_in_its_new_processes_too():
    async def scenario(till):
        with pytest.raises(rpcfw.RpcError, match="approve requires an authenticated caller"):
            await till.pay(100)

    await raft.check_determinism(Till, scenario, hash_seeds=[1], middleware=[LOGIN])
