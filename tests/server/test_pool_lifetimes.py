"""Work in threads and processes ends before the lifespan, and does not start after its call has ended."""

import asyncio
import contextlib
import signal
import subprocess
import sys
import time
from pathlib import Path

import httpx
import pytest

import rpcfw
import rpcfw.http
from rpcfw.testing.memory import in_memory
from tests.server.pooled import (
    CountedWeights,
    Dice,
    EagerWeights,
    Handles,
    Lottery,
    PreparedLottery,
    SlowToCopy,
    Weights,
    Work,
)

ONE = rpcfw.Limits(processes=1, block_threshold_s=None)
KINDS = [
    *("thread", "thread_items", "helper", "gathered", "background", "batch"),
    pytest.param("process", marks=pytest.mark.slow),
    pytest.param("process_items", marks=pytest.mark.long),
]


@pytest.fixture
def folder(tmp_path):
    yield tmp_path
    (tmp_path / "gate").touch()


async def until(condition):
    async with asyncio.timeout(60):
        while not condition():
            await asyncio.sleep(0.002)


async def abandon(call):
    call.cancel()
    await asyncio.gather(call, return_exceptions=True)


@contextlib.asynccontextmanager
async def outliving(folder):
    yield
    assert (folder / "ended").exists()


@pytest.mark.slow_cases
@pytest.mark.parametrize("ending", ["drain", "close"])
@pytest.mark.parametrize("kind", [*KINDS, "hook"])
async def test_the_lifespan_outlives_abandoned_work(kind, ending, folder, monkeypatch):
    monkeypatch.setattr("rpcfw._server.drain.ENDING_S", 60 if ending == "close" else 0.01)
    monkeypatch.setattr("rpcfw._server.executors._LAST_WAIT_S", 60)

    async def use(client):
        result = getattr(client.stub(Handles if kind == "hook" else Work), kind)(str(folder))
        await (anext(result) if kind.endswith("items") else result)
        await client.close()

    async with rpcfw.serve(Work(), Handles(), lifespan=outliving(folder), limits=ONE, grace_s=60) as server:
        async with rpcfw.connect(server.endpoint, timeout_s=60) as client:
            call = asyncio.create_task(use(client))
            await until((folder / "started").exists)
            await abandon(call)
        await asyncio.sleep(0.01)  # lets the server notice the cancellation first
        asyncio.get_running_loop().call_later(0.05, (folder / "gate").touch)
        await getattr(server, ending)()


@pytest.mark.parametrize("kind", KINDS)
async def test_the_asgi_lifespan_outlives_abandoned_work(kind, folder):
    app = rpcfw.http.asgi(Work(), lifespan=outliving(folder), limits=ONE, grace_s=60)
    async with app.lifespan(), httpx.AsyncClient(transport=httpx.ASGITransport(app)) as client:
        call = asyncio.create_task(client.post(f"http://localhost/Work/{kind}", json={"folder": str(folder)}))
        await until((folder / "started").exists)
        call.cancel()
        asyncio.get_running_loop().call_later(0.05, (folder / "gate").touch)
    await abandon(call)


@pytest.mark.parametrize("kind", ["thread", "background"])
async def test_a_thread_that_outlasts_the_shutdown_is_reported(kind, folder, monkeypatch, caplog):
    monkeypatch.setattr("rpcfw._server.drain.ENDING_S", 0.01)
    before = asyncio.all_tasks()
    async with rpcfw.serve(Work()) as server, rpcfw.connect(server.endpoint, middleware=[]) as client:
        call = asyncio.ensure_future(getattr(client.stub(Work), kind)(str(folder)))
        await until((folder / "started").exists)
        await server.close()
        await abandon(call)
    (folder / "gate").touch()
    await until(lambda: asyncio.all_tasks() <= before)
    assert "still running" in caplog.text


@pytest.mark.both_loops
@pytest.mark.slow
@pytest.mark.parametrize("behind", ["call", "copy"])
async def test_pool_calls_that_ended_while_waiting_never_start(behind, folder):
    service = Work() if behind == "call" else SlowToCopy(str(folder))
    async with (
        rpcfw.serve(service, limits=ONE) as server,
        rpcfw.connect(server.endpoint, timeout_s=60) as client,
    ):
        stub, unused = client.stub(Work), str(folder / "unused")
        first = asyncio.ensure_future(stub.process(str(folder)) if behind == "call" else stub.touch(unused))
        await until((folder / "started").exists)
        with pytest.raises(rpcfw.RpcError, match="DEADLINE_EXCEEDED"):
            await rpcfw.with_options(stub, timeout_s=0.02).touch(unused)
        waiting = [asyncio.ensure_future(stub.touch(unused)) for _ in range(5)]
        await until(lambda: server.running >= 6)
        await asyncio.gather(*map(abandon, [first, *waiting]))
        # The two calls that the pool has received count until its process has finished or skipped them.
        await until(lambda: server.running == 2 and not any(server._executors._deadlines))
        (folder / "gate").touch()
        await until(lambda: not server.running)
        await asyncio.gather(*(stub.touch(str(folder / "used")) for _ in range(10)))
    assert not (folder / "unused").exists()


@pytest.mark.both_loops
@pytest.mark.long
async def test_an_expired_pool_call_does_not_start_while_the_loop_is_blocked(folder):
    def block():
        time.sleep(0.3)  # noqa: TID251  # blocks on purpose
        (folder / "gate").touch()
        time.sleep(0.2)  # noqa: TID251  # blocks on purpose

    async with in_memory(Work(), limits=ONE, timeout_s=60) as client:
        stub = client.stub(Work)
        first = asyncio.ensure_future(stub.process(str(folder)))
        await until((folder / "started").exists)
        asyncio.get_running_loop().call_later(0.05, block)
        with pytest.raises(rpcfw.RpcError, match="DEADLINE_EXCEEDED"):
            await rpcfw.with_options(stub, timeout_s=0.2).touch(str(folder / "unused"))
        await first
    assert not (folder / "unused").exists()


SCRIPT = """
import asyncio, os, sys
import rpcfw
from tests.server.pooled import Work

async def main(folder, kind, ending):
    server = await rpcfw.serve(Work(), grace_s=0.05).start()
    async with rpcfw.connect(server.endpoint, timeout_s=60) as client:
        result = getattr(client.stub(Work), kind)(folder)
        call = asyncio.ensure_future(anext(result) if kind.endswith("items") else result)
        while not os.path.exists(folder + "/started"):
            await asyncio.sleep(0.01)
        call.cancel()
    if ending == "drain":
        await server.drain()

asyncio.run(main(*sys.argv[1:]))
"""


@pytest.mark.slow
@pytest.mark.long_cases
@pytest.mark.parametrize("ending", ["drain", "none"])
@pytest.mark.parametrize("kind", ["process", "process_items", "leave_thread", "tool"])
def test_a_stuck_pool_process_does_not_keep_a_script_from_exiting(kind, ending, folder):
    command = [sys.executable, "-c", SCRIPT, folder, kind, ending]
    done = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, timeout=40, check=True)
    assert b"Traceback" not in done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("kind", [Weights, EagerWeights])
async def test_a_pool_process_has_the_weights_that_the_lifespan_loaded(kind, caplog):
    @contextlib.asynccontextmanager
    async def load():
        service.weights[0] = 7
        yield

    async with (
        rpcfw.serve(service := kind(), lifespan=load, limits=ONE) as server,
        rpcfw.connect(server.endpoint, timeout_s=60) as client,
    ):
        assert await asyncio.gather(*(client.stub(Weights).first() for _ in range(3))) == [7] * 3
        service.weights = bytearray(1)
        assert await client.stub(Weights).first() == 7
        assert "Weights.weights" not in caplog.text


@pytest.mark.slow
async def test_a_pool_process_has_the_weights_that_were_loaded_before_serving():
    (service := Weights()).weights[0] = 7
    async with in_memory(service, limits=ONE, timeout_s=60) as client:
        assert await client.stub(Weights).first() == 7


@pytest.mark.slow
async def test_a_pool_process_does_not_run_the_constructor():
    async with in_memory(CountedWeights(), limits=ONE, timeout_s=60) as client:
        assert await client.stub(Weights).first() == 0


@pytest.mark.slow
async def test_only_a_generator_in_the_state_of_a_service_is_rejected(caplog):
    async with in_memory(Lottery(), limits=ONE, timeout_s=60) as client:
        stub = client.stub(Lottery)
        with pytest.raises(rpcfw.RpcError):
            await stub.draw()
        assert "the Random in Lottery.samplers is not copied" in caplog.text
        expected = Dice(7)
        assert await stub.draw_with(7) == expected.random()
        assert (await stub.advance(Dice(7))).random() == expected.random()


@pytest.mark.slow
async def test_a_start_hook_can_replace_a_generator():
    async with in_memory(PreparedLottery(), limits=ONE, timeout_s=60) as client:
        assert 0 <= await client.stub(Lottery).draw() < 1


BROKEN_PIPES = """
import asyncio, multiprocessing, os, signal, sys, threading, time
from multiprocessing.connection import Connection
import rpcfw
from tests.server.pooled import Work

def pipe_with_fork(create=multiprocessing.Pipe):
    ends = create()
    multiprocessing.get_context("fork").Process(target=time.sleep, args=[60], daemon=True).start()
    return ends

async def main(folder, kind):
    if kind == "forked server":  # its child holds both ends of the pipe
        multiprocessing.Pipe = pipe_with_fork
    limits = rpcfw.Limits(processes=1)
    async with rpcfw.serve(Work(), limits=limits) as server, rpcfw.connect(server.endpoint, timeout_s=60) as client:
        stub = client.stub(Work)
        if kind == "partial result":
            [error] = await asyncio.gather(stub.die_while_replying(), return_exceptions=True)
            assert error.code is rpcfw.Code.UNAVAILABLE
        await stub.touch(folder + "/used")
        if kind == "forked child":
            calls = asyncio.gather(*(stub.fork(folder, bytes(1 << 20)) for _ in range(2)), return_exceptions=True)
            while server.running < 2 or not os.path.exists(folder + "/started"):
                await asyncio.sleep(0.01)
            await server.close()
            await calls
        if kind == "forked server":
            [worker] = [each for each in multiprocessing.active_children() if not each.daemon]
            os.kill(worker.pid, signal.SIGSTOP)
            send, is_writing = Connection.send, threading.Event()
            Connection.send = lambda pipe, message: (is_writing.set(), send(pipe, message))
            calls = asyncio.gather(stub.fork(folder, bytes(1 << 20)), return_exceptions=True)
            while not is_writing.is_set():
                await asyncio.sleep(0.01)
            worker.kill()
            [error] = await calls
            assert error.code is rpcfw.Code.UNAVAILABLE
            await stub.touch(folder + "/used")

asyncio.run(main(*sys.argv[1:]))
"""
STOPPED = """
import multiprocessing, os, signal, threading
from rpcfw._server.processes import worker
from rpcfw._server.processes.pool import ProcessPool

worker.KILL_S = 0.5
pool = ProcessPool(2)
for each in [pool.submit(worker.wait_for_pool) for _ in range(2)]:
    each.result()
workers = multiprocessing.active_children()
threading.Thread(target=workers[0].join, daemon=True).start()  # only the pool's own wait has a limit
workers[0].join(1.5)
assert workers[0].is_alive()
for each in workers:
    os.kill(each.pid, signal.SIGSTOP)
pool.close()
pool.join()
assert not workers[1].is_alive()
"""
IN_A_CHILD = """
import asyncio, contextlib, gc, multiprocessing, os, sys, time
import httpx, rpcfw, rpcfw.http
from rpcfw._server.processes.worker import Worker
from tests.server.pooled import Work

ask_to_exit = Worker.end
Worker.end = lambda self: (time.sleep(0.3), ask_to_exit(self))  # as on a busy machine

@contextlib.asynccontextmanager
async def failing():
    yield
    raise KeyError

async def under_asgi(folder, lifespan):
    app = rpcfw.http.asgi(Work(), limits=rpcfw.Limits(processes=1), grace_s=0.1, lifespan=lifespan)
    with contextlib.suppress(KeyError):
        async with app.lifespan(), httpx.AsyncClient(transport=httpx.ASGITransport(app)) as web:
            await web.post("http://localhost/Work/touch_at_exit", json={"path": folder + "/hook"})
    os._exit(0)  # like uvicorn, which raises SIGTERM again after the lifespan

async def main(folder, ending):
    if ending.startswith("ASGI"):
        await under_asgi(folder, None if ending == "ASGI" else failing)
    server = await rpcfw.serve(Work(), limits=rpcfw.Limits(processes=1)).start()
    async with rpcfw.connect(server.endpoint, timeout_s=60) as client:
        await client.stub(Work).touch_at_exit(folder + "/hook")
        if ending == "busy":
            call = asyncio.ensure_future(client.stub(Work).process(folder))
            while not os.path.exists(folder + "/started"):
                await asyncio.sleep(0.01)
            call.cancel()
    if ending == "closed":
        await server.close()

def run(folder, ending):
    asyncio.run(main(folder, ending))
    if ending == "collected":
        gc.collect()

child = multiprocessing.get_context("fork").Process(target=run, args=sys.argv[1:])
child.start()
child.join(30)
code = child.exitcode
child.kill()
assert code == 0, code
"""


@pytest.mark.slow
@pytest.mark.posix("fork")
@pytest.mark.parametrize(
    "ending", ["idle", "busy", "closed", "collected", "ASGI", "ASGI with a failing lifespan"]
)
def test_a_child_process_exits_after_the_exit_hooks_of_its_idle_pool(ending, folder):
    command = [sys.executable, "-c", IN_A_CHILD, folder, ending]
    subprocess.run(command, cwd=Path(__file__).parents[2], timeout=60, check=True)
    assert (folder / "hook").exists() == (ending != "busy")


IN_A_DAEMON = """
import asyncio, os, sys, threading, time
import rpcfw
from tests.server.pooled import Work

async def main(folder):
    limits = rpcfw.Limits(processes=1)
    async with rpcfw.serve(Work(), limits=limits) as idle, rpcfw.serve(Work(), limits=limits) as busy:
        async with rpcfw.connect(idle.endpoint, timeout_s=60) as client:
            await client.stub(Work).touch_at_exit(folder + "/hook")
        async with rpcfw.connect(busy.endpoint, timeout_s=60) as client:
            if sys.argv[2] == "first calls":
                open(folder + "/started", "w").close()
                while not threading._SHUTTING_DOWN:
                    await asyncio.sleep(0.01)
                await asyncio.sleep(0.05)
            await asyncio.gather(*(client.stub(Work).process(folder) for _ in range(3)), return_exceptions=True)
        await asyncio.Event().wait()

threading.Thread(target=lambda: asyncio.run(main(sys.argv[1])), daemon=True).start()
while not os.path.exists(sys.argv[1] + "/started"):
    time.sleep(0.01)
"""


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["waiting calls", "first calls"])
def test_no_pool_starts_while_a_script_exits(kind, folder):
    command = [sys.executable, "-c", IN_A_DAEMON, folder, kind]
    done = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, timeout=40, check=True)
    assert (folder / "hook").exists()
    assert b"after shutdown" not in done.stderr


BEFORE_PYTHONS_HOOK = """
import threading
threading._register_atexit(lambda: print(threading.active_count()))  # runs after rpcfw's hook
from rpcfw._server.processes.pool import ProcessPool

pool = ProcessPool(1)
pool.submit(int).result()
"""


@pytest.mark.slow
def test_a_pool_has_ended_before_the_exit_hook_of_python():
    command = [sys.executable, "-c", BEFORE_PYTHONS_HOOK]
    assert subprocess.check_output(command, cwd=Path(__file__).parents[2], timeout=60).split() == [b"1"]


@pytest.mark.slow
def test_a_closed_pool_kills_processes_that_cannot_read_the_request_to_exit():
    subprocess.run([sys.executable, "-c", STOPPED], cwd=Path(__file__).parents[2], timeout=40, check=True)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["partial result", "forked child", "forked server"])
def test_the_pipes_of_a_killed_process_do_not_block_the_pool(kind, folder):
    command = [sys.executable, "-c", BROKEN_PIPES, folder, kind]
    subprocess.run(command, cwd=Path(__file__).parents[2], timeout=40, check=True)


@pytest.mark.slow
async def test_a_pool_process_can_terminate_its_forked_child(folder):
    async with in_memory(Work(), limits=ONE, timeout_s=60) as client:
        assert await client.stub(Work).terminate_child(str(folder)) == -signal.SIGTERM
