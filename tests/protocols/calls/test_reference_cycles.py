"""A finished call is freed without the garbage collector, for every outcome."""

from __future__ import annotations

import asyncio
import gc
import weakref

import pytest

from rpcfw import CallKind, with_options
from tests.protocols.calls.conftest import Served
from tests.support.contract import Step, call

pytestmark = pytest.mark.usefixtures("small_heap")
KIND = pytest.mark.parametrize("kind", list(CallKind), ids=lambda kind: kind.value.replace(" ", "_"))
TURNS_TO_END = 10


@pytest.mark.long_cases
@pytest.mark.slow_cases
@KIND
@pytest.mark.parametrize("step", [Step.DECLARED, Step.UNDECLARED, Step.REFUSE, Step.WAIT])
async def test_a_caught_call_error_is_freed_without_the_garbage_collector(
    served: Served, kind: CallKind, step: Step
) -> None:
    stub = with_options(served.stub, timeout_s=0.05) if step is Step.WAIT else served.stub

    async def failed() -> weakref.ref[Exception]:
        try:
            await call(stub, kind, step)
        except Exception as error:
            return weakref.ref(error)
        raise AssertionError("the call did not fail")

    await served.stub.nothing()  # connects, however long that takes
    await failed()
    gc.collect()
    gc.disable()
    try:
        error = await failed()
        for _ in range(TURNS_TO_END):
            await asyncio.sleep(0)
        assert error() is None
    finally:
        gc.enable()
