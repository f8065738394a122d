"""Aliases and forms are read as FastAPI reads them, and invalid ones never reach a handler as valid."""

import asyncio
import dataclasses
import sys
from collections.abc import AsyncIterator
from typing import Annotated, Protocol

import fastapi
import httpx
import msgspec
import pydantic
import pytest
from openapi_spec_validator import validate

import rpcfw
from rpcfw import http
from rpcfw._core.interface.contract import contract_schema
from rpcfw.errors import InterfaceError
from rpcfw.grpc import Grpc
from rpcfw_codegen.routes import route_changes
from tests.protocols.http.form_service import END, MULTIPART, Forms, part
from tests.protocols.http.raw import CHUNKED, chunk, request, serving


class Account(pydantic.BaseModel):
    user: str = pydantic.Field(alias="userName")
    age: int = 3
    tags: list[int] = []


def shown(value):
    if isinstance(value, list):
        return [*map(shown, value)]
    if hasattr(value, "filename"):
        return value.filename, value.content_type, value.file.read() if hasattr(value, "file") else value.data
    return value


def service_of(declared, route, *default):
    async def run(self, value: declared) -> str:
        return repr(shown(value))

    run.__defaults__ = default or None
    return rpcfw.service(type("Api", (), {"run": route(run)}))()


def client_of(app):
    return httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://localhost")


def texts(*keywords):
    return [
        {keyword: {name: value}}
        for keyword in keywords
        for name in ("a-b", "other")
        for value in ("7", "é&+", "")
    ]


PHOTO = ("a-b", ("é ;.png", b"\xff\r\n--\0", "image/png"))
FILES = [{"files": [PHOTO]}, {"files": {"other": b"\xff"}}, {}]
FORM, FILE = fastapi.Form(alias="a-b"), fastapi.File(alias="a-b")
QUERY, CHECK = fastapi.Query(alias="a-b"), pydantic.WrapValidator(lambda value, check: check(value))
CASES = [
    (Annotated[int, QUERY], None, texts("params")),
    (Annotated[list[int], QUERY], Annotated[list[int], http.Query(alias="a-b")], texts("params")),
    (Annotated[str, QUERY], Annotated[str, pydantic.Field(alias="a-b")], texts("params")),
    (Annotated[int, fastapi.Query(alias="from")], None, [{"params": {"from": 1}}]),
    (
        Annotated[Account, fastapi.Query()],
        Annotated[Account, http.Query()],
        [{"params": "userName=a&tags=1&tags=2"}],
    ),
    (Annotated[str, fastapi.Body(alias="a-b", embed=True)], None, [*texts("json"), {}, {"json": {"a-b": 1}}]),
    (Annotated[int, fastapi.Body(alias="a-b")], None, [{"json": 1}, {"json": "a"}]),
    (Annotated[int, FORM], None, [*texts("data"), {}, {"files": {"a-b": (None, "7")}}]),
    (Annotated[str, FORM], None, [*texts("data"), {"files": {"a-b": (None, "é\r\n")}}]),
    (Annotated[bool, FORM], None, [{"data": {"a-b": "on"}}]),
    (Annotated[list[str], FORM], None, [*texts("data"), {"data": {"a-b": ["", "b"]}}]),
    (
        Annotated[Account, fastapi.Form()],
        None,
        [{"data": {"userName": "a", "tags": [1, 2]}}, {"data": {"age": 1}}],
    ),
    (Annotated[bytes, FILE, pydantic.BeforeValidator(lambda value: value)], None, FILES),
    (Annotated[pydantic.StrictBytes, FILE], None, FILES),
    (Annotated[bytes, FILE], None, FILES),
    (Annotated[bytes, fastapi.File(alias="a-b", max_length=6), CHECK], None, FILES),
    (
        Annotated[fastapi.UploadFile, FILE],
        Annotated[http.File, FILE, CHECK],
        [*FILES, {"data": {"a-b": "a.png"}}],
    ),
    (
        Annotated[list[fastapi.UploadFile], FILE],
        Annotated[list[http.File], FILE],
        [*FILES, {"files": [PHOTO] * 2}],
    ),
]


@pytest.mark.slow_cases
@pytest.mark.parametrize("default", [(), (None,)])
@pytest.mark.parametrize(("theirs", "ours", "requests"), CASES)
async def test_a_handler_receives_the_same_values_as_in_fastapi(theirs, ours, requests, default):
    async def run(value: theirs):
        return repr(shown(value))

    run.__defaults__, app, ours = default or None, fastapi.FastAPI(), ours or theirs
    app.post("/")(run)
    service = service_of(ours | None if default else ours, http.post("/"), *default)
    rpc = http.asgi(service)
    async with rpc.lifespan(), client_of(rpc) as web, client_of(app) as reference:
        for options in requests:
            expected, actual = await reference.post("/", **options), await web.post("/", **options)
            assert actual.status_code == min(expected.status_code, 400), (options, actual.text)
            assert expected.is_error or actual.json() == expected.json()
            if expected.is_error and "a-b" in expected.json()["detail"][0]["loc"]:
                assert actual.json()["details"]["field"].startswith("a-b")
    described = [each["paths"]["/"]["post"] for each in (app.openapi(), http.openapi(service))]
    assert len({tuple(one["name"] for one in each.get("parameters", ())) for each in described}) == 1
    assert len({tuple(each.get("requestBody", {}).get("content", ())) for each in described}) == 1


async def test_only_rest_routes_use_aliases_even_if_the_implementation_declares_them():
    @rpcfw.service
    class Api(Protocol):
        async def run(self, a: int, b: int, c: int = 0) -> list[int]: ...

    class Served(Api):
        @http.post("/{Id}")
        async def run(
            self,
            a: Annotated[int, fastapi.Path(alias="Id")],
            b: Annotated[int, fastapi.Body(alias="b[]", embed=True)],
            c: Annotated[int, http.Query(alias="$c")] = 0,
        ) -> list[int]:
            return [a, b, c]

    async with serving(Served()) as site:
        packed = {"content-type": "application/msgpack", "accept": "application/json"}
        assert (await site.ask("/1?$c=3", msgspec.msgpack.encode({"b[]": 2}), packed)).json() == [1, 2, 3]
        assert (await site.ask("/Api/run", {"a": 1, "b": 2, "c": 3})).json() == [1, 2, 3]
        assert "as '$c'" in (await site.ask("/1?c=3", {"b[]": 2})).json()["message"]
        assert (await site.ask("/1", {"b[]": 2, "$c": 3})).json()["details"] == {"field": "$c"}


@pytest.mark.parametrize(
    ("alias", "form", "breaks"), [("value", False, False), ("v", False, True), (None, True, True)]
)
def test_check_reports_a_new_alias_or_form(alias, form, breaks):
    new = service_of(Annotated[int, pydantic.Field(alias=alias)], http.post("/", form=form))
    schemas = [
        {"Api": contract_schema(rpcfw.spec_of(type(each)))} for each in (service_of(int, http.post("/")), new)
    ]
    assert any(change.breaking for change in route_changes("Api", *schemas)) == breaks


@dataclasses.dataclass
class Renamed:
    size: Annotated[int, http.Query(alias="s")]


class WithFile(pydantic.BaseModel):
    file: http.File


@pytest.mark.parametrize(
    ("declared", "options", "message"),
    [
        (Annotated[int, pydantic.Field(validation_alias=pydantic.AliasChoices("a"))], {}, "one name"),
        (Annotated[Renamed, http.Query()], {}, "cannot rename"),
        (Annotated[int, http.Query], {}, "write Query"),
        (WithFile, {"form": True}, "make it a parameter"),
        (int, {"form": True, "body": "*"}, "cannot be combined"),
        (AsyncIterator[int], {"form": True}, "cannot be combined"),
        (int, {"event_id": "id"}, "returns a stream"),
        (int, {"media_type": "text/csv; charset=latin1"}, "UTF-8"),
        (int, {"media_type": "a/b\r\nc: d"}, "expected a media_type"),
        (int, {"status": 304}, "must return None"),
        (int, {"other_statuses": 201}, "must list"),
    ],
)
def test_a_declaration_that_cannot_take_effect_is_rejected(declared, options, message):
    with pytest.raises(InterfaceError, match=message):
        http.openapi(service_of(declared, http.post("/", **options)))


async def test_a_missing_parser_is_reported_at_startup(monkeypatch):
    monkeypatch.setitem(sys.modules, "python_multipart", None)
    with pytest.raises(InterfaceError, match="pip install"):
        async with serving(Forms()):
            pass


TITLE, DATA = part("title", b"t"), part("file", b"\r\n--bc", "a")


async def trickle(site, path, body):
    connection = await site.send(request(path, b"", MULTIPART | CHUNKED))
    for index in range(len(body) + 1):
        connection.write(chunk(body[index : index + 1]))
        await asyncio.sleep(0)
    return await connection.response()


@pytest.mark.parametrize("path", ["/small", "/large"])
async def test_only_a_complete_form_is_accepted(path):
    body = TITLE + DATA + part("submit", b"go") + END
    async with serving(service := Forms()) as site:
        invalid = (
            DATA * 2,
            part("file", b"", ""),
            part("title", b"\xff") + DATA,
            b"--b\r\na: b\r\n\r\n\r\n" + DATA,
        )
        for each in [*(body[:size] for size in range(len(body) - 2)), *(each + END for each in invalid)]:
            assert (await site.ask(path, each, MULTIPART)).status == 400
        assert (await site.ask(path, body, {"content-type": "multipart/form-data"})).status == 400
        assert (await site.ask(path, body, MULTIPART | {"origin": "https://other.example"})).status == 403
        assert (
            (await site.ask(path, {})).status
            == (await site.ask(f"/Forms{path}", body, MULTIPART)).status
            == 415
        )
        assert service.stored == []
        assert (await trickle(site, path, body)).json() == "t a  6"


@pytest.mark.slow
async def test_a_field_after_a_streamed_file_is_an_error():
    async with serving(service := Forms()) as site:
        for path in ("/large", "/unread"):
            response = await trickle(site, path, part("count", b"1") + DATA + TITLE + END)
            assert (response.status, response.json()["details"]) == (400, {"field": "title"})
        assert "before the file" in (await trickle(site, "/unread", DATA + END)).json()["message"]
        assert service.stored == []
        with pytest.raises(asyncio.IncompleteReadError):
            await trickle(site, "/progress", DATA + TITLE + END)
        large = part("count", b"1") + TITLE + part("file", bytes(5 << 20), "a") + END
        assert (await site.ask("/unread", large, MULTIPART)).json() == "t"


async def test_files_work_over_every_protocol():
    validate(http.openapi(Forms))
    async with rpcfw.serve(Forms(), protocols=[protocol := http.Http(), Grpc()]) as server:
        for scheme in ("tcp", "grpc"):
            async with rpcfw.connect(str(server.endpoint).replace("tcp", scheme)) as client:
                assert await client.stub(Forms).small(http.File("a", "b/c", b"\xff")) == " a b/c 1"
        async with httpx.AsyncClient(
            base_url=protocol.endpoints[0], http1=False, http2=True, trust_env=False
        ) as web:
            for path in ("/small", "/large"):
                assert (
                    await web.post(path, files={"file": ("a", bytes(200_000), "b/c")})
                ).json() == " a b/c 200000"
            headers = {"content-type": "b/c", "content-disposition": "attachment; filename*=UTF-8''%C3%A9"}
            assert (await web.put("/raw", content=b"x", headers=headers)).json() == " é b/c 1"


async def test_unusual_but_valid_requests_are_accepted():
    async with serving(service_of(str, http.get("/{value}"), "none")) as site:
        assert "paths" in (await site.ask("GET /openapi.json")).json()
        untyped = CHUNKED | {"content-type": None}
        assert (await site.ask("/Api/run", chunk(b""), untyped)).status == 200
        assert (await site.ask("/Api/run", chunk(b"{}") + chunk(b""), untyped)).status == 415
        assert (await site.ask("GET /a", b"", {"accept": "a/b,\t*/*", "content-encoding": ""})).status == 200
    async with serving(service_of(str, http.get("/"))) as site:
        assert (await site.ask("GET http://localhost?value=a/b")).json() == "'a/b'"
