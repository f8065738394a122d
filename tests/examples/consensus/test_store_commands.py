"""The store's command line, its server's arguments, and real processes that are killed."""

from __future__ import annotations

import asyncio
import contextlib
import json
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

import rpcfw
from examples.consensus.store import Store
from examples.consensus.store.__main__ import main, parser, run
from examples.consensus.store.server import join, parse, serving
from examples.consensus.store.server import run as serve
from examples.ports import free_url
from rpcfw.storage import FileStorage


@pytest.fixture
async def address(tmp_path: Path) -> AsyncIterator[str]:
    """A store of one server."""
    address = free_url()
    async with serving(address, [address], FileStorage(tmp_path / "log")):
        yield address


async def test_each_command_has_its_documented_effect(address, capfd, monkeypatch):
    monkeypatch.setenv("STORE_SERVERS", address)

    async def say(*words: str) -> tuple[int, str]:
        code = await run(parser().parse_args(words))
        return code, "".join(capfd.readouterr())

    assert await say("put", "tea", "3") == (0, "")
    assert await say("get", "tea") == (0, "3")
    assert await say("get", "milk") == (1, "there is no key 'milk'\n")
    assert await say("list", "t") == (0, '{"key": "tea", "revision": 1, "value": "3"}\n')
    assert await say("delete", "tea") == (0, "")
    assert await say("lock", "l", "sh", "-c", "echo $LOCK_TOKEN; exit 7") == (7, "3\n")
    code, told = await say("status", "--json")
    assert (code, [server["role"] for server in json.loads(told)]) == (0, ["leader"])
    watching = asyncio.create_task(run(parser().parse_args(["watch", "t", "--prefix", "--after", "0"])))
    told = ""
    while told.count("\n") < 2:
        await asyncio.sleep(0)
        told += capfd.readouterr().out
    watching.cancel()
    await asyncio.wait([watching])
    assert [json.loads(line)["value"] for line in told.splitlines()] == ["3", None]


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["get", "tea"], "no servers specified"),
        (["get", "tea", "--servers", "here"], "'here' is neither an endpoint nor a registry"),
        (
            ["get", "tea", "--servers", "tcp://127.0.0.1:1", "--timeout", "0.1"],
            "no server is reachable for store.Store",
        ),
    ],
)
def test_a_command_reports_an_error_in_one_line(words, message, capsys, monkeypatch):
    monkeypatch.delenv("STORE_SERVERS", raising=False)
    with contextlib.suppress(SystemExit):
        assert main(words) == 1
    assert message in capsys.readouterr().err.splitlines()[-1]


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("n4 log n1=tcp://h:1 n2=tcp://h:2", "'n4' is not one of the servers n1, n2"),
        ("tcp://h:3 log tcp://h:1 tcp://h:2", "'tcp://h:3' is not one of the servers tcp://h:1, tcp://h:2"),
        ("n1 log n1=h:1", "invalid endpoint 'h:1': the URL must start with one of tcp://"),
        ("n1 log n1=tcp://h:1,h:2", "for several addresses, use static://HOST:PORT,HOST:PORT"),
        ("n1 log n1=tcp://h:0", "'tcp://h:0' needs a fixed port"),
        (
            "n1 log n1=tcp://h:1 --token-file missing",
            "--token-file: [Errno 2] No such file or directory: 'missing'",
        ),
        ("n1 log n1=tcp://h:1 n2=tcp://h:1", "'n2=tcp://h:1' is listed twice"),
    ],
)
def test_a_server_reports_invalid_arguments_in_one_line(words, message, capsys):
    with pytest.raises(SystemExit, match="2"):
        parse(words.split())
    told = capsys.readouterr().err
    assert message in told
    assert told.count("\n") == 1


async def test_servers_with_a_secret_accept_peers_and_clients_that_have_it(tmp_path):
    addresses = [free_url() for _ in range(2)]
    async with contextlib.AsyncExitStack() as stack:
        for number, address in enumerate(addresses):
            storage = FileStorage(tmp_path / str(number))
            await stack.enter_async_context(serving(address, addresses, storage, token="secret"))
        async with Store.connect(",".join(addresses), token="secret") as store:
            await store.put("a", b"1")
        for token, reason in (("", "UNAUTHENTICATED"), ("guess", "UNAUTHENTICATED")):
            async with Store.connect(",".join(addresses), token=token) as store:
                with pytest.raises(rpcfw.RpcError, match=reason):
                    await store.get("a")


async def test_a_server_joins_a_running_store_and_another_one_leaves(tmp_path, capsys):
    address, other = free_url(), free_url()
    servers = parse([other, str(tmp_path / "n2"), "--join", address, other])[1]
    async with serving(address, [address], FileStorage(tmp_path / "n1")), Store.connect(address) as store:
        await store.put("a", b"1")
        with pytest.raises(rpcfw.RpcError, match="was started alone"):
            await store.add_server(other)
    async with (
        serving(address, [], FileStorage(tmp_path / "n1")),
        serving(other, [], FileStorage(tmp_path / "n2")),
    ):
        await join(address, servers)
        for _ in range(2):  # a server that is started again by the same command finds itself there
            await join(other, servers)
            assert await run(parser().parse_args(["servers", "--servers", address])) == 0
            assert capsys.readouterr().out.split() == sorted(servers)
        assert await run(parser().parse_args(["servers", "--servers", address, other])) == 0
        assert capsys.readouterr().out.split() == [other]
        async with Store.connect(other) as store:
            assert await store.get("a") == b"1"


async def test_a_server_that_finds_no_store_to_join_is_reported(tmp_path, monkeypatch):
    monkeypatch.setattr("examples.consensus.store.server.ASK_S", 0.1)
    own, other = (free_url() for _ in range(2))
    with pytest.raises(ConnectionError, match="none of the other servers is reachable"):
        await serve(own, [own, other], tmp_path / "log", "", joins=True)


@pytest.mark.slow
async def test_writes_survive_killing_all_processes(tmp_path):
    names = ("n1", "n2", "n3")
    addresses = {name: free_url() for name in names}
    servers = [f"{name}={address}" for name, address in addresses.items()]
    processes: dict[str, asyncio.subprocess.Process] = {}

    async def start(name: str) -> None:
        module = "examples.consensus.store.server"
        process = processes[name] = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", module, name, tmp_path / name, *servers), stdout=asyncio.subprocess.PIPE
        )
        assert process.stdout is not None
        assert addresses[name].encode() in await process.stdout.readline()

    async def kill(name: str) -> None:
        process = processes.pop(name)
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.communicate()

    try:
        await asyncio.gather(*map(start, names))
        async with Store.connect(",".join(addresses.values()), timeout_s=30.0) as store:
            written = [b"%d," % number for number in range(200)]
            writing = asyncio.gather(*(store.append("log", text) for text in written))
            for name in names:
                await kill(name)
                await start(name)
            await writing
            await asyncio.gather(*map(kill, names))
            await asyncio.gather(*map(start, names))
            assert sorted((await store.get("log") or b"").split(b",")) == sorted(
                b"".join(written).split(b",")
            )
        processes["n1"].terminate()
        assert await processes["n1"].wait() == 0
    finally:
        await asyncio.gather(*map(kill, [*processes]))
