"""The last part of the demo: serve the search service over HTTP and call it with curl."""

import asyncio
import os
import shlex
import shutil
from asyncio.subprocess import PIPE
from pathlib import Path

from rich.console import Console

import rpcfw
from examples.search.course import PartFailed
from examples.search.server import SearchServer, shared_index
from rpcfw.http import Http

DEFAULT_URL = "http://127.0.0.1:7000"
"""The address of ``rpcfw run --http``."""


def curl_command(url: str) -> list[str]:
    """Return a curl command that searches for a word."""
    body, header = '{"query":"import"}', "Content-Type: application/json"
    return ["curl", "-d", body, "-H", header, f"{url}/search.Search/count"]


async def show_http(index_file: Path, console: Console, rpcfw_command: str, *, stay: bool) -> None:
    """Call an HTTP server with curl. Then keep it running if `stay` is set, or else print how to start one."""

    def show(*lines: str) -> None:
        console.print(*lines, sep="\n", markup=False, soft_wrap=True)

    http = Http()
    service = SearchServer(await shared_index(index_file, None), "http")
    async with rpcfw.serve(service, protocols=[http]) as server:
        url = http.endpoints[0]
        command = curl_command(url)
        show("\nThe same service over HTTP:", f"  $ {shlex.join(command)}", f"  {await output_of(command)}")
        if stay:
            show(f"  API docs: {url}/docs", "The server is running. Press Ctrl-C to stop it.")
            await server.wait_closed()
    show(
        "\nThat server and the console have stopped. To keep them, use `make demo ARGS=--stay`, or run your own:",
        f"  {rpcfw_command} run examples.search.server:make --http",
        f"  {shlex.join(curl_command(DEFAULT_URL))}",
        f"  API docs: {DEFAULT_URL}/docs",
    )


async def output_of(command: list[str]) -> str:
    """Run curl and return its output. Raises PartFailed if the request fails."""
    if not shutil.which("curl"):
        return "(not run, because curl is not installed)"
    process = await asyncio.create_subprocess_exec(
        *command, "--fail", stdout=PIPE, stderr=PIPE, env={**os.environ, "no_proxy": "*"}
    )
    output, errors = await process.communicate()
    if process.returncode:
        raise PartFailed(f"curl exited with status {process.returncode}: {errors.decode()}")
    return output.decode()
