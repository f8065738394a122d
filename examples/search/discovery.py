"""Select the demo's registry: multicast DNS if a test registration succeeds, otherwise the built-in registry."""

import asyncio
import contextlib
import dataclasses
import os
import re
from collections.abc import AsyncIterator

import rpcfw
from examples.processes import ServerFailed
from examples.search.cluster import command

OWN = "rpcfw://"
"""The URL that makes the demo start the built-in registry."""
PROBE_S = 3.0
_START_S = 20.0
_URL = re.compile(rb".*(?:rpcfw|tcp)://(\S+:\d+)").match


@dataclasses.dataclass(frozen=True, slots=True)
class FoundRegistry:
    """The URL of the selected registry and the reason for selecting it."""

    url: str
    why: str


@contextlib.asynccontextmanager
async def meeting_place(wanted: str | None = None) -> AsyncIterator[FoundRegistry]:
    """Yield the requested registry, or select one that works on this machine.

    Args:
        wanted: a registry URL, `OWN` to start the built-in registry, or None to try multicast DNS on loopback first.

    Raises:
        ServerFailed: the built-in registry did not start.
    """
    if wanted is not None and wanted != OWN:
        yield FoundRegistry(wanted, "selected with --registry")
        return
    why = "selected with --registry"
    if wanted is None:
        url = f"zeroconf://127.0.0.1?group=demo-{os.getpid()}"
        problem = await problem_of(url)
        if not problem:
            yield FoundRegistry(
                url, "multicast DNS works on the loopback interface, so no registry server is needed"
            )
            return
        why = f"multicast DNS does not work on the loopback interface ({problem})"
    async with own_registry() as url:
        yield FoundRegistry(url, f"{why}; started the built-in registry")


async def problem_of(url: str) -> str:
    """Test a registry by registering a service and discovering it. Return the error text, or "" on success."""
    try:
        publisher, watcher = rpcfw.open_registry(url), rpcfw.open_registry(url)
    except ImportError as error:
        return str(error)
    offer = rpcfw.Registration("search.Probe", rpcfw.Endpoint.parse("tcp://127.0.0.1:9"))
    try:
        async with (
            asyncio.timeout(PROBE_S),
            publisher.register(offer),
            contextlib.aclosing(watcher.watch(offer.service)) as snapshots,
        ):
            async for snapshot in snapshots:
                if snapshot:
                    return ""
        return "the watch ended unexpectedly"
    except (TimeoutError, rpcfw.RpcError) as error:
        reason = error.message if isinstance(error, rpcfw.RpcError) else f"no response within {PROBE_S:g} s"
        return publisher.problem or watcher.problem or reason
    finally:
        await publisher.close()
        await watcher.close()


@contextlib.asynccontextmanager
async def own_registry() -> AsyncIterator[str]:
    """Run ``rpcfw registry`` on loopback and yield its URL. Raises ServerFailed if it does not start."""
    async with command("registry", "--listen", "tcp://127.0.0.1:0") as process:
        assert process.stdout is not None
        try:
            async with asyncio.timeout(_START_S):
                url = await _url_in(process.stdout)
        except TimeoutError:
            url = ""
        if not url:
            raise ServerFailed(
                "the registry did not start; to see why, run: rpcfw registry --listen tcp://127.0.0.1:0"
            )
        yield url


async def _url_in(lines: asyncio.StreamReader) -> str:
    async for line in lines:
        if url := _URL(line):
            return f"rpcfw://{url[1].decode()}"
    return ""
