"""`rpcfw run --data` and `rpcfw raft`."""

import asyncio
import json
import re
import subprocess
import sys
from pathlib import Path

import pytest
from typer.testing import CliRunner

import rpcfw
from examples.ports import free_url
from rpcfw import raft
from rpcfw._cli.main import app
from tests.raft.test_replicated import Seats, cluster, with_role

GUIDE = Path(__file__).parents[2] / "docs/data/replicated-services.md"


async def command(*words):
    return await asyncio.to_thread(CliRunner().invoke, app, [str(word) for word in words])


async def output(*words):
    result = await command(*words)
    assert result.exit_code == 0, (result.output, result.exception)
    return result.stdout


@pytest.mark.slow
async def test_an_operator_replaces_a_member_and_restores_a_backup(tmp_path):
    new, restored, file = free_url(), free_url(), tmp_path / "backup"
    async with (
        cluster(tmp_path) as servers,
        raft.serve(Seats, new, data=tmp_path / "new", join=True),
        rpcfw.connect(*servers) as client,
    ):
        await client.stub(Seats).book(7, name="ada")
        follower, leader = with_role(servers, "follower"), with_role(servers, "leader")
        await output("raft", "add", new, "-e", follower)
        await output("raft", "transfer", new, "-e", follower)
        await output("raft", "remove", leader, "-e", follower)
        assert "is not a member" in (await command("raft", "remove", leader, "-e", new)).output
        status = json.loads(await output("raft", "status", "--json", "-e", new))
        assert status.keys() == {*servers, new} - {leader}
        assert new in await output("raft", "status", "-e", follower)
        await output("raft", "backup", file, "-e", follower)
    restore = "raft", "restore", file, "--data", tmp_path / "restored", "--peers", restored
    await output(*restore)
    assert "not empty" in (await command(*restore)).output
    file.write_bytes(file.read_bytes()[:-1])
    assert "damaged" in (await command(*restore)).output
    async with raft.serve(Seats, restored, data=tmp_path / "restored"), rpcfw.connect(restored) as client:
        assert await client.stub(Seats).book(8, name="bob") == {7: "ada", 8: "bob"}


@pytest.mark.slow
async def test_the_guides_service_keeps_its_state_after_a_crash(tmp_path):
    source = re.search(r"```python\n(.*?)```", GUIDE.read_text(), re.DOTALL)[1]
    assert len(source.splitlines()) <= 20
    (tmp_path / "seats.py").write_text(source)
    address = free_url()
    run = [
        sys.executable,
        "-m",
        "rpcfw",
        "run",
        "seats.py",
        "-l",
        address,
        "--peers",
        address,
        "--data",
        "log",
    ]
    for expected in ("true", "false"):
        server = await asyncio.create_subprocess_exec(*run, cwd=tmp_path, stdout=subprocess.PIPE)
        try:
            assert b"serving Seats" in await asyncio.wait_for(server.stdout.readline(), 60)
            assert (await output("call", "Seats.book", "seat=7", "name=a", "-e", address)).strip() == expected
        finally:
            server.kill()
            await server.communicate()


@pytest.mark.parametrize(
    ("options", "message"),
    [(["--peers", "a:1"], "require --data"), (["--data", "d", "-w", "2"], "--workers")],
)
async def test_conflicting_options_are_rejected(options, message):
    result = await command("run", "seats.py", *options)
    assert result.exit_code == 2
    assert message in result.output
