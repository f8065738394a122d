"""`rpcfw run` with a registry and probes: registration and deregistration, with and without workers."""

from __future__ import annotations

import asyncio
import json
import re
import signal
import socket
import threading
import urllib.error
import urllib.request
from pathlib import Path
from typing import Any

import pytest

from rpcfw._cli.output import CommandError
from rpcfw._cli.serve.probe_thread import ProbeThread
from rpcfw._cli.serve.worker_group import WorkerGroup, WorkerStatus
from rpcfw._core.endpoint import without_password
from rpcfw.health import Status
from tests.cli.conftest import TIMEOUT_S, Rpcfw, Running, Start
from tests.resources import track

FREE_PORT = ("--listen", "tcp://127.0.0.1:0")


def entries(listed: Path) -> list[dict[str, Any]]:
    return [json.loads(path.read_bytes()) for path in sorted(listed.iterdir()) if path.suffix != ".new"]


def probe(running: Running) -> str:
    """The URL of its probes, without a path."""
    found = re.search(r"probes: (http://\S+)/livez", running.wait_for("probes: "))
    assert found
    return found[1]


def status_of(url: str) -> tuple[int, str]:
    try:
        with urllib.request.urlopen(url, timeout=TIMEOUT_S) as reply:
            return reply.status, reply.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read().decode()


@pytest.mark.slow
@pytest.mark.parametrize("workers", [(), ("--workers", "2")], ids=["one", "workers"])
def test_a_server_is_listed_when_it_serves_and_no_longer_when_it_begins_to_drain(
    folder: Path, listed: Path, start: Start, workers: tuple[str, ...]
) -> None:
    (folder / "served.py").write_text("import rpcfw, shop\nserver = rpcfw.serve(shop.Orders())")
    place = ("--register", f"folder://{listed}", "--weight", "40", "--label", "zone=a")
    running = start("run", "served.py:server", *place, *workers)
    endpoint, _ = running.serving()
    running.wait_for(f"registered at folder://{listed}")
    (entry,) = entries(listed)
    assert (entry["service"], entry["version"]) == ("shop.Orders", "2.1")
    assert entry["endpoint"] == f"{endpoint}?weight=40&zone=a"
    caller = start("call", "shop.Orders.forever", "--endpoint", endpoint)
    running.wait_for("waiting")
    running.signal(signal.SIGTERM)
    running.wait_for("left the folder")
    assert entries(listed) == []
    assert running.process.poll() is None  # it drains
    running.signal(signal.SIGINT)
    assert running.code() == 130
    assert caller.code() == 3


@pytest.mark.slow
@pytest.mark.parametrize("workers", [(), ("--workers", "2")], ids=["one", "workers"])
def test_a_signal_ends_it_while_a_registry_does_not_answer(
    listed: Path, start: Start, workers: tuple[str, ...]
) -> None:
    silent = listed / "silent"
    silent.mkdir()
    running = start("run", "shop.py", *FREE_PORT, *workers, "--register", f"folder://{silent}")
    running.wait_for("the folder is silent")
    running.signal(signal.SIGTERM)
    assert running.code() == 0
    assert "Traceback" not in running.text


@pytest.mark.slow
def test_workers_are_listed_once_for_all_as_long_as_they_serve(
    listed: Path, start: Start, rpcfw: Rpcfw
) -> None:
    running = start("run", "shop.py", *FREE_PORT, "--workers", "2", "-r", f"folder://{listed}")
    endpoint, _ = running.serving()
    running.wait_for("registered at")
    (entry,) = entries(listed)
    assert (entry["service"], entry["version"], entry["endpoint"]) == ("shop.Orders", "2.1", endpoint)
    assert rpcfw("call", "shop.Orders.crash", "-e", endpoint).code == 3
    running.wait_for("restarting in")
    running.serving()
    assert entries(listed) == [entry]
    running.signal(signal.SIGTERM)
    assert running.code() == 0
    assert running.text.index("SIGTERM: draining") < running.text.index("left the folder")
    assert running.text.count("left the folder") == 1
    assert entries(listed) == []


@pytest.mark.slow
@pytest.mark.parametrize("workers", [(), ("--workers", "2")], ids=["one", "workers"])
def test_the_first_signal_ends_the_wait_for_a_registry(
    listed: Path, start: Start, workers: tuple[str, ...]
) -> None:
    listed.rmdir()  # so that it cannot be registered
    running = start("run", "shop.py", *FREE_PORT, *workers, "--register", f"folder://{listed}")
    running.wait_for("the registry is unreachable; retrying")
    running.signal(signal.SIGTERM)
    assert running.code() == 0
    assert "Traceback" not in running.text


@pytest.mark.slow
def test_registration_succeeds_once_a_late_registry_starts(listed: Path, start: Start) -> None:
    listed.rmdir()
    running = start("run", "shop.py", *FREE_PORT, "--register", f"folder://{listed}")
    running.wait_for("the registry is unreachable; retrying")
    listed.mkdir()
    running.wait_for("is now registered")
    assert len(entries(listed)) == 1


@pytest.mark.slow
@pytest.mark.parametrize("workers", [(), ("--workers", "2")], ids=["one", "workers"])
def test_the_advertised_address_is_registered_instead_of_a_wildcard(
    listed: Path, start: Start, workers: tuple[str, ...]
) -> None:
    everywhere = ("--listen", "tcp://0.0.0.0:0", "--register", f"folder://{listed}", *workers)
    refused = start("run", "shop.py", *everywhere)
    assert refused.code() == 2
    assert "specify a reachable address with --advertise tcp://HOST:" in refused.text
    assert "serving" not in refused.text
    running = start("run", "shop.py", *everywhere, "--advertise", "tcp://shop.test:7000?zone=b")
    running.wait_for("registered at")
    assert [entry["endpoint"] for entry in entries(listed)] == ["tcp://shop.test:7000?zone=b"]


@pytest.mark.slow
@pytest.mark.parametrize("workers", [(), ("--workers", "2")], ids=["one", "workers"])
def test_a_registry_that_takes_no_registrations_ends_it_with_the_reason(
    start: Start, workers: tuple[str, ...]
) -> None:
    running = start("run", "shop.py", *FREE_PORT, *workers, "--register", "static://127.0.0.1:7000")
    assert running.code() == 1
    assert "--register static://127.0.0.1:7000: cannot register tcp://127.0.0.1:" in running.text
    assert "because the static registry is read-only" in running.text
    assert "serving" not in running.text
    assert "Traceback" not in running.text


@pytest.mark.parametrize(
    ("options", "said"),
    [
        (["--register", "nowhere://"], "'nowhere://' is not a registry"),
        (["--register", "tcp://127.0.0.1:7000"], "tcp:// is the address of a single server"),
        (
            ["--register", "static://127.0.0.1:1", "--label", "zone"],
            "invalid --label 'zone': expected key=value",
        ),
        (["--register", "static://127.0.0.1:1", "--advertise", "here"], "invalid endpoint 'here'"),
        (["--weight", "3"], "--weight requires a registry: add --register URL"),
        (["--advertise", "tcp://127.0.0.1:1"], "--advertise requires a registry"),
        (["--label", "zone=a"], "--label requires a registry"),
        (["--probes", "8080"], "--probes '8080' is not a host and a port"),
    ],
)
def test_options_that_cannot_be_used_exit_with_2_before_anything_starts(
    rpcfw: Rpcfw, options: list[str], said: str
) -> None:
    done = rpcfw("run", "nothing.py", *FREE_PORT, *options, "--workers", "2")
    assert (done.code, done.out) == (2, "")
    assert said in done.err


@pytest.mark.slow
def test_the_hint_of_a_server_at_all_addresses_is_one_that_works(start: Start, rpcfw: Rpcfw) -> None:
    running = start("run", "shop.py", "--listen", "tcp://0.0.0.0:0")
    hint = running.wait_for("call it: ")
    found = re.search(r"--endpoint (tcp://127\.0\.0\.1:\d+)$", hint)
    assert found, hint
    assert rpcfw("list", "-e", found[1]).code == 0


@pytest.mark.slow
def test_one_server_rejects_the_same_options(start: Start) -> None:
    running = start("run", "shop.py", *FREE_PORT, "--register", "nowhere://")
    assert running.code() == 2
    assert "'nowhere://' is not a registry" in running.text
    assert "serving" not in running.text


def test_a_password_in_the_url_of_a_registry_is_not_printed() -> None:
    assert without_password("redis://ada:secret@10.0.0.5/0") == "redis://ada:***@10.0.0.5/0"
    assert without_password("etcd://a:s@b:c@h:1/p?x=1") == "etcd://a:***@h:1/p?x=1"
    assert without_password("redis://h?sentinel_password=s&x=1") == "redis://h?sentinel_password=***&x=1"
    assert without_password("static://h:1?label=a@b") == "static://h:1?label=a@b"
    assert without_password("zeroconf://") == "zeroconf://"


@pytest.mark.slow
def test_probes_report_a_running_server(listed: Path, start: Start) -> None:
    running = start(
        "run", "shop.py", *FREE_PORT, "--probes", "127.0.0.1:0", "--register", f"folder://{listed}"
    )
    url = probe(running)
    running.wait_for("registered at")
    assert status_of(f"{url}/livez") == (200, "ok\n")
    status, text = status_of(f"{url}/readyz?verbose")
    assert status == 200
    assert "[+]service shop.Orders ok\n[+]registered ok\n" in text
    running.signal(signal.SIGTERM)
    assert running.code() == 0


@pytest.mark.slow
def test_a_taken_port_of_probes_is_reported(start: Start) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        running = start("run", "shop.py", *FREE_PORT, "--probes", f"127.0.0.1:{port}")
        assert running.code() == 1
    said = f"--probes 127.0.0.1:{port}: probes cannot listen on 127.0.0.1:{port}: address already in use"
    assert said in running.text


@pytest.mark.parametrize("listen", ["127.0.0.1:{taken}", "8080"])
def test_probes_that_cannot_listen_leave_no_thread(listen, monkeypatch):
    """Such a thread could start another while the interpreter exits."""
    started = track(threading.enumerate)
    run, join, joining = asyncio.run, threading.Thread.join, threading.Event()

    def slow_run(main):
        run(main)
        joining.wait(TIMEOUT_S)

    def noticed_join(thread, timeout=None):
        if thread.name == "rpcfw-probes":
            joining.set()
        join(thread, timeout)

    monkeypatch.setattr(asyncio, "run", slow_run)
    monkeypatch.setattr(threading.Thread, "join", noticed_join)
    with socket.create_server(("127.0.0.1", 0)) as taken, pytest.raises(CommandError, match="--probes"):
        ProbeThread(listen.format(taken=taken.getsockname()[1])).__enter__()
    assert "rpcfw-probes" not in [thread.name for thread in started()]


SICK = """
import rpcfw

@rpcfw.service
class Patient:
    async def fall_ill(self) -> None:
        server.health.set("Patient", rpcfw.health.Status.NOT_SERVING)

@rpcfw.service
class Other:
    async def nothing(self) -> None: ...

def create():
    return [Patient(), Other()]

_init = rpcfw.Server.__init__
def init(self, *args, **kwargs):
    global server
    server = self
    _init(self, *args, **kwargs)
rpcfw.Server.__init__ = init
"""


@pytest.mark.slow
def test_an_unhealthy_service_in_a_worker_is_reported(folder: Path, start: Start, rpcfw: Rpcfw) -> None:
    (folder / "sick.py").write_text(SICK)
    running = start("run", "sick.py:create", *FREE_PORT, "--workers", "2", "--probes", "127.0.0.1:0")
    url = probe(running)
    endpoint, _ = running.serving()
    running.wait_for("2 workers serve")
    assert status_of(f"{url}/readyz")[0] == 200
    while status_of(f"{url}/readyz")[0] == 200:  # connections are spread by the system: until both have heard
        assert rpcfw("call", "Patient.fall_ill", "-e", endpoint).code == 0
    text = status_of(f"{url}/readyz")[1]
    assert "[-]service Patient failed: NOT_SERVING" in text
    assert "[+]service Other ok" in text


def test_a_worker_group_is_healthy_while_one_worker_is() -> None:
    group = WorkerGroup(["tcp://127.0.0.1:7000"])
    assert not group.endpoints
    well = WorkerStatus("", {"Greeter": "1.0", "Stock": "2.0"})
    sick = WorkerStatus("", well.services, ["Greeter"], disabled=["Greeter"])
    assert WorkerStatus.from_line(sick.to_line()) == sick
    group.update(1, well)
    group.update(2, sick)
    assert [str(endpoint) for endpoint in group.endpoints] == ["tcp://127.0.0.1:7000"]
    assert [(spec.name, spec.version) for spec in group.specs] == [("Greeter", "1.0"), ("Stock", "2.0")]
    assert group.health.status() is Status.SERVING
    group.remove(1)
    assert group.health.unhealthy() == ["Greeter"]
    group.remove(2)
    assert group.health.unhealthy() == ["Greeter", "Stock"]
    group.update(3, well)
    assert group.health.status() is Status.SERVING


async def test_a_worker_group_runs_all_pre_drain_hooks_despite_errors(
    caplog: pytest.LogCaptureFixture,
) -> None:
    group, done = WorkerGroup([]), []

    async def fail() -> None:
        raise OSError("no registry")

    async def leave() -> None:
        done.append("left")

    group.before_drain(fail)
    group.before_drain(leave)
    await group.leave_registries(1.0)
    assert done == ["left"]
    assert "no registry" in caplog.text
