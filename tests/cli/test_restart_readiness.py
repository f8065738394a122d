"""A new worker takes no calls from running workers until it is ready, and the registry follows the new release."""

import asyncio
import os
import signal

import pytest

import rpcfw
from rpcfw._cli.serve.readiness import until_ready
from rpcfw._cli.serve.worker_group import WorkerGroup
from rpcfw._cli.serve.worker_messages import WorkerStatus
from rpcfw.health import Health, Status
from rpcfw.registry import open_registry
from tests.cli.conftest import TIMEOUT_S
from tests.cli.test_rolling_restart import over_http
from tests.cli.test_workers import FREE_PORT, serving

APP = """
import os, rpcfw

@rpcfw.service("App", version={version!r})
class App:
    async def version(self) -> str:
        return {version!r}

async def database():
    return os.path.exists({version!r})

server = rpcfw.serve(App(), readiness=[database])
"""


def deploy(folder, version, *, is_ready):
    (folder / "app.py").write_text(APP.format(version=version))
    if is_ready:
        (folder / version).touch()


async def versions_at(endpoint):
    return {await over_http(rpcfw.Endpoint.parse(endpoint).port) for _ in range(30)}


async def until_listed(url, version):
    registry = open_registry(url)
    async with asyncio.timeout(TIMEOUT_S):
        watch = registry.watch("App")
        while [entry.version for entry in await anext(watch)] != [version]:
            pass
    await watch.aclose()


@pytest.mark.slow
def test_old_workers_take_all_calls_until_a_release_is_ready(folder, listed, start):
    def check(version):
        assert asyncio.run(versions_at(endpoint)) == {version}
        asyncio.run(until_listed(registry, version))

    registry = f"folder://{listed}"
    deploy(folder, "1.0", is_ready=True)
    options = ("--workers", "2", "--http", "--register", registry)
    running = start("run", "app.py", *FREE_PORT, *options, PYTHONDONTWRITEBYTECODE="1")
    endpoint, pids = serving(running, 2)

    deploy(folder, "2.0", is_ready=False)
    running.signal(signal.SIGHUP)
    assert "the readiness check database fails" in running.wait_for("(pid ")
    check("1.0")

    os.kill(max(pids), signal.SIGKILL)  # its successor loads the same release
    running.wait_for("is not ready")
    check("1.0")

    deploy(folder, "3.0", is_ready=False)
    running.signal(signal.SIGHUP)
    running.wait_for("is not ready")
    (folder / "3.0").touch()
    running.wait_for("restart complete")
    check("3.0")

    deploy(folder, "4.0", is_ready=False)
    running.signal(signal.SIGHUP)
    running.wait_for("is not ready")
    running.signal(signal.SIGTERM)
    assert running.code() == 0
    assert "draining 3 workers" in running.text
    assert "Traceback" not in running.text
    assert not [*listed.iterdir()]


@pytest.mark.slow
def test_a_worker_does_not_wait_unless_it_replaces_one_or_another_is_ready(folder, start):
    deploy(folder, "1.0", is_ready=False)
    running = start("run", "app.py", *FREE_PORT, "--worker-timeout", "60")
    _, pid = running.serving()
    running.wait_for("1 worker serves")
    os.kill(pid, signal.SIGKILL)
    running.serving()
    running.signal(signal.SIGHUP)
    assert "is not ready" in running.wait_for("(pid ")


async def test_a_worker_waits_for_every_service_that_the_others_have_not_disabled(virtual_clock, capsys):
    health = Health(["Stock", "Disabled"])
    health.set("", Status.NOT_SERVING)
    waiting = asyncio.create_task(until_ready(health, ["Disabled", "Removed"], worker=1))
    for _ in range(90):
        health.set("Stock", Status.NOT_SERVING)
        await asyncio.sleep(1)
    assert not waiting.done()
    assert capsys.readouterr().err.count("Stock is NOT_SERVING") == 2
    health.set("Stock", Status.SERVING)
    await asyncio.wait_for(waiting, 1)


def test_the_services_of_a_group_change_once_all_workers_agree():
    group = WorkerGroup(["tcp://127.0.0.1:7000"])
    changes = []
    group.on_new_services = lambda: changes.append({spec.name: spec.version for spec in group.specs})
    new = {"Stock": "2.0", "Added": "1.0"}
    group.update("old", WorkerStatus("", {"Stock": "1.0", "Removed": "1.0"}))
    group.update("new", WorkerStatus("", new))
    assert changes == []
    group.remove("old")
    assert (group.health.services(), group.health.status()) == ([*new], Status.SERVING)
    group.remove("new")
    assert changes == [new]


def test_a_failing_check_does_not_count_as_disabling_a_service():
    group = WorkerGroup(["tcp://127.0.0.1:7000"])
    services = {"Stock": "1.0", "Off": "1.0"}
    group.update("old", WorkerStatus("", services, unhealthy=["Stock", "Off"], disabled=["Off"]))
    group.update("leader", WorkerStatus("", services))
    assert group.disabled_services() == ["Off"]


@pytest.mark.long
@pytest.mark.slow
def test_a_worker_that_hangs_before_it_is_ready_is_killed(folder, start):
    deploy(folder, "1.0", is_ready=False)
    running = start("run", "app.py", *FREE_PORT, "--worker-timeout", "5")
    running.wait_for("1 worker serves")
    running.signal(signal.SIGHUP)
    pid = int(running.wait_for("is not ready").partition("(pid ")[2].partition(")")[0])
    os.kill(pid, signal.SIGSTOP)
    running.wait_for(f"(pid {pid}) has not responded")
    running.wait_for("restart failed")
