"""The blocking client and server in programs that patch the standard library, set a loop policy or fork."""

import asyncio
import socket
import subprocess
import sys
import textwrap
import time
from unittest import mock

import pytest

import rpcfw.blocking


@rpcfw.service("tests.Adder")
class Adder:
    def add(self, left: int, right: int) -> int:
        return left + right


GEVENT = "from gevent import monkey; monkey.patch_all()"
PRELUDE = """
import asyncio, os, sys
import rpcfw.blocking

@rpcfw.service("tests.Adder")
class Adder:
    def add(self, left: int, right: int) -> int:
        return left + right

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
def test_a_client_uses_uvloop_where_it_is_available(port):
    expected = "asyncio" if sys.platform == "win32" else "uvloop"
    assert run(port, "print(type(call()).__module__)").startswith(expected)


def test_a_client_works_without_uvloop(port, monkeypatch):
    monkeypatch.setitem(sys.modules, "uvloop", None)
    with rpcfw.blocking.connect(f"tcp://127.0.0.1:{port}") as client:
        assert client.stub(Adder).add(1, 2) == 3


@pytest.mark.slow
def test_a_custom_policy_creates_the_loop(port):
    program = """
        import warnings
        with warnings.catch_warnings(action="ignore"):  # Python 3.14 deprecates policies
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
        import types
        sys.modules["daemon"] = types.ModuleType("daemon")  # stands in for python-daemon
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
        if not (3, 12) <= sys.version_info < (3, 12, 3):  # these versions cannot start the client's thread
            threading.Thread(target=call_late).start()
    """
    run(port, program, host="127.0.0.1")


@pytest.mark.integration
@pytest.mark.posix(reason="gevent cannot patch the event loop of Windows")
class TestGevent:
    def test_greenlets_share_a_client(self, port):
        program = """
            import gevent.pool
            with rpcfw.blocking.connect(URL) as client:
                stub = client.stub(Adder)
                print(gevent.pool.Pool().map(lambda number: stub.add(number, 1), range(3)))
        """
        assert run(port, program, first=GEVENT) == "[1, 2, 3]"

    def test_only_one_of_the_clients_that_start_together_is_accepted(self, port):
        program = """
            import gevent
            def try_call():
                try:
                    call()
                except RuntimeError as error:
                    print(error)
            gevent.joinall([gevent.spawn(try_call) for _ in range(3)])
            call()
        """
        assert run(port, program, first=GEVENT).count("only one event loop") == 2

    def test_importing_gevent_does_not_change_the_loop(self, port):
        assert run(port, "print(type(call()).__module__)", first="import gevent.monkey") == "uvloop"

    def test_a_server_answers_and_stops(self, port):
        program = f"""
            import subprocess
            with rpcfw.blocking.serve(Adder(), listen="tcp://127.0.0.1:0") as server:
                subprocess.run([sys.executable, "-c", {PRELUDE + "call()"!r}, str(server.endpoint)], check=True)
        """
        run(port, program, first=GEVENT)

    @pytest.mark.parametrize("second", ["call()", "rpcfw.blocking.serve(Adder()).start()"])
    def test_a_second_event_loop_is_rejected(self, port, second):
        program = f"""
            with rpcfw.blocking.connect(URL) as client:
                client.loop()
                try:
                    {second}
                except RuntimeError as error:
                    print(error)
                assert client.stub(Adder).add(1, 2) == 3
            call()
        """
        assert "only one event loop" in run(port, program, first=GEVENT)
