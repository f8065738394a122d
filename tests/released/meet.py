"""Runs processes of the latest release with today's: `python -m tests.released.meet`, from a git checkout.

The release is taken from git into a temporary folder. For each pair of versions a server, a registry and a client play
the scenes that were recorded for the wire, over one address, over several, and found by the registry; then the command
line of each version asks a server of the other.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path

from tests.released.conversation import scenes_of
from tests.released.releases import LATEST

ROOT = Path(__file__).parents[2]
TODAY = "today"
Versions = Mapping[str, Path]
"""Where the code of each is."""


async def serve(registry: str) -> None:
    """Run a server in this subprocess until stdin closes."""
    import rpcfw

    scenes = scenes_of(LATEST)
    async with scenes.serve(scenes.Shop()) as server, rpcfw.register(server, registry):
        print(server.endpoint, flush=True)
        await asyncio.to_thread(sys.stdin.read)


async def keep_registry() -> None:
    """Run a registry in this subprocess until stdin closes."""
    from rpcfw import naming

    async with naming.serve("tcp://127.0.0.1:0") as server:
        print(server.endpoint.address.replace("tcp://", "rpcfw://"), flush=True)
        await asyncio.to_thread(sys.stdin.read)


async def call(address: str, registry: str) -> None:
    """Run all scenes in this subprocess, over each route to the server."""
    import rpcfw

    module = scenes_of(LATEST)
    scenes = module.SCENES | module.LIVE_SCENES
    for connect in (
        lambda **options: rpcfw.connect(address, **options),
        lambda **options: rpcfw.connect(address, cluster=rpcfw.ClusterOptions(), **options),
        lambda **options: rpcfw.connect(registry, **options),
    ):
        for name, play in scenes.items():
            async with connect(**module.CLIENT_OPTIONS.get(name, {})) as client:
                await play(client)
    print(f"{3 * len(scenes)} scenes", flush=True)


def environment(code: Path) -> dict[str, str]:
    """Return the environment for a process of that version, with the current `tests` package."""
    paths = os.pathsep.join([str(code), str(code / "codegen"), str(ROOT)])
    return {**os.environ, "PYTHONPATH": paths, "PYTHONDONTWRITEBYTECODE": "1"}


@contextlib.contextmanager
def running(code: Path, *role: str) -> Iterator[str]:
    """Run a server process and yield its first line of output."""
    command = [sys.executable, "-P", str(Path(__file__)), *role]
    process = subprocess.Popen(
        command,
        env=environment(code),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        text=True,
    )
    try:
        line = process.stdout.readline().strip()
        assert line, f"{role} did not start"
        yield line
    finally:
        process.communicate("")


def ask(code: Path, *command: str) -> str:
    """Run a process to completion and return its output."""
    ended = subprocess.run(
        [sys.executable, "-P", *command], env=environment(code), capture_output=True, text=True, check=False
    )
    assert ended.returncode == 0, ended.stdout + ended.stderr
    return ended.stdout.strip()


def meet(versions: Versions) -> None:
    """Test every pair of versions, except the current version against itself."""
    for server, registry, client in itertools.product(versions, repeat=3):
        if {server, registry, client} == {TODAY}:
            continue
        with (
            running(versions[registry], "registry") as url,
            running(versions[server], "serve", url) as address,
        ):
            told = ask(versions[client], str(Path(__file__)), "call", address, url)
            listed = ask(versions[client], "-m", "rpcfw", "services", "--registry", url, "--json")
            described = ask(versions[client], "-m", "rpcfw", "describe", "shop.Orders", "-e", address)
            assert '"SERVING"' in listed, listed
            assert "async def place" in described, described
        print(f"server {server}, registry {registry}, client {client}: {told}, listed, described")


def main() -> None:
    """Extract the latest release from git and test it against the current version."""
    commit = (LATEST / "commit").read_text().strip()
    with tempfile.TemporaryDirectory() as folder:
        packed = subprocess.check_output(["git", "archive", commit, "rpcfw", "codegen"], cwd=ROOT)
        subprocess.run(["tar", "-x", "-C", folder], input=packed, check=True)
        meet({TODAY: ROOT, LATEST.name: Path(folder)})


if __name__ == "__main__":
    match sys.argv[1:]:
        case []:
            main()
        case ["serve", registry]:
            asyncio.run(serve(registry))
        case ["registry"]:
            asyncio.run(keep_registry())
        case ["call", address, registry]:
            asyncio.run(call(address, registry))
