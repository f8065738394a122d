"""The thread pool hands over jobs and results in batches, but no job waits for another while a thread is free."""

import asyncio
import contextlib
import functools
import gc
import subprocess
import sys
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor

import pytest

from rpcfw._server.offload import run_in_thread
from rpcfw._server.thread_pool import ThreadPool
from tests.seed import seeded_rng

pytestmark = pytest.mark.both_loops
HANG_S = 20


@contextlib.contextmanager
def pool_of(size):
    """Yield a pool, and an event that is set before the pool shuts down."""
    pool, release = ThreadPool(size, "test", asyncio.get_running_loop()), threading.Event()
    try:
        yield pool, release
    finally:
        release.set()
        pool.shutdown(cancel_futures=True)


def start(pool, work, *arguments, **options):
    return asyncio.create_task(run_in_thread(pool, functools.partial(work, *arguments), **options))


async def occupy(pool, release):
    """Start a job that blocks, and return its task once it runs."""
    loop, running = asyncio.get_running_loop(), asyncio.Event()
    task = start(pool, lambda: (loop.call_soon_threadsafe(running.set), release.wait()))
    await running.wait()
    return task


@pytest.fixture(params=[0.005, 0.000001])
def switch_interval(request):
    before = sys.getswitchinterval()
    sys.setswitchinterval(request.param)
    yield
    sys.setswitchinterval(before)


@pytest.mark.slow_cases
@pytest.mark.usefixtures("switch_interval")
async def test_blocked_jobs_delay_no_other_job_or_result_while_a_thread_is_free():
    rng = seeded_rng()
    for _ in range(40):
        size = rng.randint(2, 8)
        with pool_of(size) as (pool, release):
            kinds = [True] * rng.randint(1, size - 1) + [False] * rng.randint(1, 30)
            rng.shuffle(kinds)
            blocked, quick = [], {}
            for number, blocks in enumerate(kinds):
                if blocks:
                    blocked.append(start(pool, release.wait))
                else:
                    quick[number] = start(pool, int, number)
                if rng.random() < 0.1:
                    await asyncio.sleep(0)
            await asyncio.wait(quick.values(), timeout=HANG_S)
            assert [task.result() for task in quick.values()] == [*quick]
            release.set()
            await asyncio.gather(*blocked)


async def test_a_burst_uses_all_threads_and_no_more():
    with pool_of(8) as (pool, _):
        barrier = threading.Barrier(8, timeout=HANG_S)
        threads = await asyncio.gather(
            *(start(pool, lambda: (barrier.wait(), threading.get_ident())[1]) for _ in range(40))
        )
        assert len({*threads}) == 8


async def test_queued_jobs_run_in_order_without_a_submission_each(monkeypatch):
    runners, run, order = [], ThreadPool._run, []
    monkeypatch.setattr(ThreadPool, "_run", lambda self: (runners.append(None), run(self)))
    with pool_of(1) as (pool, release):
        tasks = [await occupy(pool, release), *(start(pool, order.append, number) for number in range(50))]
        await asyncio.sleep(0)
        release.set()
        await asyncio.gather(*tasks)
    assert order == [*range(50)]
    assert len(runners) <= 2


async def test_lone_jobs_need_no_submission_each(monkeypatch):
    submitted, submit = [], ThreadPoolExecutor.submit
    monkeypatch.setattr(ThreadPoolExecutor, "submit", lambda *given: submitted.append(submit(*given)))
    with pool_of(2) as (pool, _):
        for number in range(50):
            assert await start(pool, int, number) == number
    assert len(submitted) <= 2


async def test_other_work_gets_a_thread_of_its_own_beside_a_blocked_job():
    with pool_of(2) as (pool, release):
        blocked = await occupy(pool, release)
        async with asyncio.timeout(HANG_S):
            assert await asyncio.get_running_loop().run_in_executor(pool, int, 1) == 1
        release.set()
        await blocked


async def test_shutdown_cancels_other_work_that_has_not_begun():
    with pool_of(1) as (pool, release):
        blocked, other = await occupy(pool, release), pool.submit(int)
        pool.shutdown(wait=False, cancel_futures=True)
        assert other.cancelled()
        release.set()
        await blocked


async def test_the_threads_of_a_collected_pool_end():
    pool, barrier = ThreadPool(2, "test", asyncio.get_running_loop()), threading.Barrier(2, timeout=HANG_S)
    threads = await asyncio.gather(
        *[start(pool, lambda: (barrier.wait(), threading.current_thread())[1]) for _ in range(2)]
    )
    del pool
    for thread in threads:
        await asyncio.to_thread(thread.join, HANG_S)
        assert not thread.is_alive()


UNCLOSED_POOLS = """
import threading
from concurrent.futures import ThreadPoolExecutor

def use_pool():
    pools.append(ThreadPool(1, "test", None))
    try:
        print(pools[-1].submit(str, "ran").result())
    except RuntimeError:
        print("refused")

threading._register_atexit(use_pool)  # runs after rpcfw's exit hook, and before Python joins the threads
from rpcfw._server.thread_pool import ThreadPool
pools = []
use_pool()
"""


def test_a_program_exits_without_shutting_down_its_pools():
    command = [sys.executable, "-c", UNCLOSED_POOLS]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=HANG_S, check=True)
    assert (ended.stdout, ended.stderr) == ("ran\nrefused\n", "")


async def test_other_work_is_not_starved_by_queued_jobs():
    order = []
    with pool_of(1) as (pool, release):
        tasks = [await occupy(pool, release), *(start(pool, order.append, number) for number in range(50))]
        await asyncio.sleep(0)
        other = asyncio.get_running_loop().run_in_executor(pool, order.append, "other")
        release.set()
        await asyncio.gather(other, *tasks)
    assert order.index("other") <= 1


@pytest.mark.parametrize("may_skip", [True, False])
async def test_a_cancelled_call_waits_for_a_running_job_and_may_skip_a_queued_one(may_skip):
    ran = []
    with pool_of(1) as (pool, release):
        tasks = [await occupy(pool, release), start(pool, ran.append, 1, may_skip=may_skip)]
        await asyncio.sleep(0)
        for task in tasks:
            task.cancel()
        for _ in range(5):
            await asyncio.sleep(0)
        assert not tasks[0].done()
        release.set()
        await asyncio.wait(tasks)
        assert all(task.cancelled() for task in tasks)
    assert ran == ([] if may_skip else [1])


async def test_shutdown_cancels_queued_jobs_and_rejects_new_ones():
    ran = []
    with pool_of(1) as (pool, release):
        running, queued = await occupy(pool, release), start(pool, ran.append, 1)
        await asyncio.sleep(0)
        pool.shutdown(wait=False, cancel_futures=True)
        await asyncio.wait([queued], timeout=HANG_S)
        assert queued.cancelled()
        with pytest.raises(RuntimeError, match="after shutdown"):
            await start(pool, ran.append, 2)
        release.set()
        await running
    assert ran == []


async def test_the_pool_recovers_if_a_thread_cannot_start(monkeypatch):
    def fail(thread):
        raise RuntimeError("can't start new thread")

    ran = []
    with pool_of(2) as (pool, _):
        with monkeypatch.context() as patch:
            patch.setattr(threading.Thread, "start", fail)
            with pytest.raises(RuntimeError, match="can't start"):
                await start(pool, ran.append, 1)
        async with asyncio.timeout(HANG_S):
            await start(pool, ran.append, 2)
    assert ran == [2]


@pytest.mark.parametrize("is_batched", [True, False])
async def test_an_error_is_freed_without_the_garbage_collector(is_batched):
    class Failure(Exception):
        pass

    def fail():
        raise Failure

    gc.disable()
    try:
        with pool_of(1) as (pool, _):
            pool.loop = pool.loop if is_batched else None
            try:
                await run_in_thread(pool, fail)
            except Failure as error:
                reference = weakref.ref(error)
        assert reference() is None
    finally:
        gc.enable()
