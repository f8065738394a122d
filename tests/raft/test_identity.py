"""Members reject folders and peers of other clusters, and never answer from a state that they have not caught up."""

import asyncio
import json
import logging

import pytest

import rpcfw
from rpcfw.raft import Member, Peer, restore
from rpcfw.raft.admission import METADATA_KEY
from rpcfw.raft.core import HardState, Heartbeat
from rpcfw.raft.records import JournalDamaged, decode
from rpcfw.storage import FileStorage
from rpcfw.testing import DiskConditions, SimStorage, simulate
from tests.raft.members import Cluster, Words, WordService, address
from tests.raft.test_member import copy_of, put_back

pytestmark = pytest.mark.scenarios

NAMES = ("n1", "n2", "n3")


async def add(cluster, *words):
    async with cluster.client() as client:
        for word in words:
            await client.stub(WordService).add(word)
    await asyncio.sleep(0.2)


def restart(simulation, name, files=None):
    """Restart a host, with other files if given."""
    host = simulation.hosts[name]
    if host.is_up:
        host.crash()
    host.restart()
    if files is not None:
        put_back(host.disk, files)


def folder(simulation, name):
    return copy_of(simulation.hosts[name].disk)


def ids(cluster):
    return {member.status.cluster for member in cluster.members.values()}


def errors(caplog, text):
    return [r for r in caplog.records if r.levelno == logging.ERROR and text in r.getMessage()]


@pytest.mark.slow
@pytest.mark.parametrize("has_id", [True, False])
def test_a_folder_of_an_earlier_cluster_at_the_same_addresses_is_harmless(has_id, caplog):
    async def scenario(simulation):
        cluster = Cluster(simulation)
        for _ in range(3):
            await add(cluster, "trial")
            await cluster.members[await cluster.leader()].hand_over()
        earlier = folder(simulation, "n3")
        if not has_id:
            del earlier["identity.json"]
        for name in NAMES:
            restart(simulation, name, {})
        await add(cluster, "paid")
        own = folder(simulation, "n3")
        simulation.hosts["n2"].crash()
        restart(simulation, "n1")
        restart(simulation, "n3", earlier)
        await asyncio.sleep(1.0)
        restart(simulation, "n2")
        await asyncio.sleep(1.0)
        assert [cluster.machines[name].words for name in NAMES] == [["paid"], ["paid"], []]
        assert len(errors(caplog, "tcp://n1:7000 rejected a Raft message from tcp://n3:7000")) >= 1
        restart(simulation, "n3", own)
        await asyncio.sleep(1.0)
        assert cluster.machines["n3"].words == ["paid"]
        assert not cluster.ended

    simulate(scenario)
    assert "but tcp://n3:7000 has the data of" in caplog.text


@pytest.mark.parametrize(("kept", "words"), [(["n3"], []), (["n2", "n3"], ["earlier"])])
def test_an_empty_member_joins_an_earlier_cluster_only_if_most_of_its_folders_remain(kept, words):
    async def scenario(simulation):
        cluster = Cluster(simulation)
        await add(cluster, "earlier")
        for name in NAMES:
            restart(simulation, name, None if name in kept else {})
        await asyncio.sleep(2.0)
        assert cluster.machines["n1"].words == words
        assert cluster.members["n1"].status.cluster == (
            cluster.members["n3"].status.cluster if words else None
        )

    simulate(scenario)


def test_a_folder_of_another_member_is_rejected_at_startup():
    async def scenario(simulation):
        cluster = Cluster(simulation)
        await add(cluster, "a")
        restart(simulation, "n3", folder(simulation, "n2"))
        await asyncio.sleep(0.2)
        assert "belongs to member tcp://n2:7000 of cluster" in str(cluster.ended["n3"])
        assert "If all members have new addresses" in str(cluster.ended["n3"])

    simulate(scenario)


def test_a_released_folder_at_a_new_address_is_reported(caplog):
    async def scenario(simulation):
        await add(Cluster(simulation, "n1 n2"), "a")
        files = folder(simulation, "n1")
        del files["identity.json"]
        put_back(simulation.host("m1").disk, files)
        Cluster(simulation, "m1 m2")
        await asyncio.sleep(0.2)

    simulate(scenario)
    assert errors(caplog, "tcp://m1:7000 is not among the members in its data directory (tcp://n1:7000, ")


def test_a_reused_address_does_not_mix_two_clusters(caplog):
    async def scenario(simulation):
        first = Cluster(simulation)
        await add(first, "first")
        await simulation.hosts["n3"].stop()
        second = Cluster(simulation, "")
        second.addresses = [address(name) for name in ("m1", "m2", "n3")]
        second.start("n3", second.addresses)
        put_back(simulation.hosts["n3"].disk, {})
        await asyncio.sleep(1.0)
        for name in ("m1", "m2"):
            second.start(name, second.addresses)
        await add(second, "second")
        assert [machine.words for machine in second.machines.values()] == [["second"]] * 3
        assert [first.machines[name].words for name in ("n1", "n2")] == [["first"]] * 2

    simulate(scenario)
    assert len(errors(caplog, "tcp://n3:7000 rejected")) < 6
    assert "but tcp://n3:7000 was started with the voters" in caplog.text


def test_an_empty_founder_rejoins_after_the_other_founders_were_replaced():
    async def scenario(simulation):
        cluster = Cluster(simulation, "n1 n2")
        await add(cluster, "a")
        await cluster.members[await cluster.leader()].transfer(address("n1"))
        cluster.start("n3")
        cluster.start("n4")
        await cluster.members["n1"].change_members(map(address, ("n1", "n3", "n4")))
        restart(simulation, "n1", {})
        await asyncio.sleep(1.5)
        assert cluster.machines["n1"].words == ["a"]

    simulate(scenario)


def test_a_stray_heartbeat_does_not_stop_a_follower():
    async def scenario(simulation):
        cluster = Cluster(simulation)
        await add(cluster, "a")
        follower, other = await cluster.followers()
        term = cluster.members[follower].status.term
        async with rpcfw.connect(address(follower)) as client:
            admission = cluster.members[other]._admission
            without_id = admission._identity.claim._replace(cluster="", final=False, has_log=False)
            for sender, its_term, token, why in (
                ("n9", term + 5, "", "its token is invalid"),
                (other, term, "", "its token is invalid"),
                (other, term, admission._encode(address(follower), without_id), "claims to be"),
            ):
                peer = client.stub(Peer).with_options(metadata={METADATA_KEY: token})
                with pytest.raises(rpcfw.RpcError, match=why):
                    await peer.heartbeat(Heartbeat(its_term, address(sender), 0, 1))
        await add(cluster, "b")
        assert (cluster.machines[follower].words, cluster.members[follower].status.term) == (["a", "b"], term)

    simulate(scenario)


@pytest.mark.slow
def test_folders_without_an_id_get_one(caplog):
    async def scenario(simulation):
        cluster = Cluster(simulation)
        await add(cluster, "old")
        for name in NAMES:
            files = folder(simulation, name)
            del files["identity.json"]
            restart(simulation, name, files)
        await add(cluster, "new")
        await asyncio.sleep(0.8)
        (found,) = ids(cluster)
        stored = json.loads(folder(simulation, "n1")["identity.json"])
        assert stored == {"member": address("n1"), "cluster": found, "final": True, "format": 1}
        assert [machine.words for machine in cluster.machines.values()] == [["old", "new"]] * 3

    simulate(scenario)
    assert not errors(caplog, "rejected")


def test_a_restored_cluster_has_a_new_id():
    async def scenario(simulation):
        cluster = Cluster(simulation)
        await add(cluster, "a")
        backup, seen = await cluster.members["n1"].backup(), ids(cluster)
        for _ in range(2):
            for name in NAMES:
                simulation.hosts[name].crash()
            for name in NAMES:
                storage = SimStorage(simulation.host("operator").disk)
                put_back(simulation.hosts["operator"].disk, {})
                await restore(storage, backup, cluster.addresses)
                restart(simulation, name, folder(simulation, "operator"))
            await add(cluster, "b")
            await asyncio.sleep(0.5)
            assert cluster.machines["n1"].words == ["a", "b"]
            seen |= ids(cluster)
        assert len(seen - {None}) == 3

    simulate(scenario)


@pytest.mark.parametrize("wrong", [None, "other"])
def test_a_member_without_the_secret_is_rejected(wrong, caplog):
    async def scenario(simulation):
        cluster = Cluster(simulation, secrets=dict.fromkeys(NAMES, "shared"))
        await add(cluster, "a")
        cluster.secrets["n3"] = wrong
        restart(simulation, "n3")
        await asyncio.sleep(1.0)
        await cluster.members[await cluster.leader()].propose(b"b")
        simulation.hosts["n2"].crash()
        await asyncio.sleep(1.0)
        assert cluster.members["n1"].status.leader is None  # n3 does not count towards a majority
        assert errors(caplog, "n1:7000 rejected a Raft message from tcp://n3:7000: it does not have the same")

    simulate(scenario)


def test_a_restarted_member_serves_no_backup_or_stale_read_until_it_has_caught_up():
    async def scenario(simulation):
        cluster = Cluster(simulation)
        await add(cluster, "a", "b")
        for name in ("n2", "n3"):
            simulation.hosts[name].crash()
        await asyncio.sleep(0.5)
        assert (
            await cluster.members["n1"].backup() == b'["a", "b"]'
        )  # no leader is needed once it has caught up
        restart(simulation, "n1")
        await asyncio.sleep(0.2)
        for read in (cluster.members["n1"].backup, cluster.members["n1"].read_stale):
            with pytest.raises(rpcfw.Redirect, match="has not caught up with a leader since it started"):
                await read()
        restart(simulation, "n2")
        assert await cluster.members["n1"].backup() == b'["a", "b"]'

    simulate(scenario)


def test_a_removed_leader_knows_it_and_serves_no_stale_reads():
    async def scenario(simulation):
        cluster = Cluster(simulation)
        await add(cluster, "a")
        leader = cluster.members[await cluster.leader()]
        await leader.change_members(map(address, await cluster.followers()))
        await asyncio.sleep(0.1)
        assert leader.status.role == "removed"
        with pytest.raises(rpcfw.Redirect, match="was removed from the cluster"):
            await leader.read_stale()

    simulate(scenario)


@pytest.mark.parametrize(
    ("method", "broken", "why"),
    [
        ("save", lambda: json.dumps({1, 2}), "not JSON serializable"),
        ("save", lambda: "[]", "Words.save must return bytes, not str"),
        ("load", lambda state: json.loads(state)["words"], "Words.load are tested when a Raft member starts"),
    ],
)
async def test_save_and_load_are_tested_at_startup(method, broken, why, tmp_path):
    machine = Words()
    setattr(machine, method, broken)
    with pytest.raises(TypeError, match=why):
        async with Member(address("n1"), machine, FileStorage(tmp_path)):
            pass


@pytest.mark.parametrize(
    ("content", "error", "why"),
    [("{", JournalDamaged, "is damaged"), ('{"member": "", "format": 2}', ValueError, "format version 2")],
)
async def test_an_unreadable_identity_file_is_rejected(content, error, why, tmp_path):
    (tmp_path / "identity.json").write_text(content)
    with pytest.raises(error, match=why):
        async with Member(address("n1"), Words(), FileStorage(tmp_path)):
            pass


@pytest.mark.parametrize("names", ["n1", "n1 n2 n3"])
def test_a_member_without_its_journal_starts_only_if_it_has_peers(names):
    async def scenario(simulation):
        cluster = Cluster(simulation, names)
        await add(cluster, "paid")
        restart(simulation, "n1", {"identity.json": folder(simulation, "n1")["identity.json"]})
        await asyncio.sleep(2.0)
        if names == "n1":
            assert isinstance(cluster.ended["n1"], JournalDamaged)
        else:
            assert cluster.machines["n1"].words == ["paid"]

    simulate(scenario)


def test_a_sole_voter_syncs_its_journal_before_it_stores_its_identity():
    async def scenario(simulation):
        cluster = Cluster(simulation, "n1")
        disk = simulation.hosts["n1"].disk
        disk.conditions = DiskConditions(sync_s=0.05)
        await asyncio.sleep(0.001)
        while not cluster.members["n1"]._parts or not cluster.members["n1"]._identity.current.cluster:
            await asyncio.sleep(0.001)
        restart(simulation, "n1")
        records, _ = decode(folder(simulation, "n1")["log-0000000001"], "log")
        assert any(isinstance(record, HardState) and record.term == 1 for record in records)
        await add(cluster, "paid")
        assert cluster.machines["n1"].words == ["paid"]

    simulate(scenario)


@pytest.mark.parametrize("is_leader", [False, True])
def test_a_removed_member_tells_callers_that_it_was_removed(is_leader):
    async def scenario(simulation):
        cluster = Cluster(simulation)
        await add(cluster, "paid")
        leader = await cluster.leader()
        removed = leader if is_leader else (await cluster.followers())[0]
        await cluster.members[leader].change_members({*cluster.addresses} - {address(removed)})
        await asyncio.sleep(1.0)
        for call in (cluster.members[removed].read, lambda: cluster.members[removed].propose(b"late")):
            with pytest.raises(rpcfw.Redirect, match="was removed from the cluster"):
                await call()

    simulate(scenario)


@pytest.mark.parametrize("is_running", [False, True])
def test_a_failure_to_add_a_member_mentions_the_join_option(is_running):
    async def scenario(simulation):
        cluster = Cluster(simulation, "n1")
        if is_running:
            cluster.start("n2", [address("n2")])
        await add(cluster, "paid")
        await cluster.restart("n1")
        with pytest.raises(rpcfw.RpcError, match=r"tcp://n2:7000 .*rpcfw run --join"):
            await cluster.members["n1"].change_members([address("n1"), address("n2")])

    simulate(scenario)
