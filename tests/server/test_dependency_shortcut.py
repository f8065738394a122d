"""A call whose async providers need no scope has the same steps and outcome as a call with a scope."""

import asyncio
import contextlib
import functools
import random

import rpcfw
from rpcfw._server import dependencies
from rpcfw._server.executors import Executors
from rpcfw._server.skeleton import handler_of
from rpcfw.auth import requires
from rpcfw.testing import override_dependency
from tests.seed import seeded_rng


@requires("admin")
class Restricted:
    """A value whose access rule nothing would enforce."""


def by_keyword(function):
    @functools.wraps(function)
    async def wrapper(**keywords):
        return await function(**keywords)

    return wrapper


async def steps_of(seed):
    """Run random calls to a random method. Return all that happens, and the handler's name."""
    rng, log, overrides = random.Random(seed), [], contextlib.ExitStack()

    async def items(name):
        try:
            yield name
        except BaseException as error:
            log.append(("exit", name, type(error)))
            raise
        log.append(("exit", name))

    async def produce(name):
        log.append(name)
        kind = rng.choice(["text"] * 6 + ["none", "items", "manager", "restricted", "error", "override"])
        if kind == "error":
            raise LookupError(name)
        if kind == "override":
            overrides.enter_context(override_dependency(providers[1], replacement))
        await asyncio.sleep(0)
        makers = {"items": items, "manager": contextlib.asynccontextmanager(items), "none": lambda _: None}
        return Restricted() if kind == "restricted" else makers.get(kind, str)(name)

    def provider_of(name):
        async def plain():
            return await produce(name)

        async def with_call(call: rpcfw.Call):
            return await produce(f"{name} of {call.method.name}")

        async def after_default(other: str = "default", call: rpcfw.Call | None = None):
            return await produce(f"{name} {other} {call is None}")

        return rng.choice([plain, with_call] * 4 + [after_default, by_keyword(with_call)])

    providers = [provider_of("first"), provider_of("second")]

    async def replacement(first=rpcfw.Depends(providers[0])):
        return f"replaced after {first}"

    one = rpcfw.Depends(providers[0], use_cache=rng.random() < 0.9)
    two = rpcfw.Depends(providers[rng.random() < 0.9])

    async def run(self, number: int = 5, first: str = one, second: str = two) -> str:
        log.append(("run", number, first, second))
        if number == 0:
            raise ZeroDivisionError
        return "done"

    service = rpcfw.service("Random")(type("Random", (), {"run": run}))
    method = rpcfw.spec_of(service).methods["run"]
    handler = handler_of(service(), method, Executors(1, 1))
    for _ in range(12):
        with overrides:
            try:
                log.append(await handler(rpcfw.Call(method, rng.choice([(), (0,), (1,), (1,), (1,)]))))
            except (LookupError, ZeroDivisionError, rpcfw.InterfaceError) as error:
                log.append(repr(error))
    return log, handler.__name__


async def test_calls_have_the_same_steps_with_and_without_a_scope(monkeypatch):
    rng, names = seeded_rng(), set()
    for seed in [rng.random() for _ in range(50)]:
        found, name = await steps_of(seed)
        names.add(name)
        with monkeypatch.context() as patch:
            patch.setattr(dependencies, "_without_scope", lambda *arguments: arguments[-1])
            assert await steps_of(seed) == (found, "run")
    assert names == {"run", "run_without_scope"}


async def test_a_bound_method_overrides_the_provider_that_its_class_declares():
    @rpcfw.service
    class Rooms:
        async def _database(self):
            return "real"

        async def name(self, database=rpcfw.Depends(_database)) -> str:
            return database

    async with rpcfw.serve(rooms := Rooms()) as server, rpcfw.connect(server.endpoint) as client:
        with override_dependency(rooms._database, lambda: "fake"):
            assert await client.stub(Rooms).name() == "fake"
        assert await client.stub(Rooms).name() == "real"
