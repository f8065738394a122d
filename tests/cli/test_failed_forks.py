"""A supervisor that cannot start a worker keeps the others running."""

import asyncio
import contextlib
import errno
import types

import pytest

from rpcfw._cli.serve.run import RunOptions
from rpcfw._cli.serve.supervisor import Supervisor
from rpcfw._cli.serve.worker_messages import WorkerStatus
from rpcfw._cli.serve.worker_process import WorkerProcess
from tests.support.virtual_time import virtual_time

pytestmark = pytest.mark.posix(reason="Windows has no --workers")


class FakeWorker:
    """Serves and sends heartbeats until it is killed or receives an order."""

    def __init__(self, number):
        self.number = number
        self.has_ended = asyncio.Event()
        self._lines = [WorkerStatus("", {"Shop": "1.0"}).to_line()]

    async def line(self):
        if self._lines:
            return self._lines.pop()
        await asyncio.sleep(1)
        return b""

    async def ended(self):
        await self.has_ended.wait()
        return -9

    def kill(self, *_):
        self.has_ended.set()

    order = kill

    def forget(self): ...


class Group:
    """A supervisor with two workers, on a system that can run out of processes."""

    def __init__(self, monkeypatch):
        self.workers, self.can_fork = [], True
        monkeypatch.setattr(WorkerProcess, "start", self._start)
        self.supervisor = Supervisor(RunOptions("shop.py", workers=2), contextlib.ExitStack())
        self.running = asyncio.create_task(self.supervisor.run(types.SimpleNamespace(take_over=lambda: None)))

    async def _start(self, number, options):
        if not self.can_fork:
            raise BlockingIOError(errno.EAGAIN, "no processes")
        self.workers.append(FakeWorker(number))
        return self.workers[-1]

    async def lose_first_worker(self):
        await asyncio.sleep(1)
        self.can_fork = False
        self.workers[0].kill()
        await asyncio.sleep(2)

    def alive(self):
        return [worker.number for worker in self.workers if not worker.has_ended.is_set()]


@pytest.mark.parametrize("recovers", [False, True])
@virtual_time
async def test_a_failed_fork_is_retried_with_backoff(recovers, monkeypatch, capsys):
    group = Group(monkeypatch)
    await group.lose_first_worker()
    assert group.alive() == [2]
    retries = [line for line in capsys.readouterr().err.splitlines() if "cannot start worker 1" in line]
    assert [line.rpartition("; retrying in ")[2] for line in retries] == [
        "0.1 s",
        "0.2 s",
        "0.4 s",
        "0.8 s",
        "1.6 s",
    ]
    group.can_fork = recovers
    await asyncio.sleep(2)
    assert group.alive() == ([2, 1] if recovers else [2])
    group.supervisor._stop(0)
    await group.running


@virtual_time
async def test_a_failed_fork_is_fatal_once_no_worker_serves(monkeypatch):
    group = Group(monkeypatch)
    await group.lose_first_worker()
    group.workers[1].kill()
    with pytest.raises(OSError, match="no processes"):
        await group.running


async def test_a_failed_start_raises_an_os_error_and_closes_its_sockets(monkeypatch):
    async def fail(*arguments, **options):
        raise BlockingIOError("no processes")

    monkeypatch.setattr(asyncio, "create_subprocess_exec", fail)
    with pytest.raises(OSError, match="no processes"):  # an unclosed socket would cause a ResourceWarning
        await WorkerProcess.start(1, RunOptions("shop.py"))
