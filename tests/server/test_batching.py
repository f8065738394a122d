"""`batched`: how batches form, and that each caller keeps its own deadline, cancellation and error."""

import asyncio
import contextvars
import gc
import threading
import weakref

import numpy as np
import pytest

import rpcfw
from rpcfw import Code, InterfaceError, RpcError
from rpcfw.testing.memory import in_memory
from tests.protocols.callers import CALLERS, DeclaredError
from tests.support.virtual_time import now, virtual_time

tenant = contextvars.ContextVar("tenant", default="")


class Negative(rpcfw.ServiceError):
    number: int


@rpcfw.service
class Doubler:
    def __init__(self, cost_s=0):
        self.cost_s, self.batches, self.cancelled = cost_s, [], 0

    @rpcfw.method(raises=[Negative])
    async def double(self, number: int) -> int:
        return await self._double_many(number)

    @rpcfw.batched(max_size=3, max_wait_s=10, copy=False)
    async def _double_many(self, numbers):
        self.batches.append((round(now()) if self.cost_s else None, numbers))
        try:
            await asyncio.sleep(self.cost_s)
        except asyncio.CancelledError:
            self.cancelled += 1
            raise
        return [Negative(number) if number < 0 else 2 * number for number in numbers]


def batcher(function, max_size=2, max_wait_s=0):
    class Model:
        @rpcfw.batched(max_size=max_size, max_wait_s=max_wait_s, copy=False)
        async def run(self, items):
            return function(items)

    return Model().run


def outcomes(*calls):
    return asyncio.gather(*calls, return_exceptions=True)


async def start(*calls):
    tasks = [asyncio.create_task(call) for call in calls]
    await asyncio.sleep(0.1)
    return tasks


@virtual_time
async def test_full_batches_run_one_at_a_time_and_the_rest_waits_from_its_arrival():
    doubler = Doubler(cost_s=2)
    assert await outcomes(*map(doubler.double, range(7))) == [0, 2, 4, 6, 8, 10, 12]
    assert doubler.batches == [(0, [0, 1, 2]), (2, [3, 4, 5]), (10, [6])]


@virtual_time
async def test_later_items_do_not_extend_the_wait():
    doubler = Doubler(cost_s=1)
    tasks = await start(doubler.double(1))
    await asyncio.sleep(8)
    assert await outcomes(*tasks, doubler.double(2)) == [2, 4]
    assert doubler.batches == [(10, [1, 2])]


@virtual_time
async def test_cancelled_items_are_left_out():
    doubler = Doubler(cost_s=1)
    for task in await start(doubler.double(1), doubler.double(2)):
        task.cancel()
    await asyncio.sleep(20)
    first, second = await start(doubler.double(3), doubler.double(4))
    first.cancel()
    assert await second == 8
    assert doubler.batches == [(30, [4])]


@virtual_time
async def test_a_batch_is_cancelled_only_with_its_last_caller():
    doubler = Doubler(cost_s=5)
    tasks = await start(*map(doubler.double, range(6)))
    for task in tasks[:5]:
        task.cancel()
        await asyncio.sleep(0.1)
    assert await tasks[5] == 10
    assert doubler.cancelled == 1


@virtual_time
async def test_the_deadline_of_the_first_caller_does_not_affect_the_others():
    doubler = Doubler(cost_s=5)
    async with in_memory(doubler) as client:
        hurried, patient = rpcfw.with_options(client.stub(Doubler), timeout_s=1), client.stub(Doubler)
        tasks = await start(hurried.double(1))
        late, *rest = await outcomes(*tasks, patient.double(2), patient.double(3))
    assert (late.code, rest, len(doubler.batches)) == (Code.DEADLINE_EXCEEDED, [4, 6], 1)


@virtual_time
async def test_a_burst_of_timeouts_does_not_delay_later_calls():
    doubler = Doubler(cost_s=5)
    async with in_memory(doubler) as client:
        hurried = rpcfw.with_options(client.stub(Doubler), timeout_s=1)
        errors = await outcomes(*map(hurried.double, range(60)))
        assert {error.code for error in errors} == {Code.DEADLINE_EXCEEDED}
        await asyncio.sleep(1)
        assert await outcomes(*map(client.stub(Doubler).double, range(3))) == [0, 2, 4]


async def test_a_batch_has_no_current_call_and_no_context_of_a_caller():
    def look(items):
        with pytest.raises(LookupError):
            rpcfw.current_call()
        return [tenant.get()]

    run = batcher(look, max_size=1)

    @rpcfw.service
    class Tenants:
        async def seen(self) -> list[str]:
            tenant.set("acme")
            return [await run(0), tenant.get(), rpcfw.current_call().method.name]

    async with in_memory(Tenants()) as client:
        assert await client.stub(Tenants).seen() == ["", "acme", "seen"]


@pytest.mark.parametrize("caller", CALLERS.values(), ids=CALLERS)
async def test_protocols_share_a_batch_and_an_error_reaches_only_its_caller(caller):
    doubler, method = Doubler(), (Doubler, "double")
    async with (
        rpcfw.serve(doubler, protocols=[caller.protocol()]) as server,
        rpcfw.connect(server.endpoint) as client,
        caller(server.endpoint) as other,
    ):
        stub = client.stub(Doubler)
        good, bad, native = await outcomes(
            other.call(method, {"number": 1}), other.call(method, {"number": -1}), stub.double(2)
        )
    assert (good, type(bad), native, len(doubler.batches)) == (2, DeclaredError, 4, 1)


@pytest.mark.parametrize("error", [ValueError, SystemExit, asyncio.CancelledError])
async def test_an_exception_fails_its_batch_but_not_the_next_one(error):
    def fail_first(items):
        if 0 in items:
            raise error
        return items

    first, second, third = await outcomes(*map(batcher(fail_first), range(3)))
    assert (type(first).__name__, type(second).__name__, third) == (error.__name__, error.__name__, 2)


async def test_stop_iteration_as_a_result_fails_its_caller():
    first, second = await outcomes(*map(batcher(lambda items: [StopIteration(), 1]), range(2)))
    assert (type(first).__name__, second) == ("StopIteration", 1)


@pytest.mark.parametrize(
    ("result", "named"),
    [
        ([1], "a list of 1"),
        ([1] * 3, "a list of 3"),
        (None, "NoneType"),
        ("ab", "str"),
        ({1: 1, 2: 2}, "dict"),
    ],
)
async def test_a_result_that_does_not_match_the_batch_fails_every_caller(result, named):
    for error in await outcomes(*map(batcher(lambda items: result), range(2))):
        assert isinstance(error, RpcError)
        assert f"Model.run returned {named} for a batch of 2; return a list" in error.message


async def test_a_method_may_consume_its_list_and_return_an_array():
    run = batcher(lambda items: np.array([[items.pop(0)], [items.pop(0)]]))
    assert [row.tolist() for row in await outcomes(run(1), run(2))] == [[1], [2]]


async def test_a_blocking_method_runs_in_a_thread():
    class Model:
        @rpcfw.batched(max_size=8, max_wait_s=0, copy=False)
        def run(self, items):
            return [(len(items), threading.current_thread() is threading.main_thread())] * len(items)

    assert await outcomes(*map(Model().run, range(2))) == [(2, False)] * 2


@pytest.mark.slow
def test_instances_have_separate_batches_and_keep_no_state_between_event_loops():
    one, other = Doubler(), Doubler()

    async def use(*doublers):
        await asyncio.gather(*(each.double(number) for number in range(3) for each in doublers))

    for _ in range(2):
        asyncio.run(use(one, other))
    assert one.batches == other.batches == [(None, [0, 1, 2])] * 2
    assert vars(one).keys() == vars(Doubler()).keys()
    reference = weakref.ref(one)
    del one
    gc.collect()
    assert reference() is None


async def test_a_method_that_calls_itself_fails_instead_of_waiting_forever():
    class Model:
        @rpcfw.batched(max_size=1, max_wait_s=0, copy=False)
        async def run(self, items):
            return [await self.run(0)]

    with pytest.raises(RuntimeError, match="cannot call itself"):
        await Model().run(0)


@pytest.mark.parametrize(
    "option", [{"max_size": 0}, {"max_size": 2.5}, {"max_wait_s": -1}, {"max_wait_s": float("nan")}]
)
def test_invalid_options_are_rejected(option):
    ((name, value),) = option.items()
    with pytest.raises(ValueError, match=f"{name} must be .* got {value}"):
        rpcfw.batched(**{"max_size": 1, "max_wait_s": 0, "copy": False, **option})


@pytest.mark.parametrize(
    ("method", "hint"),
    [
        (lambda items: items, "`self` and one list"),
        (lambda self, texts, languages: texts, "tuple or a dataclass"),
        (lambda self, items: (yield items), "generator"),
        (staticmethod(lambda items: items), "instance method"),
        (rpcfw.in_process(lambda self, items: items), "remove @rpcfw.in_process"),
    ],
)
def test_unsuitable_methods_are_rejected(method, hint):
    with pytest.raises(InterfaceError, match=hint):
        rpcfw.batched(max_size=1, max_wait_s=0, copy=False)(method)


def test_a_batched_remote_method_is_rejected_at_startup():
    @rpcfw.service
    class Model:
        @rpcfw.batched(max_size=2, max_wait_s=0, copy=False)
        async def embed(self, texts: list[str]) -> list[int]:
            return [1] * len(texts)

    with pytest.raises(InterfaceError, match=r"await self\._embed_many\(item\)"):
        rpcfw.serve(Model())


async def test_after_reply_explains_that_a_batch_has_no_call():
    class Mailer:
        @rpcfw.batched(max_size=1, max_wait_s=0, copy=False)
        async def send(self, items):
            rpcfw.after_reply(print)

    with pytest.raises(LookupError, match="@batched method"):
        await Mailer().send(1)
