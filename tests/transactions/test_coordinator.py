"""The coordinator's log writes and deliveries, on virtual time and without a database."""

import asyncio
import types

import pytest

from rpcfw import Code, RpcError
from rpcfw.transactions.coordinator.active import ActiveTransactions
from rpcfw.transactions.coordinator.delivery import deliver
from rpcfw.transactions.coordinator.machine import Branch, State, follow, pending, tell
from tests.support.virtual_time import virtual_time

SCHEME = types.SimpleNamespace(step=follow, messages=lambda state: ())


class UnconfirmedLog:
    """Stores each write, and then reports a failure."""

    def __init__(self):
        self.states = {}

    async def start(self):
        return None, [*self.states.values()]

    async def write(self, changes):
        self.states |= {state.gid: state for state, _ in changes}
        raise ConnectionResetError

    async def read(self, gid):
        return self.states.get(gid)

    async def prune(self, keep_s):
        return False


@virtual_time
async def test_a_failed_write_is_reported_and_the_log_is_read_again_without_another_event():
    async with ActiveTransactions(UnconfirmedLog(), lambda gid: SCHEME, None, 1000) as active:
        with pytest.raises(RpcError, match="UNAVAILABLE: the log cannot be written"):
            await active.post("order", State("order", 1000))
        await asyncio.sleep(60)
        assert [*active.states] == ["order"]


@virtual_time
async def test_only_a_timeout_doubles_the_timeout_of_the_next_attempt():
    [message] = pending(tell(State("order", 1000, branches=(Branch("a", "Shop/pay"),)), "undo", "aborted"))
    active = types.SimpleNamespace(is_pending=lambda message: bool(codes))
    codes, timeouts = [Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED, Code.UNAVAILABLE], []

    async def send(timeout_s):
        timeouts.append(timeout_s)
        raise RpcError(codes.pop(0), "no reply")

    await deliver(message, active, send, timeout_s=1, retry_s=1000)
    assert timeouts == [1, 1, 2]
