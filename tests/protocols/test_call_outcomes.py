"""Every way in which a call can end, on every path through the server and the client, with and without observers.

A server runs small unary calls on the compiled fast path, if there is one, and all others in `Dispatcher.run`. A client
sends a call through `ClientRequests.call` or through the cluster. Run this file on both cores.
"""

import asyncio
import collections
import contextlib
import dataclasses
import inspect
import logging
import traceback

import msgspec
import pytest
from prometheus_client import CollectorRegistry

import rpcfw
from rpcfw import Code, RpcError, Side
from rpcfw._core.observers.observer import CallCounter
from rpcfw._core.speedups import FORM
from rpcfw._protocols.native.server.exchange import ServerExchange
from rpcfw.telemetry import AccessLog, PrometheusMetrics
from rpcfw.transport import default_transports
from tests.protocols.callers import CALLERS, DeclaredError
from tests.support.harness import assert_idle, assert_unused, until
from tests.support.virtual_time import virtual_time

LARGE = 300_000


class SoldOut(rpcfw.ServiceError):
    sku: str


@rpcfw.service
class Shop:
    def __init__(self):
        self.started = asyncio.Event()
        self.cancellations = 0
        self.ran_in_dispatcher = None

    async def ping(self) -> None: ...

    @rpcfw.method(raises=[SoldOut])
    async def end(self, how: str, waits: bool = False, ballast: bytes = b"") -> bytes:
        frames = {frame.f_code.co_qualname for frame, _ in traceback.walk_stack(inspect.currentframe())}
        self.ran_in_dispatcher = "Dispatcher.run" in frames
        if waits:
            await asyncio.sleep(0)
        if "metadata" in how:
            rpcfw.set_reply_metadata({"shelf": "7"})
        if how.startswith("declared"):
            raise SoldOut("tea")
        if how in RAISED:
            raise RAISED[how](how)
        if how == "hang":
            await self.hang()
        return {"large": bytes(LARGE), "too large": bytes(4 * LARGE), "wrong type": 7}.get(how, b"ok")

    @rpcfw.local
    async def hang(self):
        self.started.set()
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            self.cancellations += 1
            raise


RAISED = {
    "exception": KeyError,
    "status": lambda message: RpcError(Code.NOT_FOUND, message),
    "cancelled": asyncio.CancelledError,
    "exit": SystemExit,
}


@dataclasses.dataclass
class Outcome:
    """What the caller receives, and the code that observers record."""

    received: object
    code: Code | None = None
    metadata: dict = dataclasses.field(default_factory=dict)


OUTCOMES = {
    "result": Outcome(b"ok"),
    "large": Outcome(bytes(LARGE)),
    "metadata": Outcome(b"ok", metadata={"shelf": "7"}),
    "declared": Outcome("tea", Code.UNKNOWN),
    "declared with metadata": Outcome("tea", Code.UNKNOWN, {"shelf": "7"}),
    "exception": Outcome(Code.UNKNOWN, Code.UNKNOWN),
    "status": Outcome(Code.NOT_FOUND, Code.NOT_FOUND),
    "cancelled": Outcome(Code.CANCELLED, Code.CANCELLED),
    "exit": Outcome(Code.UNKNOWN, Code.UNKNOWN),
    "wrong type": Outcome(Code.INTERNAL, Code.INTERNAL),
    "too large": Outcome(Code.RESOURCE_EXHAUSTED, Code.RESOURCE_EXHAUSTED),
}


class Recorder(rpcfw.Observer):
    """Sees every call."""

    def __init__(self, side):
        self.sides = {side}
        self.begun, self.codes, self.sizes = 0, [], collections.Counter()

    def begin(self, seen):
        self.begun += seen.call.method.name == "end"

    def end(self, seen, token):
        if seen.call.method.name == "end":
            assert 0 <= seen.duration_s < 180
            self.codes.append(seen.code)
            self.sizes.update(request=seen.request_bytes, reply=seen.reply_bytes)

    def totals(self):
        return self.begun, self.codes, self.sizes["request"], self.sizes["reply"]


class NeverSkips(Recorder):
    """Is asked about every call, like a tracer that samples all of them."""

    def skip(self, call):
        return None

    def skips_served(self, metadata):
        return False


class Tally(CallCounter):
    def __init__(self):
        super().__init__()
        self.codes = []

    def succeeded(self, took_s):
        assert 0 <= took_s < 180
        self.codes.append(None)

    def failed(self, took_s, code, error, *, refused):
        assert 0 <= took_s < 180
        self.codes.append(code)


class Counter(Recorder):
    """Counts small unary calls, like the metrics."""

    def __init__(self, side):
        super().__init__(side)
        self.tally = Tally()

    def counter(self, method):
        return self.tally if method.name == "end" else Tally()

    def totals(self):
        begun, codes, request, reply = super().totals()
        tally = self.tally
        codes = [
            *[None] * tally.quick,
            *codes,
            *tally.codes,
        ]  # quick calls are only counted, so list them first
        return begun + tally.begun, codes, request + tally.request_bytes, reply + tally.reply_bytes


OBSERVERS = {
    "none": lambda side: [],
    "recorder": lambda side: [Recorder(side)],
    "two recorders": lambda side: [Recorder(side), Recorder(side)],
    "counter": lambda side: [Counter(side)],
    "counter and sampler": lambda side: [Counter(side), NeverSkips(side)],
    "metrics and log": lambda side: [
        PrometheusMetrics(CollectorRegistry()),
        AccessLog(sample_ratio=0, sides=[side]),
    ],
}


@dataclasses.dataclass
class Path:
    waits: bool = False
    ballast: bytes = b""
    has_middleware: bool = False
    is_cluster: bool = False


PATHS = {
    "small": Path(),
    "suspends": Path(waits=True),
    "large request": Path(ballast=bytes(LARGE)),
    "middleware": Path(waits=True, has_middleware=True),
    "cluster": Path(is_cluster=True),
}


def passing(handler):
    async def handle(call):
        return await handler(call)

    return handle


class Setup:
    """A server and a connected client. The first call of `end` has been made, so the next one takes the usual path."""

    def __init__(self, path, observers, listen, caplog):
        self.path, self.kind, self.caplog, self.shop = path, observers, caplog, Shop()
        self.observers = {side: OBSERVERS[observers](side) for side in (Side.SERVER, Side.CLIENT)}
        middleware = [passing] if path.has_middleware else None
        transports = default_transports()
        self.server = rpcfw.serve(
            self.shop,
            listen=listen,
            transports=transports,
            middleware=middleware or (),
            observers=self.observers[Side.SERVER],
        )
        self.client_options = {
            "timeout_s": None,
            "transports": transports,
            "middleware": middleware,
            "cluster": rpcfw.ClusterOptions() if path.is_cluster else None,
            "observers": self.observers[Side.CLIENT],
            "options": rpcfw.ConnectionOptions(settings=rpcfw.ConnectionLimits(max_message_bytes=2 * LARGE)),
        }

    async def connect(self):
        self.client = rpcfw.connect(self.server.endpoint, **self.client_options)
        await self.call("result")
        await self.client.stub(Shop).ping()

    def call(self, how, **options):
        stub = rpcfw.with_options(self.client.stub(Shop), **options)
        return stub.end(how, self.path.waits, self.path.ballast)

    async def check(self, server_code, client_code, reply_bytes=0):
        """Check that the last call has left nothing behind, and that each observer saw it exactly once."""
        await until(lambda: self.server.running == 0)
        assert_idle(self.server)
        assert_unused(self.client)
        is_fast = FORM == "compiled" and not self.path.ballast
        assert self.shop.ran_in_dispatcher is not is_fast
        for side, expected in ((Side.SERVER, server_code), (Side.CLIENT, client_code)):
            for observer in self.observers[side]:
                if isinstance(observer, Recorder):
                    begun, codes, request, reply = observer.totals()
                    assert begun == len(codes) == 2
                    codes.remove(None)  # the first call
                    assert codes == [expected]
                    if side is Side.SERVER:
                        assert 2 * len(self.path.ballast) < request < 2 * len(self.path.ballast) + 200
                        assert reply == 4 + reply_bytes
                elif isinstance(observer, PrometheusMetrics):
                    self.check_metrics(observer.registry, side, expected)
        if self.kind == "metrics and log":
            logged = [
                record.rpc_status_code for record in self.caplog.records if record.name == "rpcfw.access"
            ]
            assert len(logged) == (client_code is not None) + (server_code is not None)
            assert {*logged} <= {code.name for code in [server_code, client_code] if code is not None}
        assert not [record for record in self.caplog.records if "the observer" in record.getMessage()]

    @staticmethod
    def check_metrics(registry, side, expected):
        samples = [
            sample
            for metric in registry.collect()
            for sample in metric.samples
            if sample.labels.get("rpc_method") == "Shop/end"
        ]
        counted = [
            sample.labels["rpc_status_code"]
            for sample in samples
            if sample.name == f"rpc_{side.value}_call_duration_seconds_count"
            for _ in range(int(sample.value))
        ]
        counted.remove("OK")  # the first call
        assert counted == ["OK" if expected is None else expected.name]
        assert [sample.value for sample in samples if "in_progress" in sample.name] == [0]


@pytest.fixture(params=OBSERVERS)
def observers(request):
    return request.param


@pytest.fixture(params=PATHS)
def make_setup(request, observers, caplog):
    caplog.set_level(logging.INFO, "rpcfw.access")

    @contextlib.asynccontextmanager
    async def make(listen="tcp://127.0.0.1:0"):
        setup = Setup(PATHS[request.param], observers, listen, caplog)
        async with setup.server:
            await setup.connect()
            async with setup.client:
                yield setup

    return make


@pytest.fixture
async def setup(make_setup):
    async with make_setup() as setup:
        yield setup


@pytest.mark.slow_cases
@pytest.mark.parametrize("how", OUTCOMES)
async def test_the_caller_and_the_observers_get_the_outcome_of_the_handler(setup, how):
    expected, metadata = OUTCOMES[how], {}
    try:
        received = await setup.call(how, reply_metadata=metadata)
    except SoldOut as error:
        received = error.sku
    except RpcError as error:
        received = error.code
        assert error.executed is True  # noqa: PT017  # only some cases raise
    assert (received, metadata) == (expected.received, expected.metadata)
    reply_bytes = 0 if expected.code else len(received) + (5 if how == "large" else 2)
    await setup.check(expected.code, expected.code, reply_bytes)


@pytest.mark.slow_cases
async def test_a_cancelled_call_cancels_its_handler(setup):
    calling = asyncio.ensure_future(setup.call("hang"))
    await setup.shop.started.wait()
    calling.cancel()
    with pytest.raises(asyncio.CancelledError):
        await calling
    await setup.check(Code.CANCELLED, Code.CANCELLED)
    assert setup.shop.cancellations == 1


@pytest.mark.slow_cases
@virtual_time
async def test_a_handler_is_cancelled_at_the_deadline(make_setup):
    async with make_setup("mem://outcomes") as setup:
        with pytest.raises(RpcError) as raised:
            await setup.call("hang", timeout_s=0.25)
        assert raised.value.code is Code.DEADLINE_EXCEEDED
        await setup.check(Code.DEADLINE_EXCEEDED, Code.DEADLINE_EXCEEDED)
        assert setup.shop.cancellations == 1


@pytest.mark.slow_cases
async def test_a_handler_is_cancelled_when_its_caller_is_gone(setup):
    calling = asyncio.ensure_future(setup.call("hang"))
    await setup.shop.started.wait()
    await setup.client.close()
    with contextlib.suppress(RpcError):
        await calling
    assert calling.exception().code is Code.UNAVAILABLE
    await setup.check(Code.CANCELLED, Code.UNAVAILABLE)
    assert setup.shop.cancellations == 1


async def test_a_middleware_can_wrap_the_server_context():
    @dataclasses.dataclass(frozen=True)
    class Forwarded:
        inner: object
        peer: str = "behind a proxy"

        def __getattr__(self, name):
            return getattr(self.inner, name)

    def forward(handler):
        return lambda call: handler(
            msgspec.structs.replace(call, server_context=Forwarded(call.server_context))
        )

    async with rpcfw.serve(Shop(), middleware=[forward]) as server, rpcfw.connect(server.endpoint) as client:
        assert await client.stub(Shop).end("result") == b"ok"


async def test_an_observer_does_not_see_a_call_that_only_another_one_wants():
    class AlwaysSkips(Recorder):
        def skip(self, call):
            return call

    observers = [AlwaysSkips(Side.SERVER), NeverSkips(Side.SERVER)]
    async with rpcfw.serve(Shop(), observers=observers) as server, rpcfw.connect(server.endpoint) as client:
        await client.stub(Shop).end("result")
    assert [observer.begun for observer in observers] == [0, 1]


async def test_a_large_reply_is_counted_before_the_client_has_read_it(monkeypatch):
    counter, counted = Counter(Side.SERVER), []
    until_sent = ServerExchange.until_sent

    def record(exchange):
        counted.append(len(counter.totals()[1]))
        return until_sent(exchange)

    monkeypatch.setattr(ServerExchange, "until_sent", record)
    async with rpcfw.serve(Shop(), observers=[counter]) as server, rpcfw.connect(server.endpoint) as client:
        for _ in range(3):
            await client.stub(Shop).end("large")
    assert counted == [1, 2, 3]
    assert counter.totals()[:2] == (3, [None] * 3)


# The same outcomes for callers that use another protocol


class ForeignSetup:
    """A server with all kinds of observers, and a caller that does not use the native protocol."""

    def __init__(self, caller_class, path):
        self.path, self.shop, self.transports = path, Shop(), default_transports()
        self.caller_class, self.registry = caller_class, CollectorRegistry()
        self.recorders = [Recorder(Side.SERVER), Counter(Side.SERVER)]

    @contextlib.asynccontextmanager
    async def serving(self, listen="tcp://127.0.0.1:0"):
        self.server = rpcfw.serve(
            self.shop,
            listen=listen,
            transports=self.transports,
            middleware=[passing] if self.path.has_middleware else (),
            observers=[*self.recorders, PrometheusMetrics(self.registry)],
            protocols=[self.caller_class.protocol()],
        )
        async with self.server, self.caller_class(self.server.endpoint, self.transports) as self.caller:
            await self.call("result")
            yield

    async def call(self, how, **options):
        arguments = {"how": how, "waits": self.path.waits, "ballast": self.path.ballast}
        return self.caller.as_bytes(await self.caller.call((Shop, "end"), arguments, **options))

    async def check(self, code):
        await until(lambda: self.server.running == 0)
        assert_idle(self.server)
        assert [recorder.totals()[:2] for recorder in self.recorders] == [(2, [None, code])] * 2
        Setup.check_metrics(self.registry, Side.SERVER, code)


@pytest.fixture(params=CALLERS)
def caller_class(request):
    return CALLERS[request.param]


@pytest.fixture(params=[name for name, path in PATHS.items() if not path.is_cluster])
def foreign(request, caller_class):
    return ForeignSetup(caller_class, PATHS[request.param])


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    "how", [how for how in OUTCOMES if how != "too large"]
)  # a limit of the native client
async def test_a_foreign_caller_and_the_observers_get_the_outcome_of_the_handler(foreign, how):
    expected, metadata = OUTCOMES[how], {}
    async with foreign.serving():
        try:
            received = await foreign.call(how, reply_metadata=metadata)
        except DeclaredError as error:
            received = {"SOLD_OUT": error.args[1]["sku"]}[error.args[0]]
        except RpcError as error:
            received = error.code
            assert error.executed is True  # noqa: PT017  # only some cases raise
        assert (received, metadata.get("shelf")) == (expected.received, expected.metadata.get("shelf"))
        await foreign.check(expected.code)


@pytest.mark.slow_cases
@pytest.mark.both_loops
async def test_a_handler_is_cancelled_when_a_foreign_caller_gives_up(foreign):
    async with foreign.serving():
        calling = asyncio.ensure_future(foreign.call("hang"))
        await foreign.shop.started.wait()
        calling.cancel()
        await asyncio.wait([calling])
        await foreign.check(Code.CANCELLED)
        assert foreign.shop.cancellations == 1


@virtual_time
async def test_a_handler_is_cancelled_at_the_deadline_of_a_foreign_caller(foreign):
    async with foreign.serving("mem://outcomes"):
        with pytest.raises(RpcError) as raised:
            await foreign.call("hang", timeout_s=0.25)
        assert raised.value.code is Code.DEADLINE_EXCEEDED
        await foreign.check(Code.DEADLINE_EXCEEDED)
        assert foreign.shop.cancellations == 1
