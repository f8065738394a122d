"""Programs that must behave alike on every version of Python, although the standard library differs."""

import asyncio
import contextlib
import dataclasses
import functools
import importlib
import inspect
import pkgutil
import typing

import httpx
import pytest
from google.protobuf.wrappers_pb2 import BytesValue

import rpcfw
import rpcfw.config
import rpcfw.grpc
import rpcfw.http
import rpcfw.transactions
from rpcfw._core.checks.function_bodies import returns_nothing, yields_nothing
from rpcfw._core.custom_types.message_json import reader_of
from rpcfw._core.runtime.shielding import shielded
from rpcfw.transport import MemoryTransport


def undocumented_service():
    """Return a new service, because Python 3.15 generates the docstring of a dataclass when it is first read."""

    @dataclasses.dataclass
    class Item:
        name: str

    @rpcfw.service
    class Shop:
        async def echo(self, item: Item) -> Item:
            return item

    return Shop()


async def test_grpc_serves_a_dataclass_without_a_docstring():
    async with rpcfw.serve(undocumented_service(), protocols=[rpcfw.grpc.Grpc()]) as server:
        assert server.endpoints


async def test_openapi_describes_a_dataclass_without_a_docstring():
    app = rpcfw.http.asgi(undocumented_service())
    async with app.lifespan(), httpx.AsyncClient(transport=httpx.ASGITransport(app)) as client:
        document = (await client.get("http://localhost/openapi.json")).json()
    assert "description" not in document["components"]["schemas"]["Item"]


def test_a_service_can_be_a_dataclass_without_a_docstring():
    @rpcfw.service
    @dataclasses.dataclass
    class Counter:
        count: int = 0

        async def get(self) -> int:
            return self.count

    assert list(rpcfw.spec_of(Counter).methods) == ["get"]


def test_a_missing_return_is_detected():
    async def forgetful(handler):
        await handler()

    async def constant(handler):
        await handler()
        return True

    assert returns_nothing(forgetful)
    assert not returns_nothing(constant)


def passing_on(function):
    @functools.wraps(function)
    def wrapper(*arguments):
        return function(*arguments)

    return wrapper


@pytest.mark.parametrize("decorate", [rpcfw.in_thread, rpcfw.in_process, passing_on])
def test_a_decorator_keeps_annotations_that_were_assigned(decorate):
    def double(self, number):
        return 2 * number

    double.__annotations__ = {"number": int, "return": int}
    service = rpcfw.service(type("Generated", (), {"double": decorate(double)}))
    assert [each.name for each in rpcfw.spec_of(service).methods["double"].parameters] == ["number"]


class Refusing(MemoryTransport):
    """Refuses a connection once the test allows it."""

    def __init__(self):
        super().__init__()
        self.attempt = asyncio.get_running_loop().create_future()
        self.may_refuse = asyncio.Event()

    async def connect(self, endpoint, receiver):
        self.attempt.set_result(asyncio.current_task())
        await self.may_refuse.wait()
        raise ConnectionRefusedError


async def test_an_abandoned_connection_attempt_logs_no_error(caplog):
    transport, service = Refusing(), type(undocumented_service())
    async with rpcfw.connect("mem://shop", transports={"mem": transport}, middleware=[]) as client:
        call = asyncio.ensure_future(client.stub(service).echo({"name": "pen"}))
        attempt = await transport.attempt
        call.cancel()
        await asyncio.wait([call])
        transport.may_refuse.set()
        await asyncio.wait([attempt])
    assert not [record for record in caplog.records if record.levelname == "ERROR"]


@pytest.mark.parametrize("turns", [0, 1])
async def test_a_cancelled_waiter_leaves_a_shared_future_to_the_others(turns, caplog):
    shared = asyncio.get_running_loop().create_future()
    cancelled, remaining = shielded(shared), shielded(shared)
    cancelled.cancel()
    for _ in range(turns):
        await asyncio.sleep(0)
    shared.set_exception(KeyError())
    with pytest.raises(KeyError):
        await remaining
    assert not caplog.records


async def test_cancelling_a_shared_future_cancels_its_waiters():
    shared = asyncio.get_running_loop().create_future()
    waiter = shielded(shared)
    shared.cancel()
    await asyncio.wait([waiter])
    assert waiter.cancelled()


@pytest.mark.parametrize("keyword", ["def", "async def"])
@pytest.mark.parametrize(
    ("body", "expected"),
    [
        ("yield", True),
        ("yield None", True),
        ("with lock: yield", True),
        ("try: yield\n finally: close()", True),
        ("if lock: yield\n else: yield", True),
        ("for each in lock: check(each)\n yield", True),
        ("if lock: raise KeyError\n yield", True),
        ("try: check()\n except KeyError: pass\n yield", True),
        ("WAIT check()\n yield\n WAIT close()", True),
        ("yield find()", False),
        ("yield WAIT find()", False),
        ("yield user or None", False),
        ("yield user if lock else None", False),
        ("if lock: yield\n else: yield user", False),
    ],
)
def test_a_bare_yield_is_recognized(keyword, body, expected):
    body = body.replace("WAIT", "" if keyword == "def" else "await").replace("\n  ", "\n ").strip()
    exec(f"{keyword} guard():\n {body}", names := {})
    assert yields_nothing(names["guard"]) == expected


@pytest.mark.parametrize("cls", [rpcfw.config.Config, rpcfw.transactions.Topic])
def test_the_type_hints_of_a_generic_class_can_be_read(cls):
    methods = [each for each in vars(cls).values() if inspect.isfunction(each)]
    (variable,) = cls.__type_params__
    hints = [hint for method in methods for hint in typing.get_type_hints(method).values()]
    assert type[variable] in hints


@pytest.mark.parametrize("text", ["+/8=", "+/8", "-_8=", "-_8", "+/\r\n8=\n"])
def test_both_alphabets_of_base64_are_read_without_a_warning(text):
    assert reader_of(BytesValue.DESCRIPTOR, True)(text) == {"value": b"\xfb\xff"}


def public_callables():
    modules = [each.name for each in pkgutil.walk_packages(rpcfw.__path__, "rpcfw.") if "._" not in each.name]
    for module in map(importlib.import_module, ["rpcfw", *modules]):
        for name in getattr(module, "__all__", [each for each in vars(module) if not each.startswith("_")]):
            value = getattr(module, name)
            if not str(getattr(value, "__module__", "")).startswith("rpcfw"):
                continue
            yield value
            if inspect.isclass(value):
                members = [member for key, member in vars(value).items() if not key.startswith("_")]
                yield from (getattr(member, "fget", member) for member in members)


def test_every_public_signature_can_be_read():
    """`inspect.signature` evaluates annotations, which fails for a name that is only imported for type checkers."""
    readable = []
    for each in filter(callable, public_callables()):
        with contextlib.suppress(ValueError):  # an exception class or an enum may have no signature
            readable.append(inspect.signature(each))
    assert inspect.signature(rpcfw.connect) in readable
