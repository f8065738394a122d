"""The access log and the client of `rpcfw run`, and the commands that read several registries from a source."""

import contextlib
import json
import signal

import pytest
from prometheus_client import REGISTRY

import rpcfw as library
from rpcfw._cli.configured import client_of
from rpcfw._cli.output import CommandError
from rpcfw._cli.serve.run import RunOptions
from rpcfw.naming import serve as serve_registry
from tests.naming.places import QUIET, Shop

APP = """
import rpcfw

@rpcfw.service("test.App")
class App:
    async def work(self) -> None: pass

    async def fail(self) -> None:
        raise rpcfw.RpcError(rpcfw.Code.NOT_FOUND, "missing")
"""
RUN = ("run", "app.py", "--config", "rpcfw.toml", "--listen", "tcp://127.0.0.1:0", "--log-format", "json")


def serving(running):
    return running.wait_for("serving").partition(" at ")[2].split()[0]


@pytest.mark.parametrize(
    ("access", "flags", "logged"),
    [
        ("{}", [], []),
        ("{ sample_ratio = 0, slow_s = 'none', metadata = ['request-id'] }", [], ["fail"]),
        ("{ metadata = ['request-id'] }", ["--workers", "2"], ["fail", "work"]),
    ],
)
def test_any_key_turns_the_access_log_on(start, rpcfw, folder, *, access, flags, logged):
    (folder / "app.py").write_text(APP)
    (folder / "rpcfw.toml").write_text(f"[rpcfw.log]\naccess = {access}\n")
    running = start(*RUN, *flags)
    endpoint = serving(running)
    for method in ("work", "fail"):
        rpcfw("call", endpoint, f"test.App/{method}", "-m", "request-id=7")
    running.signal(signal.SIGTERM)
    assert running.code() == 0
    records = [each for each in map(json.loads, running.lines) if "test.App/" in each.get("rpc_method", "")]
    assert sorted(each["rpc_method"].removeprefix("test.App/") for each in records) == logged
    assert all(each["metadata"] == {"request-id": "7"} for each in records)


def test_turning_the_access_log_on_requires_a_restart(start, folder):
    (folder / "app.py").write_text(APP)
    (folder / "rpcfw.toml").write_text("[rpcfw.log]\nlevel = 'info'\n")
    running = start(*RUN)
    serving(running)
    (folder / "new.toml").write_text("[rpcfw.log]\nlevel = 'info'\naccess.sample_ratio = 1\n")
    (folder / "new.toml").replace(folder / "rpcfw.toml")
    running.wait_for("to apply the change of log.access")


@pytest.mark.parametrize(("client_servers", "expected"), [(False, "flag"), (True, "table")])
async def test_the_client_of_a_server_prefers_its_own_servers_to_the_registries_of_the_command(
    monkeypatch, client_servers, expected
):
    async with (
        library.serve(Shop("flag"), limits=QUIET) as flag,
        library.serve(Shop("table"), limits=QUIET) as table,
    ):
        monkeypatch.setenv("RPCFW_SERVER__REGISTRIES", f"static://127.0.0.1:{table.endpoint.port}")
        if client_servers:
            monkeypatch.setenv("RPCFW_CLIENT__SERVERS", str(table.endpoint))
        options = RunOptions(target="app.py", registries=[f"static://127.0.0.1:{flag.endpoint.port}"])
        async with client_of(options) as client:
            assert await client.stub(Shop).who() == expected


async def test_metrics_cover_the_client_of_a_server():
    async with library.serve(Shop(), limits=QUIET) as server:
        registries = [f"static://127.0.0.1:{server.endpoint.port}"]
        options = RunOptions(
            target="app.py", registries=registries, metrics="127.0.0.1:0", statistics_token_file="token"
        )
        async with client_of(options) as client:
            await client.stub(Shop).who()
            samples = [each for metric in REGISTRY.collect() for each in metric.samples]
    assert any(
        each.name.startswith("rpcfw_client") and each.labels.get("rpc_method") == "shop.Orders/who"
        for each in samples
    )


async def test_a_server_that_calls_others_requires_a_registry():
    with pytest.raises(CommandError, match=r"rpcfw.client.servers.*--register URL"):
        await client_of(RunOptions(target="app.py")).__aenter__()


def test_rules_are_checked_against_the_servers_of_all_registries(rpcfw, folder):
    async def start_registry():
        return await serve_registry("tcp://127.0.0.1:0").start()

    with (
        library.blocking.serve(Shop("old")) as old,
        library.blocking.serve(Shop("both")) as both,
        library.blocking.serve(Shop("new")) as new,
        library.blocking.connect(both.endpoint) as loop,
    ):
        registry = loop.run(start_registry)
        address = f"127.0.0.1:{registry.endpoint.port}"
        urls = [address, f"static://127.0.0.1:{both.endpoint.port},127.0.0.1:{new.endpoint.port}"]
        (folder / "rpcfw.toml").write_text(f"[rpcfw.server]\nregistries = {urls}\n")
        with contextlib.ExitStack() as stack:
            for server in (old, both):
                stack.enter_context(library.blocking.register(server, f"rpcfw://{address}")).wait_registered()
            disable = ("rules", "set", "rpcfw.toml", "shop.Orders", "disabled", "true", "--for")
            first, _, last = (rpcfw(*disable, each.endpoint.address) for each in (old, new, both))
        loop.run(registry.close)
    assert "warning" not in first.err
    assert "(instances checked: 3)" in last.err
