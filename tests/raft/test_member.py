"""`Member` on simulated hosts: what a service sees of elections, crashes, restarts and failing disks."""

import asyncio
from functools import partial

import pytest

import rpcfw
from rpcfw.auth import BearerToken, Login, StaticTokens, hash_token, requires
from rpcfw.raft import Member, Peer, UnknownCommand
from rpcfw.raft.admission import METADATA_KEY
from rpcfw.raft.core import AppendEntries, Entry, LogDamaged, Options, RequestVote, TimeoutNow
from rpcfw.testing import DiskConditions, simulate
from tests.raft.members import Cluster, Words, WordService, address

pytestmark = pytest.mark.scenarios


def test_a_command_is_applied_by_every_member():
    async def scenario(simulation):
        cluster = Cluster(simulation)
        async with cluster.client() as client:
            words = client.stub(WordService)
            assert [await words.add("a"), await words.add("b")] == [1, 2]
            with pytest.raises(rpcfw.RpcError, match="bad is no word"):
                await words.add("bad")
            with pytest.raises(rpcfw.RpcError, match="failed with RuntimeError"):
                await words.add("none")
            assert await words.all() == ["a", "b"]
        await asyncio.sleep(0.1)
        assert [machine.words for machine in cluster.machines.values()] == [["a", "b"]] * 3
        assert not cluster.ended

    simulate(scenario)


def test_a_member_stops_at_an_unknown_command_and_resumes_after_an_upgrade():
    async def scenario(simulation):
        cluster = Cluster(simulation)
        async with cluster.client() as client:
            words = client.stub(WordService)
            await words.add("a")
            old, _ = await cluster.followers()
            cluster.machines[old].unknown.add(b"new")
            assert [await words.add("new"), await words.add("b")] == [2, 3]
            await asyncio.sleep(0.5)
            assert isinstance(cluster.ended[old], UnknownCommand)
            assert cluster.machines[old].words == ["a"]
            simulation.hosts[old].crash()
            simulation.hosts[old].restart()  # knows it
            await asyncio.sleep(0.5)
            assert cluster.machines[old].words == ["a", "new", "b"]

    simulate(scenario)


def test_the_first_leader_may_crash_though_a_member_was_started_late():
    async def scenario(simulation):
        cluster = Cluster(simulation)
        simulation.hosts["n3"].crash()
        asyncio.get_running_loop().call_later(0.6, simulation.hosts["n3"].restart)
        async with cluster.client() as client:
            words = client.stub(WordService)
            assert await words.add("a") == 1
            simulation.hosts[await cluster.leader()].crash()
            assert await words.add("b") == 2

    simulate(scenario)


def test_writes_survive_a_crash_of_the_leader_and_then_of_all_members():
    async def scenario(simulation):
        cluster = Cluster(simulation)
        async with cluster.client() as client:
            words = client.stub(WordService)
            await words.add("a")
            simulation.hosts[await cluster.leader()].crash()
            assert await words.add("b") == 2
            for host in simulation.hosts.values():
                if host.name in cluster.members and host.is_up:
                    host.crash()
            for name in cluster.members:
                simulation.hosts[name].restart()
            assert await words.all() == ["a", "b"]

    simulate(scenario)


def test_a_member_receives_a_snapshot_after_a_long_outage():
    async def scenario(simulation):
        cluster = Cluster(simulation, compact_after_bytes=1000, keep_entries=3)
        async with cluster.client() as client:
            words = client.stub(WordService)
            await words.add("a")
            late, _ = await cluster.followers()
            simulation.hosts[late].crash()
            for number in range(50):
                await words.add(f"{number}")
            simulation.hosts[late].restart()
            await asyncio.sleep(1.0)
            expected = await words.all()
            assert cluster.machines[late].words == expected
            simulation.hosts[late].crash()
            simulation.hosts[late].restart()
            await asyncio.sleep(1.0)
            assert cluster.machines[late].words == expected
            assert any(name.startswith("state-") for name in simulation.hosts[late].disk.listdir())

    simulate(scenario)


def test_a_follower_names_the_leader():
    async def scenario(simulation):
        cluster = Cluster(simulation)
        leader = await cluster.leader()
        await asyncio.sleep(0.1)
        follower, _ = await cluster.followers()
        async with rpcfw.connect(address(follower), retry=None) as client:
            for call in (client.stub(WordService).add("a"), client.stub(WordService).all()):
                with pytest.raises(rpcfw.Redirect) as caught:
                    await call
                assert caught.value.to == address(leader)

    simulate(scenario)


def test_a_member_without_a_majority_is_reported():
    async def scenario(simulation):
        cluster = Cluster(simulation)
        await cluster.leader()
        await asyncio.sleep(0.1)
        for name in ("n2", "n3"):
            simulation.hosts[name].crash()
        await asyncio.sleep(2.0)
        with pytest.raises(
            rpcfw.Redirect,
            match=r"majority of the members cannot be reached; no response from tcp://n2:7000, tcp",
        ) as caught:
            await cluster.members["n1"].propose(b"a")
        assert caught.value.to is None

    simulate(scenario)


def test_a_deposed_leader_reports_the_outcome_of_a_command_if_it_is_known():
    async def scenario(simulation):
        cluster = Cluster(simulation)
        old = await cluster.leader()
        await simulation.hosts[old].call(lambda: cluster.members[old].propose(b"first"))
        others = await cluster.followers()
        for isolated_s in (0.0, 5.0):
            member = cluster.members[old]
            simulation.partition(old, others)
            proposing = simulation.hosts[old].call(lambda member=member: member.propose(b"lost"))
            await asyncio.sleep(isolated_s)
            async with rpcfw.connect(address(await cluster.leader(but=old))) as client:
                await client.stub(WordService).add("other")
            simulation.heal()
            with pytest.raises(rpcfw.RpcError) as caught:
                await proposing
            if isolated_s < 1:  # the next leader has said in time that another entry took the place
                assert isinstance(caught.value, rpcfw.Redirect)
                assert caught.value.executed is False
            else:
                assert (caught.value.executed, caught.value.details) == (None, {"outcome": "unknown"})
            await asyncio.sleep(1.0)
            old = await cluster.leader()
            others = await cluster.followers()
        assert "lost" not in cluster.machines[old].words

    simulate(scenario)


def test_commands_beyond_the_bounds_are_rejected_with_a_hint():
    async def scenario(simulation):
        cluster = Cluster(simulation, max_pending=10, max_command_bytes=100)
        leader = cluster.members[await cluster.leader()]
        async with cluster.client() as client:
            await client.stub(WordService).add("a")

        async def flood():
            return await asyncio.gather(*(leader.propose(b"x") for _ in range(11)), return_exceptions=True)

        outcomes = await simulation.hosts[await cluster.leader()].call(flood)
        (refused,) = (outcome for outcome in outcomes if isinstance(outcome, Exception))
        assert refused.code is rpcfw.Code.RESOURCE_EXHAUSTED
        assert refused.executed is False
        assert refused.details["retry_after_s"] > 0
        with pytest.raises(rpcfw.RpcError, match=r"101 bytes, which exceeds max_command_bytes=100"):
            await leader.propose(b"x" * 101)

    simulate(scenario)


@pytest.mark.parametrize("paused", ["leader", "follower"])
def test_a_hung_member_does_not_block_the_others_for_long(paused):
    async def scenario(simulation):
        cluster = Cluster(simulation)
        async with cluster.client() as client:
            words = client.stub(WordService)
            await words.add("a")
            name = await cluster.leader() if paused == "leader" else (await cluster.followers())[0]
            simulation.pause(name)
            began = simulation.elapsed_s
            other = rpcfw.with_options(
                words, route=rpcfw.CallRoute(pinned=address(await cluster.leader(but=name)))
            )
            await other.add("b")
            assert simulation.elapsed_s - began < 0.6
            await asyncio.sleep(5.0)
            simulation.resume(name)
            assert await words.all() == ["a", "b"]
            await asyncio.sleep(0.5)
            assert cluster.machines[name].words == ["a", "b"]

    simulate(scenario)


def test_a_leader_that_was_stopped_answers_no_read_by_its_old_lease():
    async def scenario(simulation):
        cluster = Cluster(simulation, protocol=Options(lease_drift=1.1))
        async with cluster.client() as client:
            await client.stub(WordService).add("a")
        old = await cluster.leader()
        stale = cluster.members[old]
        simulation.pause(old)
        reading = simulation.hosts[old].call(stale.read)  # runs first when the host resumes
        async with rpcfw.connect(address(await cluster.leader(but=old))) as client:
            await client.stub(WordService).add("b")
        simulation.resume(old)
        with pytest.raises(rpcfw.Redirect):
            await reading

    simulate(scenario)


def test_a_leader_whose_disk_hangs_lets_another_one_lead():
    async def scenario(simulation):
        cluster = Cluster(simulation)
        async with cluster.client() as client:
            words = client.stub(WordService)
            await words.add("a")
            name = await cluster.leader()
            simulation.hosts[name].disk.conditions = DiskConditions(stall=1.0, stall_s=30.0)
            began = simulation.elapsed_s
            assert await words.add("b") >= 2
            assert simulation.elapsed_s - began < 2.5

    simulate(scenario)


def test_a_long_log_is_applied_in_turns_between_which_others_are_answered(monkeypatch):
    applied_in_turns: list[int] = []
    apply = Words.apply

    def counted(self: Words, command: bytes) -> int:
        if not applied_in_turns or not applied_in_turns[-1]:
            applied_in_turns.append(0)
            asyncio.get_running_loop().call_soon(applied_in_turns.append, 0)
        applied_in_turns[-1] += 1
        return apply(self, command)

    async def scenario(simulation):
        cluster = Cluster(simulation, "n1")
        async with cluster.client() as client:
            words = client.stub(WordService)
            for number in range(35):
                await words.add(f"{number}")
            simulation.hosts["n1"].crash()
            monkeypatch.setattr(Words, "apply", counted)
            simulation.hosts["n1"].restart()
            await asyncio.sleep(1.0)
            assert await words.all() == [f"{number}" for number in range(35)]
            assert max(applied_in_turns) == 10

    monkeypatch.setattr("rpcfw.raft.application._APPLIED_AT_ONCE", 10)
    simulate(scenario)


@pytest.mark.parametrize("conditions", [DiskConditions(failure=1.0), DiskConditions(capacity_bytes=0)])
def test_a_member_whose_disk_fails_stops_and_reports_the_reason(conditions):
    async def scenario(simulation):
        cluster = Cluster(simulation)
        async with cluster.client() as client:
            words = client.stub(WordService)
            await words.add("a")
            name = await cluster.leader()
            simulation.hosts[name].disk.conditions = conditions
            assert await words.add("b") >= 2
            await asyncio.sleep(1.0)
            assert isinstance(cluster.ended[name], OSError)
            assert "failed to write the journal" in str(cluster.ended[name])
            simulation.hosts[name].disk.conditions = DiskConditions()
            simulation.hosts[name].crash()
            simulation.hosts[name].restart()
            del cluster.ended[name]
            assert "b" in await words.all()
            await asyncio.sleep(1.0)
            assert cluster.machines[name].words == await words.all()

    simulate(scenario)


def test_no_write_is_lost_where_a_member_that_has_forgotten_it_is_asked_for_its_vote():
    async def scenario(simulation):
        cluster = Cluster(simulation)
        leader = await cluster.leader()
        forgetful, late = await cluster.followers()
        async with cluster.client() as client:
            words = client.stub(WordService)
            await words.add("a")
            await asyncio.sleep(0.1)
            simulation.partition(late, [leader, forgetful])
            await words.add("b")
            simulation.hosts[leader].crash()
            simulation.hosts[forgetful].crash()
            simulation.hosts[forgetful].restart()  # a disk without power bears no changes
            for file in simulation.hosts[forgetful].disk.listdir():
                simulation.hosts[forgetful].disk.remove(file)
            simulation.heal()
            await asyncio.sleep(2.0)
            simulation.hosts[leader].restart()
            assert await words.add("c") == 3
            assert await words.all() == ["a", "b", "c"]

    simulate(scenario)


def test_members_stop_if_they_detect_that_acknowledged_entries_were_lost():
    async def scenario(simulation):
        cluster = Cluster(simulation)
        witness, other = await cluster.followers()
        forgetful = [other, await cluster.leader()]
        async with cluster.client() as client:
            await client.stub(WordService).add("a")
            copies = {name: copy_of(simulation.hosts[name].disk) for name in forgetful}
            await cluster.members[forgetful[1]].transfer(address(witness))
            await cluster.members[witness].transfer(
                address(other)
            )  # in a term after the one that they will lead
            await client.stub(WordService).add("b")
        simulation.partition(witness, forgetful)
        for name in forgetful:
            simulation.hosts[name].crash()
            simulation.hosts[name].restart()  # a disk without power bears no changes
            put_back(simulation.hosts[name].disk, copies[name])
        async with rpcfw.connect(*map(address, forgetful)) as client:
            assert await client.stub(WordService).add("c") == 2
        simulation.heal()
        await asyncio.sleep(2.0)
        assert any(isinstance(error, LogDamaged) for error in cluster.ended.values())

    simulate(scenario)


def copy_of(disk):
    return {name: disk.open(name).read() for name in disk.listdir()}


def put_back(disk, files):
    for name in disk.listdir():
        disk.remove(name)
    for name, content in files.items():
        with disk.open(name) as file:
            file.write(content)


def test_no_leader_is_elected_if_most_members_have_lost_their_disks():
    async def scenario(simulation):
        cluster = Cluster(simulation)
        async with cluster.client() as client:
            await client.stub(WordService).add("a")
        for name in ("n1", "n2", "n3"):
            simulation.hosts[name].crash()
            simulation.hosts[name].restart()
            if name != "n1":
                put_back(simulation.hosts[name].disk, {})
        await asyncio.sleep(2.0)
        with pytest.raises(
            rpcfw.Redirect, match="too many voters have lost their stored data: tcp://n2:7000, tcp://n3:7000"
        ):
            await cluster.members["n1"].propose(b"b")

    simulate(scenario)


def test_a_new_cluster_begins_when_all_its_voters_are_there():
    async def scenario(simulation):
        cluster = Cluster(simulation)
        simulation.hosts["n3"].crash()
        async with cluster.client() as client:
            words = client.stub(WordService)
            with pytest.raises(rpcfw.RpcError, match="its voters to start; no response from tcp://n3:7000"):
                await words.add("a")
            simulation.hosts["n3"].restart()
            assert await words.add("a") == 1

    simulate(scenario)


def test_an_invalid_term_is_rejected():
    async def scenario(simulation):
        cluster = Cluster(simulation)
        async with cluster.client() as client, rpcfw.connect(address("n2")) as direct:
            await client.stub(WordService).add("a")
            token = cluster.members["n1"]._admission.token(address("n2"))
            peer = direct.stub(Peer).with_options(metadata={METADATA_KEY: token})
            for term in (2**64 - 1, 2**40):
                with pytest.raises(
                    rpcfw.RpcError, match=f"term {term}: too far ahead of tcp://n.:7000's current term 1"
                ):
                    await peer.request_vote(RequestVote(term, "tcp://n1:7000", 9, term, transfer=True))
            assert await client.stub(WordService).add("b") == 2

    simulate(scenario)


def test_members_authenticate_and_users_cannot_call_peer_methods():
    secrets = {
        hash_token("of members"): rpcfw.Principal("member", {"member"}),
        hash_token("of ada"): rpcfw.Principal("ada"),
    }
    login = Login(StaticTokens(secrets), rules={Peer: requires("member")})

    async def scenario(simulation):
        connect = partial(rpcfw.connect, middleware=[BearerToken("of members")])
        cluster = Cluster(simulation, middleware=[login], connect=connect)
        async with rpcfw.connect(*cluster.addresses, middleware=[BearerToken("of ada")]) as client:
            assert await client.stub(WordService).add("a") == 1
            with pytest.raises(rpcfw.RpcError, match="requires the role 'member', which 'ada' does not have"):
                await client.stub(Peer).timeout_now(TimeoutNow(1, "tcp://n1:7000"))

    simulate(scenario)


def test_invalid_state_machines_commands_and_entries_are_rejected():
    class Late(Words):
        async def apply(self, command):
            """Waits."""

    with pytest.raises(TypeError, match=r"Late.apply must be a regular function"):
        Member("tcp://n1:1", Late(), None)

    async def scenario(simulation):
        cluster = Cluster(simulation, "n1")
        leader = cluster.members[await cluster.leader()]
        with pytest.raises(TypeError, match="command must be bytes, not str; encode it"):
            await leader.propose("a")
        message = AppendEntries(9, "tcp://n2:1", 0, 0, (Entry(5, 1),), 0)
        with pytest.raises(rpcfw.RpcError, match="entry 5 of term 1 is invalid at index 1 in term 9"):
            await leader.service.append_entries(message)
        assert await leader.propose(b"a") == 1

    simulate(scenario)


def test_addresses_are_checked():
    with pytest.raises(ValueError, match=r"voters must include this member's address tcp://n1:1"):
        Member("tcp://n1:1", Words(), None, voters=["tcp://n2:1"])
