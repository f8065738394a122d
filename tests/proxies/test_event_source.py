"""Chromium follows a resumable stream through nginx, while the servers behind it are replaced."""

import asyncio
import itertools

import pytest

from tests.cli.console.browser import opened_page
from tests.proxies.app import LEDGER
from tests.proxies.deployment import Deployment, until

pytestmark = [pytest.mark.integration, pytest.mark.linux(reason="uses several loopback addresses")]

FOLLOW = """
var entries = [], failures = [], feed = new EventSource("/ledger");
feed.onmessage = (event) => entries.push(JSON.parse(event.data));
feed.addEventListener("failure", (event) => failures.push(JSON.parse(event.data).code));
"""


def append(deployment, order):
    with (deployment.folder / LEDGER).open("a") as ledger:
        ledger.write(f"{order} 0\n")


async def keep_ordering(deployment):
    for number in itertools.count():
        append(deployment, number)
        await asyncio.sleep(0.01)


async def next_server(page, old_pid):
    """Wait until the page receives entries from another server, and return the process ID of that one."""
    return await page.until(f"entries.at(-1).server !== {old_pid} && entries.at(-1).server")


async def test_a_page_keeps_its_feed_across_a_rolling_restart(tmp_path):
    with Deployment(tmp_path) as deployment:
        await deployment.start("nginx")
        append(deployment, "earlier")
        async with opened_page(tmp_path / "profile") as page, asyncio.TaskGroup() as tasks:
            await page.open(deployment.url("http"))
            await page.shows("Orders")
            await page.value(FOLLOW)
            await page.until("feed.readyState === EventSource.OPEN")
            ordering = tasks.create_task(keep_ordering(deployment))

            # Each time, replace the server that feeds the page.
            pid = await next_server(page, 0)
            (host,) = [host for host, server in deployment.servers.items() if server.pid == pid]
            deployment.servers[host].terminate()
            await until(lambda: deployment.servers[host].poll() is not None)
            assert deployment.servers[host].returncode == 0
            pid = await next_server(page, pid)
            await deployment.start_server(host)
            (other,) = [server for server in deployment.servers.values() if server.pid == pid]
            other.terminate()
            assert await next_server(page, pid) == deployment.servers[host].pid

            ordering.cancel()
            append(deployment, "closed")
            await page.until("feed.readyState === EventSource.CLOSED")
            orders = [order for order, _ in deployment.ledger()]
            assert await page.value("entries.map((entry) => entry.order)") == orders[1:-1]
            assert await page.value("failures") == ["NOT_FOUND"]
