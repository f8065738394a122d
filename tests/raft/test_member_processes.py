"""Members in processes of their own, on real disks, one of them killed."""

import pytest

import rpcfw
from examples.ports import free_url
from tests.faults.processes import Server, running
from tests.raft.members import WordService


@pytest.mark.slow
async def test_acknowledged_writes_survive_sigkill_of_a_leader(tmp_path):
    voters = sorted(free_url() for _ in range(3))
    command = "-m", "tests.raft.word_server"
    servers = {
        voter: Server([*command, str(tmp_path / f"n{number}"), voter, *voters], ready="serving at")
        for number, voter in enumerate(voters)
    }
    async with running([*servers.values()]), rpcfw.connect(*voters) as client:
        words, route = client.stub(WordService), rpcfw.CallRoute()
        assert await rpcfw.with_options(words, route=route).add("a") == 1
        leader = next((voter for voter in voters if f"redirected to {voter}" in str(route)), None)
        leader = leader or next(voter for voter in voters if f"balancer  {voter}" in str(route))
        await servers.pop(leader).kill()
        assert await words.add("b") == 2
        assert await words.all() == ["a", "b"]
