"""The console and `rpcfw services` with thousands of instances."""

import asyncio
import collections
import contextlib
import json
import signal
import sys
import time

import pytest

import rpcfw
from rpcfw._cli.call import inventory
from rpcfw._cli.call.inventory import LiveInventory, ServerState, StatusClients, take_inventory
from rpcfw.registry import StaticRegistry
from tests.cli.console.browser import opened_page
from tests.cli.console.services import ADMIN, STATISTICS, Stock, console_at, listing, state_where
from tests.cli.console.test_incident import source
from tests.config.rules.test_routing import virtual_time

SERVERS = f"""
import asyncio, rpcfw
from rpcfw._cli.serve.run import prepare_process
from rpcfw.telemetry import Statistics

@rpcfw.service("shop.Orders", version="1.0")
class Orders:
    async def place(self) -> None: ...

async def main():
    listen = ["tcp://127.0.0.1:0"] * 1000  # a thousand servers would start a thousand threads
    async with rpcfw.serve(Orders(), listen=listen, observers=[Statistics({STATISTICS!r})]) as server:
        for endpoint in server.endpoints:
            print(endpoint.address)
        await asyncio.Event().wait()

prepare_process()
asyncio.run(main())
"""

# On a busy machine, a few of 4,000 healthy servers miss the console's own timeout in every round of polls.
PATIENT_COMMAND = """
from rpcfw._cli.console import fleet
from rpcfw._cli.main import main

fleet.TIMEOUT_S = 5.0
main()
"""


@contextlib.asynccontextmanager
async def started(*command):
    process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
    try:
        yield process
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.communicate()


@pytest.mark.long
@pytest.mark.posix("ulimit")
@pytest.mark.time_limit(600)
@pytest.mark.parametrize("ulimit", ["-Sn", "-n"], ids=["soft limit", "hard limit"])
async def test_5000_instances_are_shown_as_serving_with_1024_descriptors(tmp_path, ulimit):
    command = ["sh", "-c", f'ulimit {ulimit} 1024; exec "$@"', "sh", sys.executable, "-c", PATIENT_COMMAND]
    options = ["--listen", "127.0.0.1:0", "--rules", source(tmp_path / "rules.json", {})]
    for name, token in (("admin", ADMIN), ("statistics", STATISTICS)):
        (tmp_path / name).write_text(token)
        options += [f"--{name}-token-file", tmp_path / name]
    async with contextlib.AsyncExitStack() as stack:
        enter = stack.enter_async_context
        hosts = [await enter(started(sys.executable, "-c", SERVERS)) for _ in range(5)]
        addresses = [(await host.stdout.readline()).decode().strip() for host in hosts for _ in range(1000)]
        registry = listing(tmp_path, {"shop.Orders": addresses})
        services = await enter(started(*command, "services", "-r", registry, "--json", "--timeout", "60"))
        assert [row["health"] for row in json.loads(await services.stdout.read())] == ["SERVING"] * 5000

        page = await enter(opened_page(tmp_path / "profile"))
        console = await enter(started(*command, "console", "-r", registry, *options))
        url = (await console.stdout.readline()).decode().split()[-1]
        began = time.monotonic()
        await page.open(f"{url}#token={ADMIN}")
        await page.press("Enter", "td a")
        for count in range(
            1000, 5000, 1000
        ):  # a busy machine lowers the pace, so each step has its own timeout
            await page.until(f"parseInt($('.health').innerText.replace(',', '')) >= {count}")
        await page.shows("5,000 of 5,000 serving", ".health .good")
        print(f"all instances were serving after {time.monotonic() - began:.1f} s")
        await page.shows("polled about every")

        began = time.monotonic()
        await page.press("Enter", "[aria-label=Instances] th button")
        await page.type("[aria-label='Filter instances']", f"{addresses[-1]} serving")
        await page.until("$$('[aria-label=Instances] tbody tr').length === 1")
        await page.press("Enter", "[aria-label=Instances] td button")
        await page.shows("4,999 of 5,000 serving · 1 drained", ".health")
        print(f"sorting, filtering and draining took {time.monotonic() - began:.1f} s")

        hosts[0].send_signal(signal.SIGSTOP)  # it keeps its ports, so no other program can take them
        for count in (4750, 4500, 4250):  # one round of polls can take longer than one timeout
            await page.until(f"parseInt($('.health').innerText.replace(',', '')) <= {count}")
        await page.shows("3,999 of 5,000 serving", ".health")
        await page.shows("1,000 unreachable", ".health")
        await page.press("Enter", "main nav a:last-child")
        await page.until("$('main select').length === 5001")
        assert page.errors == []


@virtual_time
async def test_queries_are_paced_and_dead_servers_do_not_delay_the_others(monkeypatch):
    per_second = collections.Counter()
    healthy_polls = []

    async def query(self, endpoint, listed):
        second = int(asyncio.get_running_loop().time() - began)
        per_second[second] += 1
        if endpoint.address != "mem://healthy":
            return ServerState(reason="refused")
        healthy_polls.append(second)
        return ServerState()

    monkeypatch.setattr(StatusClients, "_query", query)
    began = asyncio.get_running_loop().time()
    registry = StaticRegistry({"a.B": ["mem://healthy", *(f"mem://dead{number}" for number in range(1000))]})
    async with LiveInventory(registry, (), 1, "here") as live, contextlib.aclosing(aiter(live)) as lists:
        while not await anext(lists):
            pass
        await asyncio.sleep(20)
    await registry.close()
    assert per_second[0] <= 510
    assert max(per_second[second] for second in range(3, 20)) <= 111
    assert len(healthy_polls) >= 14


async def test_every_registration_is_listed_and_omitted_services_are_reported(monkeypatch, capsys):
    async with rpcfw.serve(Stock(), listen=["tcp://127.0.0.1:0"] * 30) as server:
        registry = StaticRegistry({f"a.B{number}": [*map(str, server.endpoints)] for number in range(40)})
        assert len(await take_inventory(registry, (), 60, "here")) == 1200
        assert capsys.readouterr().err == ""
        monkeypatch.setattr(inventory, "MAX_SERVICES", 2)
        assert len(await take_inventory(registry, (), 60, "here")) == 60
        assert "only 2 of 40 services" in capsys.readouterr().err
        await registry.close()


@pytest.mark.parametrize(
    ("limit", "what"),
    [("call.inventory.MAX_SERVICES", "services"), ("console.fleet.Fleet.max_entries", "instances")],
)
async def test_the_console_says_what_it_omits(tmp_path, monkeypatch, limit, what):
    monkeypatch.setattr(f"rpcfw._cli.{limit}", 2)
    async with console_at(listing(tmp_path, {f"a.{name}": ["mem://a"] for name in "ABC"}), tmp_path) as web:
        state = await state_where(web, lambda state: state["problem"])
    assert f"only 2 of 3 {what}" in state["problem"]
