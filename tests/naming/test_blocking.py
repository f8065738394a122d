"""Names without asyncio."""

import contextlib
import gc
import inspect
import subprocess
import sys
import threading

import pytest

import rpcfw
from examples.ports import free_port
from rpcfw import RpcError, blocking, naming
from tests.client.test_blocking_environments import Adder
from tests.docs.pages import ROOT
from tests.protocols.native.one_way import block
from tests.resources import track


@rpcfw.service("tests.Worker")
class Worker:
    def __init__(self, label=""):
        self._label = label

    def label(self) -> str:
        return self._label


@pytest.fixture
def url():
    with blocking.BlockingServer(naming.serve("tcp://127.0.0.1:0", lease_s=60)) as registry:
        yield f"rpcfw://127.0.0.1:{registry.endpoint.port}"


def label_of(url):
    with blocking.lookup(url, Worker) as worker:
        return worker.label()


@pytest.mark.parametrize("name", ["bind", "rebind", "unbind", "lookup", "names"])
def test_the_functions_have_the_parameters_of_the_async_ones(name):
    def parameters(module):
        found = inspect.signature(getattr(module, name)).parameters.values()
        return [(each.name, each.kind, each.default) for each in found]

    assert parameters(blocking) == parameters(naming)


@pytest.mark.parametrize("target", ["server", "endpoint"])
def test_a_name_lasts_for_its_block(target, url):
    started = track(threading.enumerate)
    with blocking.serve(Worker("a")) as server:
        arguments = [server] if target == "server" else [server.endpoint, Worker]
        with blocking.bind(f"{url}/a", *arguments) as binding:
            assert (binding.name, binding.lost, binding.registration.service) == ("a", "", "tests.Worker")
            assert blocking.names(url)["a"].endpoint == server.endpoint
            assert label_of(f"{url}/a") == "a"
            with pytest.raises(RpcError, match="ALREADY_EXISTS"), blocking.bind(f"{url}/a", *arguments):
                pass
            with (
                pytest.raises(RpcError, match=r"pass the tests\.Worker interface"),
                blocking.lookup(f"{url}/a", Adder),
            ):
                pass
        assert blocking.names(url) == {}
        binding.leave()
    assert "rpcfw-client" not in [thread.name for thread in started()]


@pytest.mark.parametrize("end", ["drain", "close"])
def test_a_name_ends_with_its_server(end, url):
    with blocking.serve(Worker()) as server, blocking.bind(f"{url}/a", server):
        getattr(server, end)()
        assert blocking.names(url) == {}


def test_a_name_can_be_taken_over_and_removed(url, caplog):
    with (
        blocking.serve(Worker("old")) as old,
        blocking.serve(Worker("new")) as new,
        blocking.bind(f"{url}/a", old) as binding,
        blocking.rebind(f"{url}/a", new, advertise=f"tcp://localhost:{new.endpoint.port}"),
    ):
        assert label_of(f"{url}/a") == "new"
        assert blocking.names(url)["a"].endpoint.host == "localhost"
        blocking.unbind(f"{url}/a")
        assert blocking.names(url) == {}
        binding.leave()
    assert "ERROR" not in caplog.text


def test_a_wrong_target_is_rejected_with_the_fix(url):
    with pytest.raises(TypeError, match=r"use rpcfw\.naming\.bind\(\) for an async server"):
        blocking.bind(f"{url}/a", rpcfw.serve(Worker()), interface=Worker)
    with pytest.raises(TypeError, match=r"unexpected keyword argument 'timeout'; .*timeout_s"):
        blocking.lookup(f"{url}/a", Worker, timeout=1)
    with (
        pytest.raises(ValueError, match="enter it first"),
        blocking.bind(f"{url}/a", blocking.serve(Worker())),
    ):
        pass


@pytest.mark.parametrize(
    ("create", "hint"),
    [
        (lambda url: naming.bind(url, "tcp://127.0.0.1:1", Worker), "rpcfw.blocking.bind()"),
        (lambda url: naming.rebind(url, "tcp://127.0.0.1:1", Worker), "rpcfw.blocking.rebind()"),
        (lambda url: naming.lookup(url, Worker), "rpcfw.blocking.lookup()"),
        (lambda url: naming.serve(), "rpcfw.blocking.BlockingServer(rpcfw.naming.serve(...))"),
    ],
)
def test_a_plain_with_names_the_blocking_form(create, hint):
    with pytest.raises(TypeError) as caught, create("rpcfw://127.0.0.1:1/a"):
        pass
    assert hint in str(caught.value)


PRELUDE = """
import sys
from rpcfw import blocking, naming
from tests.naming.test_blocking import Worker, label_of
port, *arguments = sys.argv[1:]
url = f"rpcfw://127.0.0.1:{port}"
"""
NAME_SERVER = """
with blocking.BlockingServer(naming.serve(f"tcp://127.0.0.1:{port}", lease_s=2)):
    print("ready", flush=True)
    sys.stdin.read()
"""
WORKER = """
name, label = arguments
with blocking.serve(Worker(label)) as server, blocking.rebind(f"{url}/{name}", server):
    print("ready", flush=True)
    sys.stdin.read()
"""
DISPATCHER = """
import rpcfw
print("ready", flush=True)
for _ in sys.stdin:
    labels = []
    for name in blocking.names(url):
        try:
            labels.append(label_of(f"{url}/{name}"))
        except rpcfw.RpcError:
            labels.append("unreachable")
    print(*labels, flush=True)
"""


@pytest.mark.slow
def test_a_dispatcher_follows_named_workers_in_other_processes():
    port = str(free_port())
    with contextlib.ExitStack() as stack:

        def start(program, *arguments):
            command = [sys.executable, "-c", PRELUDE + program, port, *arguments]
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
            process = stack.enter_context(subprocess.Popen(command, cwd=ROOT, text=True, **pipes))
            stack.callback(process.kill)
            assert process.stdout.readline() == "ready\n"
            return process

        def wait_for_labels(*expected):
            for _ in range(300):
                print(file=dispatcher.stdin, flush=True)
                if tuple(labels := dispatcher.stdout.readline().split()) == expected:
                    return
                block(0.1)
            pytest.fail(f"the dispatcher found {labels}")

        start(NAME_SERVER)
        first = start(WORKER, "a", "first")
        start(WORKER, "b", "second")
        dispatcher = start(DISPATCHER)
        wait_for_labels("first", "second")
        first.kill()
        wait_for_labels("second")  # whose name has outlasted the same lease
        start(WORKER, "a", "third")
        wait_for_labels("third", "second")


def test_a_stub_outlives_the_exit_stack_of_its_lookup(url):
    with blocking.serve(Worker("one")) as server, blocking.bind(f"{url}/worker", server):
        worker = contextlib.ExitStack().enter_context(blocking.lookup(f"{url}/worker", Worker))
        gc.collect()
        assert worker.label() == "one"
        with pytest.warns(ResourceWarning, match="unclosed"):  # noqa: PT031
            del worker
            gc.collect()


def test_a_client_follows_a_name_to_a_restarted_server(url):
    with blocking.connect(f"{url}/worker", wait_for_ready=True, timeout_s=60) as client:
        for label in ("first", "second"):
            with blocking.serve(Worker(label)) as server, blocking.bind(f"{url}/worker", server):
                assert client.stub(Worker).label() == label
