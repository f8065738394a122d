"""The blocking client and server in programs that patch the standard library, set a loop policy or fork."""

import asyncio
import ctypes
import socket
import subprocess
import sys
import textwrap
import time
from collections.abc import Iterator
from unittest import mock

import pytest

import rpcfw.blocking


@rpcfw.service("tests.Adder")
class Adder:
    def add(self, left: int, right: int) -> int:
        return left + right

    async def hang(self) -> None:
        await asyncio.Event().wait()

    def total(self, numbers: Iterator[int]) -> int:
        return sum(numbers)

    @rpcfw.in_thread
    def count(self, last: int) -> Iterator[int]:
        yield from range(last)


EVENTLET = """
import logging, warnings
with warnings.catch_warnings(action="ignore"):
    import eventlet
logging.disable()  # it logs the objects that it cannot patch
eventlet.monkey_patch()
logging.disable(logging.NOTSET)
"""
GEVENT = "from gevent import monkey; monkey.patch_all()"
PRELUDE = """
import asyncio, os, sys, typing
import rpcfw.blocking

@rpcfw.service("tests.Adder")
class Adder:
    def add(self, left: int, right: int) -> int:
        return left + right

    async def total(self, numbers: typing.AsyncIterator[int]) -> int:
        return 0

    def count(self, last: int) -> typing.AsyncIterator[int]: ...

URL = sys.argv[1]

def call():
    with rpcfw.blocking.connect(URL) as client:
        assert client.stub(Adder).add(1, 2) == 3
        return client.loop()
"""


@pytest.fixture
def port():
    with rpcfw.blocking.serve(Adder(), listen="tcp://127.0.0.1:0") as server:
        yield server.endpoint.port


def run(port, program, *, first="", host="localhost"):
    """Run a program, which must succeed without warnings, and return its output."""
    source = first + PRELUDE + textwrap.dedent(program)
    options = ["-Werror::DeprecationWarning", "-Wignore:This process:DeprecationWarning"]  # fork with threads
    command = [sys.executable, *options, "-c", source, f"tcp://{host}:{port}"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout.strip()


@pytest.mark.slow
def test_a_client_runs_the_loop_of_asyncio(port):
    assert run(port, "print(type(call()).__module__)").startswith("asyncio")


@pytest.mark.posix(reason="uvloop")
def test_timeouts_hold_on_the_loop_from_a_factory(port):
    import uvloop

    with rpcfw.blocking.connect(f"tcp://127.0.0.1:{port}", loop_factory=uvloop.new_event_loop) as client:
        assert isinstance(client.loop(), uvloop.Loop)
        stub = client.stub(Adder)
        with pytest.raises(rpcfw.RpcError, match="DEADLINE_EXCEEDED"):
            stub.with_options(timeout_s=0.01).hang()
        # The loop's thread wakes up, and then waits for the GIL. Its clock must not be behind for the next call.
        client.loop().call_soon_threadsafe(int)
        ctypes.PyDLL(None).usleep(300_000)
        before = time.monotonic()
        assert client.run(loop_time) > before - 0.002


async def loop_time():
    return asyncio.get_running_loop().time()


@pytest.mark.parametrize(
    ("factory", "fix"), [("uvloop", "must be a function"), (dict, "must return an event loop")]
)
def test_an_invalid_loop_factory_is_rejected(factory, fix):
    with (
        pytest.raises(TypeError, match=fix),
        rpcfw.blocking.connect("tcp://127.0.0.1:1", loop_factory=factory) as client,
    ):
        client.loop()


def test_a_client_works_without_uvloop(port, monkeypatch):
    monkeypatch.setitem(sys.modules, "uvloop", None)
    with rpcfw.blocking.connect(f"tcp://127.0.0.1:{port}") as client:
        assert client.stub(Adder).add(1, 2) == 3


@pytest.mark.slow
def test_a_custom_policy_creates_the_loop(port):
    program = """
        import warnings
        with warnings.catch_warnings(action="ignore"):  # policies are deprecated
            class Policy(asyncio.DefaultEventLoopPolicy):
                def new_event_loop(self):
                    self.created = super().new_event_loop()
                    return self.created
            policy = Policy()
            asyncio.set_event_loop_policy(policy)
        assert call() is policy.created
    """
    run(port, program)


def test_a_resolver_that_is_patched_later_is_used(port):
    with rpcfw.blocking.connect(f"tcp://localhost:{port}") as client:
        client.loop()
        with mock.patch("socket.getaddrinfo", wraps=socket.getaddrinfo) as resolve:
            assert client.stub(Adder).add(1, 2) == 3
    assert resolve.called


def test_a_patched_resolver_is_used_by_libraries_on_the_loop(port):
    async def connect_like_redis():
        _, writer = await asyncio.open_connection("localhost", port)
        writer.close()
        await writer.wait_closed()

    with (
        mock.patch("socket.getaddrinfo", wraps=socket.getaddrinfo) as resolve,
        rpcfw.blocking.connect(f"tcp://127.0.0.1:{port}") as client,
    ):
        client.run(connect_like_redis)
    assert resolve.called


@pytest.mark.posix(reason="the event loop of Windows does not call connect")
def test_a_patched_socket_sees_the_connection(port, monkeypatch):
    addresses = []
    original = socket.socket.connect

    def connect(self, address):
        addresses.append(address)
        original(self, address)

    monkeypatch.setattr(socket.socket, "connect", connect)
    with rpcfw.blocking.connect(f"tcp://127.0.0.1:{port}") as client:
        assert client.stub(Adder).add(1, 2) == 3
    assert addresses == [("127.0.0.1", port)]


def test_the_clock_of_the_loop_is_the_monotonic_clock(port):
    with rpcfw.blocking.connect(f"tcp://127.0.0.1:{port}") as client:
        loop = client.loop()
        assert time.monotonic() <= loop.time() <= time.monotonic()


def test_a_timer_does_not_fire_before_its_deadline(port):
    async def check():
        loop = asyncio.get_running_loop()
        for _ in range(20):
            deadline = loop.time() + 0.0014
            fired = asyncio.Event()
            loop.call_at(deadline, fired.set)
            await fired.wait()
            assert loop.time() + time.get_clock_info("monotonic").resolution >= deadline

    with rpcfw.blocking.connect(f"tcp://127.0.0.1:{port}") as client:
        client.run(check)


def test_a_client_does_not_keep_a_patched_clock(port):
    with rpcfw.blocking.connect(f"tcp://127.0.0.1:{port}") as client:
        with mock.patch("time.monotonic", return_value=0.0):
            loop = client.loop()
            assert loop.time() == 0
        assert loop.time() > 0


@pytest.mark.slow
@pytest.mark.posix(reason="fork")
def test_a_forked_child_has_its_own_client_and_leaves_that_of_its_parent_intact(port):
    program = """
        import gc
        client = rpcfw.blocking.connect(URL, retry=None)
        assert client.stub(Adder).add(1, 2) == 3
        if os.fork() == 0:
            try:
                client.stub(Adder).add(1, 2)
            except rpcfw.RpcError as error:
                print(error)
            client.close()
            del client
            gc.collect()
            call()
            sys.exit()
        assert os.wait()[1] == 0
        assert client.stub(Adder).add(1, 2) == 3
        client.close()
    """
    assert "used before a fork" in run(port, program)


@pytest.mark.slow
@pytest.mark.posix(reason="sockets reuse the numbers of closed files")
@pytest.mark.parametrize("before", ["", "call()"])
def test_a_client_works_with_closed_standard_input(port, before):
    run(port, f"{before}\nos.close(0)\ncall()")


@pytest.mark.slow
@pytest.mark.posix(reason="fork")
def test_the_child_of_a_daemon_keeps_its_files(port):
    program = """
        call()
        os.closerange(3, 256)
        descriptors = [os.open(os.devnull, os.O_WRONLY) for _ in range(20)]
        if os.fork() == 0:
            assert all(os.path.samestat(os.fstat(each), os.stat(os.devnull)) for each in descriptors)
            sys.exit()
        assert os.wait()[1] == 0
    """
    run(port, program)


@pytest.mark.slow
@pytest.mark.posix(reason="fork")
@pytest.mark.parametrize("file_count", [0, 20])
def test_a_daemon_can_drop_an_inherited_client(port, file_count):
    program = f"""
        import gc, tempfile
        client = rpcfw.blocking.connect(URL)
        assert client.stub(Adder).add(1, 2) == 3
        if os.fork() == 0:
            os.closerange(3, 256)
            files = [tempfile.TemporaryFile() for _ in range({file_count})]
            del client
            gc.collect()
            assert not any(os.fstat(each.fileno()).st_size for each in files)
            sys.exit()
        assert os.wait()[1] == 0
        client.close()
    """
    run(port, program)


@pytest.mark.slow
def test_a_thread_can_make_the_first_call_after_the_main_thread_has_ended(port):
    program = """
        import threading
        def call_late():
            threading.main_thread().join()
            call()
        threading.Thread(target=call_late).start()
    """
    run(port, program, host="127.0.0.1")


@pytest.mark.slow
@pytest.mark.posix(reason="setitimer")
@pytest.mark.parametrize(
    "work", ["stub.add(1, 1)", "sum(stub.count(50))", "next(stub.count(3))", "stub.total(iter([1]))"]
)
def test_a_signal_handler_can_call_a_busy_client(port, work):
    program = f"""
        import signal
        asyncio.new_event_loop().close()  # for a process's first loop, asyncio takes a lock that is not reentrant
        results = []
        def handle(*_):
            results.append(stub.add(1, 2))
            signal.setitimer(signal.ITIMER_REAL, 0.0003)
        with rpcfw.blocking.connect(URL) as client:
            stub = client.stub(Adder)
            signal.signal(signal.SIGALRM, handle)
            signal.setitimer(signal.ITIMER_REAL, 0.0001)  # while the first call starts the client's thread
            while len(results) < 500:
                {work}
            signal.signal(signal.SIGALRM, signal.SIG_IGN)
        assert set(results) == {{3}}
    """
    run(port, program, host="127.0.0.1")


@pytest.mark.slow
@pytest.mark.posix(reason="setitimer")
@pytest.mark.parametrize("work", ["thread.loop()", "stub.add(1, 1)"])
def test_the_exception_of_a_signal_handler_does_not_block_other_threads(port, work):
    program = f"""
        import signal, warnings
        from concurrent.futures import ThreadPoolExecutor
        warnings.filterwarnings("ignore", "coroutine .* was never awaited")
        class Interrupted(Exception):
            pass
        def interrupt(_, frame):
            while frame and frame.f_code is not keep_working.__code__:
                frame = frame.f_back
            if frame:
                signal.setitimer(signal.ITIMER_REAL, 0.1, 0.1)  # a finalizer can swallow the exception
                raise Interrupted
        def keep_working():
            while True:
                {work}
        sys.unraisablehook = lambda _: None
        with ThreadPoolExecutor(1) as pool, rpcfw.blocking.connect(URL) as client:
            stub = client.stub(Adder)
            thread = client._loop_thread
            stub.add(1, 1)
            signal.signal(signal.SIGALRM, interrupt)
            for step in range(1000):
                try:
                    signal.setitimer(signal.ITIMER_REAL, 0.0001 + step * 3e-7, 0.1)
                    keep_working()
                except Interrupted:
                    pass
            try:
                print(pool.submit(stub.add, 1, 2).result(30), flush=True)
            finally:
                os._exit(0)  # the pool's thread may be blocked
    """
    assert run(port, program, host="127.0.0.1") == "3"


@pytest.mark.integration
@pytest.mark.posix(reason="greenlets cannot patch the event loop of Windows")
@pytest.mark.parametrize("patch", [GEVENT, EVENTLET], ids=["gevent", "eventlet"])
class TestGreenlets:
    def test_greenlets_share_a_client(self, port, patch):
        program = """
            from concurrent.futures import ThreadPoolExecutor
            with rpcfw.blocking.connect(URL) as client, ThreadPoolExecutor(3) as pool:
                stub = client.stub(Adder)
                print([*pool.map(lambda number: stub.add(number, 1), range(3))])
        """
        assert run(port, program, first=patch) == "[1, 2, 3]"

    def test_a_connection_that_its_server_has_closed_is_noticed(self, port, patch):
        program = """
            import socket, time
            from unittest.mock import Mock
            from rpcfw.transport import is_hung_up
            near, far = socket.socketpair()
            link = Mock(is_closing=bool, get_extra_info=lambda name: near)
            far.send(b"an unread GOAWAY frame")
            before = is_hung_up(link)
            far.close()
            print(before, is_hung_up(link))
        """
        assert run(port, program, first=patch) == "False True"

    def test_other_greenlets_never_see_the_loop(self, port, patch):
        program = """
            import threading, time
            seen = set()
            def pausing(handler):
                async def pause(call):
                    task = asyncio.current_task()
                    time.sleep(0.01)  # switches greenlets in the middle of a task
                    assert asyncio.current_task() is task
                    return await handler(call)
                return pause
            def work():
                with rpcfw.blocking.connect(URL, middleware=[pausing]) as client:
                    for _ in range(3):
                        seen.add(client.stub(Adder).add(1, 2))
            threads = [threading.Thread(target=work) for _ in range(3)]
            for thread in threads:
                thread.start()
            while any(thread.is_alive() for thread in threads):
                seen.add(asyncio._get_running_loop())
                time.sleep(0.001)
            assert seen == {3, None}, seen
        """
        run(port, program, first=patch)

    def test_closing_one_client_leaves_the_stream_of_another_open(self, port, patch):
        program = """
            with rpcfw.blocking.connect(URL) as first:
                first.loop()
                with rpcfw.blocking.connect(URL) as second:
                    second.stub(Adder).add(1, 2)
                    items = first.stub(Adder).count(2000)
                    next(items)
                print(len([*items]))
        """
        assert run(port, program, first=patch) == "1999"

    def test_a_server_and_a_client_run_in_one_process(self, port, patch):
        program = """
            class Working(Adder):
                async def count(self, last):
                    yield last
            with rpcfw.blocking.serve(Working(), listen="tcp://127.0.0.1:0") as server:
                URL = str(server.endpoint)
                call()
        """
        run(port, program, first=patch)


@pytest.mark.integration
@pytest.mark.posix(reason="gevent cannot patch the event loop of Windows")
@pytest.mark.parametrize(
    ("patches", "factory", "fix"),
    [
        ("thread=False", "None", "patch threads too"),
        ("select=False", "None", "patch select too"),
        ("", "uvloop.new_event_loop", "remove the loop_factory argument"),
    ],
)
def test_a_gevent_setup_that_would_hang_is_rejected(port, patches, factory, fix):
    program = f"""
        import uvloop
        try:
            rpcfw.blocking.connect(URL, loop_factory={factory}).stub(Adder).add(1, 2)
        except RuntimeError as error:
            print(error)
    """
    assert fix in run(port, program, first=f"from gevent import monkey; monkey.patch_all({patches})")


@pytest.mark.integration
@pytest.mark.posix(reason="gevent cannot patch the event loop of Windows")
def test_a_call_works_if_gevent_has_patched_neither_threads_nor_sockets(port):
    run(port, "call()", first="from gevent import monkey; monkey.patch_all(thread=False, socket=False)")


@pytest.mark.integration
@pytest.mark.posix(reason="gevent cannot patch the event loop of Windows")
def test_an_upload_works_with_the_patches_of_grequests(port):
    program = """
        with rpcfw.blocking.connect(URL) as client:
            print(client.stub(Adder).total(range(5)))
    """
    patch = "from gevent import monkey; monkey.patch_all(thread=False, select=False)"
    assert run(port, program, first=patch, host="127.0.0.1") == "10"
