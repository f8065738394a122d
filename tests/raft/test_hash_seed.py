"""`rpcfw run` gives the members of a replicated service the same hash seed."""

import asyncio
import os
import subprocess
import sys

import pytest

import rpcfw
from examples.ports import free_url
from rpcfw._cli import replication
from rpcfw._cli.main import main
from rpcfw.generic import generic_stub

SOURCE = """
import os, sys, rpcfw

@rpcfw.raft.replicated
@rpcfw.service
class Process:
    @rpcfw.raft.reads
    async def describe(self) -> list[int]:
        return [sys.flags.hash_randomization, os.getpid()]
"""
SERVER = """
os.chdir("elsewhere")
os.environ["PYTHONHASHSEED"] = "5"  # too late to have an effect
server = rpcfw.raft.serve(Process, sys.argv[-1], data="log")
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("source", "options"), [("", ["--data", "log"]), (SERVER, [])], ids=["data", "server"]
)
async def test_a_member_runs_with_a_fixed_seed_in_the_same_process(tmp_path, monkeypatch, source, options):
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)
    (tmp_path / "app.py").write_text(SOURCE + source)
    (tmp_path / "elsewhere").mkdir()
    run = sys.executable, "-m", "rpcfw", "run", "app", *options, "-l", (address := free_url())
    server = await asyncio.create_subprocess_exec(*run, cwd=tmp_path, stdout=subprocess.PIPE)
    try:
        assert b"serving Process" in await asyncio.wait_for(server.stdout.readline(), 60)
        async with rpcfw.connect(address) as client:
            assert await (await generic_stub(client, "Process")).call("describe") == [0, server.pid]
    finally:
        server.terminate()
        await server.communicate()
    assert server.returncode == 0


@pytest.mark.parametrize(
    ("entry", "seed", "platform", "restarts", "warns"),
    [
        (main, "random", "linux", ["0"], False),
        (main, "7", "linux", [], False),
        (main, "", "win32", [], True),
        (None, "", "linux", [], False),
    ],
)
def test_only_the_command_without_a_seed_restarts(capsys, entry, seed, platform, restarts, warns):
    seeds = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys.modules["__main__"], "main", entry, raising=False)
        patch.setattr(sys, "platform", platform)
        patch.setattr(os, "chdir", lambda _: None)
        patch.setattr(os, "execve", lambda *words: seeds.append(words[2]["PYTHONHASHSEED"]))
        patch.setitem(replication._ENVIRONMENT, "PYTHONHASHSEED", seed)
        replication.fix_hash_seed()
    assert (seeds, "PYTHONHASHSEED" in capsys.readouterr().err) == (restarts, warns)
