"""A process that a handler forks has neither the server's signal handling nor its sockets."""

from __future__ import annotations

import asyncio
import signal
from pathlib import Path

import pytest

import rpcfw
from rpcfw.generic import generic_stub
from tests.cli.conftest import TIMEOUT_S, Start

FORKING = """
import contextlib, multiprocessing, os, signal, socket, stat
import rpcfw

fork = multiprocessing.get_context("fork")

def ports():
    found = []
    for descriptor in range(3, 200):
        with contextlib.suppress(OSError):
            if stat.S_ISSOCK(os.fstat(descriptor).st_mode):
                with socket.socket(fileno=os.dup(descriptor)) as copy:
                    if copy.family == socket.AF_INET:
                        found.append(copy.getsockname()[1])
    return found

@rpcfw.service
class Forking:
    async def terminate(self) -> list[int | None]:
        return self.terminate_in_thread()

    def terminate_in_thread(self) -> list[int | None]:
        codes = []
        for _ in range(5):
            child = fork.Process(target=signal.pause)
            child.start()
            child.terminate()
            child.join(20)
            codes.append(child.exitcode)
            child.kill()
        return codes

    async def inherited(self, endpoint: str) -> list[int]:
        async with (
            rpcfw.serve(Forking(), listen="udp://127.0.0.1:0"),
            rpcfw.connect(endpoint) as client,
        ):
            await client.stub(Forking).ping()
            with socket.create_server(("127.0.0.1", 0)) as own, fork.Pool(1) as pool:
                found = pool.apply(ports)
                found.remove(own.getsockname()[1])  # the program's own sockets are left alone
                return found

    async def ping(self) -> None: ...
"""


@pytest.mark.slow
@pytest.mark.parametrize("options", [("--no-uvloop",), ("--uvloop", "--worker-timeout", "600")])
async def test_a_forked_child_inherits_no_signal_handling_and_no_sockets(
    start: Start, folder: Path, options: tuple[str, ...]
) -> None:
    (folder / "forking.py").write_text(FORKING)
    running = start(
        "run", "forking.py:Forking", "--listen", "tcp://127.0.0.1:0", "--probes", "127.0.0.1:0", *options
    )
    endpoint, _ = await asyncio.to_thread(running.serving)
    async with rpcfw.connect(endpoint, timeout_s=TIMEOUT_S) as client:
        stub = await generic_stub(client, "Forking")
        for method in "terminate", "terminate_in_thread":
            assert await stub.call(method) == [-signal.SIGTERM] * 5
        assert await stub.call("inherited", endpoint=endpoint) == []
        await stub.call("ping")
    running.signal(signal.SIGINT)
    assert await asyncio.to_thread(running.code) == 0
    assert "SIGTERM" not in running.text
    assert "Traceback" not in running.text
