"""The Sentry and structlog recipes keep each call's context apart, in every kind of method and protocol."""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import types
from collections.abc import AsyncIterator

import pytest
import sentry_sdk
import structlog
from sentry_sdk.integrations.logging import LoggingIntegration

import rpcfw
from rpcfw.auth import Login, Principal
from tests.docs.pages import ROOT, blocks_of
from tests.protocols.callers import CALLERS

METHODS = ["unary", "stream", "thread"]
CALLS = [(method, f"{method}-{number}") for method in METHODS for number in range(2)]


def recipe(page):
    """Run the first code block of a recipe, and return its names."""
    names = {}
    exec(next(blocks_of(ROOT / "docs" / "recipes" / page)).text, names)
    return types.SimpleNamespace(**names)


@rpcfw.service("Failing")
class Failing:
    """Each method calls `note` and fails. The async ones wait for each other in between."""

    def __init__(self, note):
        self._note, self._barrier = note, asyncio.Barrier(4)

    async def unary(self, user: str) -> str:
        self._note(user)
        await self._barrier.wait()
        raise ValueError(user)

    async def stream(self, user: str) -> AsyncIterator[str]:
        yield user
        self._note(user)
        await self._barrier.wait()
        raise ValueError(user)

    @rpcfw.in_thread
    def thread(self, user: str) -> str:
        self._note(user)
        raise ValueError(user)

    async def reject(self, user: str) -> str:
        raise rpcfw.RpcError(rpcfw.Code.NOT_FOUND, user)


async def call_natively(client, method, user):
    result = getattr(client.stub(Failing), method)(user)
    return [item async for item in result] if method == "stream" else await result


async def make_calls(protocol, note, *middleware):
    login = Login(lambda call: Principal(call.argument("user")))
    protocols = [caller.protocol() for caller in CALLERS.values()]
    async with (
        rpcfw.serve(Failing(note), middleware=[login, *middleware], protocols=protocols) as server,
        CALLERS.get(protocol, rpcfw.connect)(server.endpoint) as caller,
    ):
        calls = [
            caller.call((Failing, method), {"user": user})
            if protocol in CALLERS
            else call_natively(caller, method, user)
            for method, user in [*CALLS, ("reject", "nobody")]
        ]
        await asyncio.gather(*calls, return_exceptions=True)


@pytest.mark.parametrize("protocol", ["native", *CALLERS])
async def test_sentry_reports_each_error_once_with_the_context_of_its_call(protocol):
    # getsentry/sentry-python#5894, getsentry/sentry-python#120
    events = []

    class MemoryTransport(sentry_sdk.Transport):
        def capture_envelope(self, envelope):
            events.append(envelope.get_event())

    client = sentry_sdk.Client(
        release="1",
        transport=MemoryTransport(),
        default_integrations=False,
        integrations=[LoggingIntegration(level=None, event_level=logging.ERROR, breadcrumb_level=None)],
    )
    with contextlib.closing(client), sentry_sdk.isolation_scope() as scope:
        scope.set_client(client)
        await make_calls(
            protocol, lambda user: sentry_sdk.add_breadcrumb(message=user), recipe("sentry.md").sentry_scope
        )
    assert sorted((event["tags"]["rpc.method"], event["user"]["id"]) for event in events) == sorted(
        (f"Failing/{method}", user) for method, user in CALLS
    )
    for event in events:
        assert event["exception"]["values"][-1]["value"] == event["user"]["id"]
        assert [crumb["message"] for crumb in event["breadcrumbs"]["values"]] == [event["user"]["id"]]


async def test_sentry_events_have_no_local_variables():
    events = []

    class MemoryTransport(sentry_sdk.Transport):
        def capture_envelope(self, envelope):
            events.append(envelope.get_event())

    try:
        recipe("sentry.md").init_sentry(
            transport=MemoryTransport(),
            release="1",
            default_integrations=False,
            auto_enabling_integrations=False,
        )
        await make_calls("native", lambda user: None)
    finally:
        sentry_sdk.get_client().close()
        sentry_sdk.get_global_scope().set_client(None)
    frames = [frame for event in events for frame in event["exception"]["values"][0]["stacktrace"]["frames"]]
    assert frames
    assert not any(frame.get("vars") for frame in frames)


@pytest.mark.parametrize("protocol", ["native", *CALLERS])
async def test_structlog_lines_have_the_context_of_their_call(protocol, capsys, monkeypatch):
    # hynek/structlog#405, taskiq-python/taskiq#482, fastapi/fastapi#4696
    def note(user):
        structlog.contextvars.bind_contextvars(**{user: True})
        structlog.get_logger().info("noted")

    root = logging.getLogger()
    level = root.level
    with monkeypatch.context() as patch:
        patch.setattr(root, "handlers", [])
        try:
            recipe("structlog.md").configure_logging()
            await make_calls(protocol, note)
        finally:
            root.setLevel(level)
            structlog.reset_defaults()
    lines = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    users = {user for _, user in CALLS}
    for method, user in CALLS:
        own, failure = (line for line in lines if line.get("user") == user)
        assert own["rpc_method"] == failure["rpc_method"] == f"Failing/{method}"
        assert own["call_id"] == failure["call_id"]
        assert failure["exception"].endswith(f"ValueError: {user}")
        assert users & own.keys() == {user}
        assert users & failure.keys() == (set() if method == "thread" else {user})
