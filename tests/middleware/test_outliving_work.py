"""Work that outlives a call keeps the call's propagated metadata, and loses its deadline."""

import asyncio
import contextlib

import msgspec
import pytest

import rpcfw
import rpcfw.blocking
from rpcfw.config import TrafficRules
from rpcfw.limiter import Priority
from rpcfw.middleware import Failback, Propagate, PropagatePriority
from tests.protocols.callers import CALLERS

pytestmark = pytest.mark.both_loops(uvloop="scenarios")

CALLER_S = 100
CLIENT_S = 1000
METADATA = [("tag", "a"), ("tag", "b, c"), ("private", "x")]

both_schemes = pytest.mark.parametrize("scheme", ["tcp", "grpc"])


@rpcfw.service("tests.Mail")
class Mail:
    def __init__(self):
        self.timeouts = asyncio.Queue()
        self.metadata = asyncio.Queue()

    async def send(self) -> None:
        call = rpcfw.current_call()
        self.timeouts.put_nowait(round(call.remaining_s(asyncio.get_running_loop()), -2))
        names = {"tag", "private", ":priority"} & call.metadata.keys()
        self.metadata.put_nowait({name: rpcfw.metadata_values(name) for name in names})

    @rpcfw.method(oneway=True)
    async def notify(self) -> None:
        await self.send()

    @rpcfw.method(timeout_s=2000)
    async def send_all(self) -> None:
        await self.send()


@rpcfw.service
class Front:
    def __init__(self, action):
        self.action = action

    async def on_loop(self) -> None:
        if (result := self.action()) is not None:
            await result

    @rpcfw.in_thread
    def in_thread(self) -> None:
        self.action()


@contextlib.asynccontextmanager
async def served(service, scheme):
    async with rpcfw.serve(service, protocols=[CALLERS["grpc"].protocol()]) as server:
        yield f"{scheme}://127.0.0.1:{server.endpoint.port}"


@contextlib.asynccontextmanager
async def backend(scheme="tcp", *, is_sync=False, **options):
    async with served(mail := Mail(), scheme) as url, asyncio.timeout(30):
        if is_sync:
            client = await asyncio.to_thread(rpcfw.blocking.connect, url, timeout_s=CLIENT_S, **options)
            try:
                yield mail, client.stub(Mail)
            finally:
                await asyncio.to_thread(client.close)
        else:
            async with rpcfw.connect(url, timeout_s=CLIENT_S, **options) as client:
                yield mail, client.stub(Mail)


async def in_handler(action, scheme="tcp", *, is_sync=False, metadata=METADATA):
    async with served(Front(action), scheme) as url, rpcfw.connect(url, timeout_s=CALLER_S) as client:
        front = client.stub(Front).with_options(metadata=metadata)
        await (front.in_thread() if is_sync else front.on_loop())


def fails_once(handler):
    errors = [rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, "down", executed=False)]

    async def send(call):
        if errors:
            raise errors.pop()
        return await handler(call)

    return send


@both_schemes
@pytest.mark.parametrize("is_sync", [False, True])
async def test_only_a_call_with_a_reply_inherits_the_deadline(scheme, is_sync):
    async with backend(scheme, is_sync=is_sync) as (mail, stub):
        await in_handler(stub.send, scheme, is_sync=is_sync)
        assert await mail.timeouts.get() == CALLER_S
        await in_handler(stub.with_options(timeout_s=CLIENT_S).notify, scheme, is_sync=is_sync)
        assert await mail.timeouts.get() == CLIENT_S


@both_schemes
@pytest.mark.parametrize("is_sync", [False, True])
async def test_failback_keeps_the_metadata_but_not_the_deadline(scheme, is_sync):
    middleware = [failback := Failback(every_s=0.001), Propagate("tag"), fails_once]
    async with backend(scheme, is_sync=is_sync, middleware=middleware) as (mail, stub):
        await in_handler(stub.send, scheme, is_sync=is_sync)
        assert await mail.timeouts.get() == CLIENT_S
        assert await mail.metadata.get() == {"tag": ["a", "b, c"]}
        while failback.queued:  # the delivery may run on another loop
            await asyncio.sleep(0.001)


@pytest.mark.parametrize(
    ("name", "option_s", "rule", "expected_s"),
    [
        ("send_all", None, "", 2000),
        ("send_all", 500, "", 500),
        ("send", None, "retries = 0", CLIENT_S),
        ("send", None, "timeout_s = 300", 300),
        ("send", 500, "timeout_s = 300", 500),
        ("notify", None, "timeout_s = 300", 300),
    ],
)
async def test_failback_uses_the_timeout_that_applies_outside_a_handler(
    name, option_s, rule, expected_s, tmp_path
):
    path = tmp_path / "rules.toml"
    path.write_text(f'[rpcfw.rules.services."tests.Mail"]\n{rule}')
    failback = Failback(every_s=0.001)
    async with backend(middleware=[failback, fails_once], rules=TrafficRules(str(path))) as (mail, stub):
        await in_handler(getattr(stub.with_options(timeout_s=option_s), name))
        assert await mail.timeouts.get() == expected_s
        await asyncio.gather(*failback._queued)


async def test_a_timeout_rule_does_not_make_a_one_way_call_inherit_the_deadline(tmp_path):
    path = tmp_path / "rules.toml"
    path.write_text('[rpcfw.rules.services."tests.Mail"]\ntimeout_s = 300')
    async with backend(rules=TrafficRules(str(path))) as (mail, stub):
        await in_handler(stub.notify)
        assert await mail.timeouts.get() == 300


async def test_failback_keeps_a_timeout_that_middleware_has_set():
    def extend(handler):
        return lambda call: handler(msgspec.structs.replace(call, deadline=call.deadline + 100))

    async with backend(middleware=[extend, failback := Failback(every_s=0.001), fails_once]) as (mail, stub):
        await in_handler(stub.send)
        assert await mail.timeouts.get() == CALLER_S + 100
        await asyncio.gather(*failback._queued)


@both_schemes
@pytest.mark.parametrize("is_sync", [False, True])
async def test_after_reply_keeps_the_metadata_but_not_the_deadline(scheme, is_sync):
    async with backend(scheme, is_sync=is_sync, middleware=[Propagate("tag")]) as (mail, stub):
        await in_handler(lambda: rpcfw.after_reply(stub.send), scheme, is_sync=is_sync)
        assert await mail.timeouts.get() == CLIENT_S
        assert await mail.metadata.get() == {"tag": ["a", "b, c"]}


async def test_nested_work_keeps_the_tag_and_priority_unless_it_overrides_them_or_detaches():
    async def work():
        await stub.send()
        await stub.with_options(metadata={"tag": "own"}).send()
        with rpcfw.detached():
            await stub.send()

    critical = {":priority": [Priority.CRITICAL.metadata[":priority"]]}
    default = {":priority": [Priority.SHEDDABLE.metadata[":priority"]]}
    async with backend(middleware=[Propagate("tag"), PropagatePriority(Priority.SHEDDABLE)]) as (mail, stub):
        metadata = {"tag": "a", **Priority.CRITICAL.metadata}
        await in_handler(lambda: rpcfw.after_reply(rpcfw.after_reply, work), metadata=metadata)
        assert await mail.metadata.get() == {"tag": ["a"], **critical}
        assert await mail.metadata.get() == {"tag": ["own"], **critical}
        assert await mail.metadata.get() == default
        await in_handler(lambda: rpcfw.after_reply(stub.send), metadata={})
        assert await mail.metadata.get() == default
