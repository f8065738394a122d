"""Files and sockets that a process may have open: as many as there are, and an orderly end of them."""

from __future__ import annotations

import contextlib
import resource
import socket
from pathlib import Path

import pytest

import rpcfw.blocking
from rpcfw import Endpoint, RpcError
from tests.cli.conftest import Start

FREE_PORT = ("--listen", "tcp://127.0.0.1:0")
LIMITED = """
import resource
import rpcfw

resource.setrlimit(resource.RLIMIT_NOFILE, (40, 40))

@rpcfw.service
class Greeter:
    async def hello(self) -> str:
        return "hello"
"""


@rpcfw.service
class Greeter:
    async def hello(self) -> str: ...


@pytest.mark.slow
@pytest.mark.slow_cases
@pytest.mark.parametrize("loop", ["--uvloop", "--no-uvloop"])
def test_a_server_without_descriptors_rejects_clients_with_a_reason_until_others_have_gone(
    folder: Path, start: Start, loop: str
) -> None:
    (folder / "limited.py").write_text(LIMITED)
    running = start("run", "limited.py:Greeter", *FREE_PORT, loop)
    url, _ = running.serving()
    endpoint = Endpoint.parse(url)

    def hello() -> str:
        with rpcfw.blocking.connect(url, middleware=[]) as client:
            return client.stub(Greeter).hello()

    with contextlib.ExitStack() as open_links:
        for _ in range(60):
            open_links.enter_context(socket.create_connection((endpoint.host, endpoint.port)))
        for _ in range(5):  # the server closes at once, so a TCP reset can overtake the reason
            with pytest.raises(RpcError, match="UNAVAILABLE") as refused:
                hello()
            if "was lost" not in refused.value.message:
                break
        refused.match(r"running out of file descriptors \(limit: 40\)")
    greeting = ""
    while not greeting:  # as soon as the server has noticed that they are gone
        with contextlib.suppress(RpcError):
            greeting = hello()
    assert greeting == "hello"
    running.process.terminate()
    assert running.code() == 0
    assert running.text.count("rejecting new connections") == 1
    assert len(running.lines) < 10


@pytest.mark.slow
def test_a_process_that_serves_may_open_as_many_files_as_the_system_allows(
    folder: Path, start: Start
) -> None:
    (folder / "limits.py").write_text(
        "import resource\nprint('limits', *resource.getrlimit(resource.RLIMIT_NOFILE), flush=True)\n"
    )
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard // 2, hard))
    try:
        running = start("run", "limits.py", *FREE_PORT)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    assert running.wait_for("limits") == f"limits {hard} {hard}"
