"""A replaced worker finishes its one-way calls, and a stop that discards some exits with 1."""

import signal

import httpx
import pytest

import rpcfw
from rpcfw import blocking
from tests.cli.test_workers import FREE_PORT

pytestmark = pytest.mark.slow

APP = """
import asyncio, contextlib, os, time, rpcfw
from rpcfw._cli.serve import shutdown
from rpcfw.grpc import Grpc

shutdown.OVERTIME_S = float(os.environ.get("OVERTIME_S", shutdown.OVERTIME_S))

@rpcfw.service("Mail")
class Mail:
    @rpcfw.method(oneway=True)
    async def send(self, number: int) -> None:
        print("started")
        while not os.path.exists("open"):
            await asyncio.sleep(0.01)
        with open("sent", "a") as file:
            print(number, file=file)

    async def block(self) -> None:
        print("blocking")
        time.sleep(600)

@contextlib.asynccontextmanager
async def lifespan():
    yield

server = rpcfw.serve(Mail(), limits=rpcfw.Limits(max_running=3), protocols=[Grpc()], lifespan=lifespan)
"""
SUPERVISED = ("--worker-timeout", "60")


@rpcfw.service("Mail")
class Mail:
    @rpcfw.method(oneway=True)
    async def send(self, number: int) -> None: ...

    async def block(self) -> None: ...


@pytest.fixture
def with_mails(folder, start):
    """Return a function that starts a server, and sends it ten calls that wait for the file `open`."""

    def begin(*options, listen=FREE_PORT, scheme=None, **environment):
        (folder / "app.py").write_text(APP)
        running = start("run", "app.py", *listen, "--grace", "1", *options, **environment)
        endpoint, _ = running.serving()
        with blocking.connect(endpoint.replace("tcp", scheme or "tcp")) as client:
            for number in range(10):
                client.stub(Mail).send(number)
        running.wait_for("started")
        return running, endpoint

    return begin


def sent(folder):
    return sorted(map(int, (folder / "sent").read_text().split()))


@pytest.mark.parametrize("scheme", ["tcp", "grpc"])
def test_a_replaced_worker_finishes_calls_that_outlast_its_grace_period(folder, with_mails, scheme):
    running, _ = with_mails(*SUPERVISED, scheme=scheme)
    running.signal(signal.SIGHUP)
    running.wait_for("is finishing 10 one-way calls")
    (folder / "open").touch()
    running.wait_for("restart complete")
    assert sent(folder) == [*range(10)]
    running.signal(signal.SIGTERM)
    assert running.code() == 0


def test_a_replaced_worker_discards_calls_that_outlast_its_overtime(with_mails):
    running, _ = with_mails(
        *SUPERVISED, OVERTIME_S="10"
    )  # longer than the supervisor waits for other workers
    running.signal(signal.SIGHUP)
    running.wait_for("discarded 10 unfinished one-way calls")
    running.wait_for("restart complete")
    assert "killing it" not in running.text


def test_sigterm_during_the_overtime_exits_with_1(with_mails):
    running, _ = with_mails(*SUPERVISED)
    running.signal(signal.SIGHUP)
    running.wait_for("is finishing")
    running.signal(signal.SIGTERM)
    assert running.code() == 1
    assert "discarded 10 unfinished one-way calls" in running.text


@pytest.mark.parametrize("options", [(), SUPERVISED], ids=["alone", "supervised"])
def test_a_stop_that_discards_calls_exits_with_1(with_mails, options):
    running, _ = with_mails(*options)
    running.signal(signal.SIGTERM)
    assert running.code() == 1
    assert "discarded 10 unfinished one-way calls; increase --grace" in running.text


def test_a_stop_that_finishes_its_calls_exits_with_0(folder, with_mails):
    running, _ = with_mails("--grace", "60")
    running.signal(signal.SIGTERM)
    running.wait_for("draining")
    (folder / "open").touch()
    assert running.code() == 0
    assert sent(folder) == [*range(10)]


def test_a_stop_that_discards_calls_from_datagrams_exits_with_1(with_mails):
    running, _ = with_mails(listen=("--listen", "udp://127.0.0.1:0"))
    running.signal(signal.SIGTERM)
    assert running.code() == 1


def test_a_blocked_server_that_has_unfinished_calls_exits_with_1(with_mails):
    running, endpoint = with_mails()
    with blocking.connect(endpoint) as client, pytest.raises(rpcfw.RpcError):
        client.stub(Mail).with_options(timeout_s=1).block()
    running.wait_for("blocking")
    running.signal(signal.SIGTERM)
    assert running.code() == 1


def test_a_stop_that_discards_the_call_of_a_disconnected_http_client_exits_with_1(folder, start):
    (folder / "app.py").write_text(APP)
    running = start("run", "app.py", *FREE_PORT, "--grace", "1", "--http")
    url = running.serving()[0].replace("tcp", "http")
    with pytest.raises(httpx.ReadTimeout):
        httpx.post(f"{url}/Mail/send", json={"number": 1}, timeout=httpx.Timeout(60, read=0.2), verify=False)
    running.wait_for("started")
    running.signal(signal.SIGTERM)
    assert running.code() == 1


def test_a_second_signal_keeps_its_own_exit_status(with_mails):
    running, _ = with_mails("--grace", "60")
    running.signal(signal.SIGINT)
    running.wait_for("draining")
    running.signal(signal.SIGINT)
    assert running.code() == 130
    assert "increase --grace" not in running.text
