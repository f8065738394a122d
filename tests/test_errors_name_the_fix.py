"""Errors for a wrong argument, result or declaration say what to write instead."""

import asyncio
import inspect
import sys
from unittest.mock import Mock

import pydantic
import pytest
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

import rpcfw
import rpcfw.blocking
import rpcfw.naming
from rpcfw._cli.call.arguments import read_arguments
from rpcfw._cli.output import CommandError
from rpcfw._cli.serve.app_loader import load, opened
from rpcfw._cli.values import ValueProblem
from rpcfw._protocols.calls.stub import Stub


class Row:
    id = 1


class Book(pydantic.BaseModel):
    id: int


class Shelf(pydantic.BaseModel):
    books: list[Book]


@rpcfw.service("tests.Library")
class Library:
    async def first(self) -> Book:
        return Row()

    async def every(self) -> list[Book]:
        return [Row()]

    async def shelf(self) -> Shelf:
        return {"books": [Row()]}

    async def number(self) -> Book:
        return 1

    async def add(self, book: Book, copies: int = 1) -> None: ...


class LibraryStub(Stub):
    service = rpcfw.spec_of(Library)


class Branch(Library):
    def __init__(self, city: str) -> None: ...


@pytest.mark.parametrize("serve", [rpcfw.serve, rpcfw.blocking.serve])
@pytest.mark.parametrize(
    ("arguments", "fix"),
    [((Library(), "tcp://127.0.0.1:0"), "listen="), (([Library()],), r"serve\(\*services\)")],
)
def test_serve_explains_an_address_or_a_list_among_the_services(serve, arguments, fix):
    with pytest.raises(rpcfw.InterfaceError, match=fix):
        serve(*arguments)


def test_a_service_may_be_a_list():
    class Catalog(Library, list): ...

    assert rpcfw.serve(Catalog()).specs[0].name == "tests.Library"


def test_a_client_is_not_awaitable():
    """Code that awaits a factory's result if it is awaitable must receive the client or its mock."""
    assert not inspect.isawaitable(rpcfw.connect("tcp://127.0.0.1:7000"))
    assert not inspect.isawaitable(Mock(spec=rpcfw.Client))


def test_a_blocking_client_explains_a_name_in_place_of_an_interface():
    with (
        rpcfw.blocking.connect("tcp://127.0.0.1:7000") as client,
        pytest.raises(rpcfw.InterfaceError, match=r"use stub\(Library\)"),
    ):
        client.stub("tests.Library")


@pytest.mark.parametrize(
    ("interface", "fix"), [(LibraryStub, "pass Library to `lookup`"), ("Library", "class, not its name")]
)
async def test_lookup_explains_a_stub_or_a_name_in_place_of_an_interface(interface, fix):
    async with rpcfw.naming.serve("tcp://127.0.0.1:0") as registry, rpcfw.serve(Library()) as server:
        url = f"rpcfw://127.0.0.1:{registry.endpoint.port}/library"
        async with rpcfw.naming.bind(url, server):
            with pytest.raises(rpcfw.InterfaceError, match=fix):
                await rpcfw.naming.lookup(url, interface).__aenter__()
            with pytest.raises(rpcfw.InterfaceError, match=fix):
                await asyncio.to_thread(rpcfw.blocking.lookup(url, interface).__enter__)


@pytest.mark.parametrize("method", ["first", "every", "shelf", "number"])
async def test_only_a_row_for_a_plain_model_names_from_attributes(method, caplog):
    async with rpcfw.serve(Library()) as server, rpcfw.connect(server.endpoint) as client:
        with pytest.raises(rpcfw.RpcError, match="does not match the declared type"):
            await getattr(client.stub(Library), method)()
    assert ("set from_attributes=True on Book" in caplog.text) == (method != "number")


class OwnSession(Session): ...


@pytest.mark.parametrize("session_class", [Session, AsyncSession, OwnSession])
def test_a_session_parameter_names_depends(session_class):
    class Books:
        async def count(self, session: session_class) -> int: ...

    with pytest.raises(rpcfw.InterfaceError, match=r"parameter 'session'.*rpcfw\.Depends"):
        rpcfw.service(Books)


@pytest.mark.parametrize("is_above", [False, True])
@pytest.mark.parametrize("decorate", [rpcfw.idempotent, rpcfw.method(timeout_s=600)])
def test_method_options_on_a_class_are_an_error(decorate, is_above):
    class Laser:
        async def tune(self) -> None: ...

    inner, outer = [rpcfw.service, decorate] if is_above else [decorate, rpcfw.service]
    with pytest.raises(rpcfw.InterfaceError, match="no effect on a class; move the decorator"):
        outer(inner(Laser))


def test_a_class_does_not_warn_without_options_or_if_it_is_no_service(caplog):
    @rpcfw.service
    @rpcfw.method
    class Laser:
        async def tune(self) -> None: ...

    @rpcfw.idempotent  # its instances have the option, and may wrap methods
    class Wrapper: ...

    assert not caplog.messages


@pytest.mark.parametrize("typed", [[], ["1"], ["id=1"], ["book.id=1"], ['{"id": 1}']])
def test_call_shows_how_to_write_a_model(typed):
    add = rpcfw.spec_of(Library).methods["add"]
    with pytest.raises(ValueProblem) as caught:
        read_arguments(add.schema, add.definitions, typed)
    assert """book='{"id": ...}'""" in str(caught.value)
    assert "book=1" not in str(caught.value)


def test_call_shows_no_model_for_a_misspelled_parameter():
    add = rpcfw.spec_of(Library).methods["add"]
    with pytest.raises(ValueProblem, match=r"'copis'; method signature: [^;]*; did you mean copies\?"):
        read_arguments(add.schema, add.definitions, ["copis=1"])


def test_call_suggests_a_similar_parameter_even_if_a_model_has_a_field_of_that_name():
    @rpcfw.service("tests.Loans")
    class Loans:
        async def lend(self, book: Book, ids: list[int]) -> None: ...

    lend = rpcfw.spec_of(Loans).methods["lend"]
    with pytest.raises(ValueProblem, match=r"write a model as JSON.*; did you mean ids\?"):
        read_arguments(lend.schema, lend.definitions, ["id=1"])


async def test_run_shows_a_factory_for_a_class_with_arguments():
    with pytest.raises(CommandError, match=r"def create\(\): return Branch\(\.\.\.\).*app\.py:create"):
        await opened(Branch).__aenter__()


@pytest.mark.parametrize("called", ["create()", "Branch('Oslo')"])
def test_run_shows_a_factory_for_a_target_with_parentheses(called, monkeypatch):
    monkeypatch.setattr("sys.path", [*sys.path])
    with pytest.raises(CommandError, match=f"without parentheses, as in {__name__}:create"):
        load(f"{__name__}:{called}")
