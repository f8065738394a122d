"""Routes that combine response settings, guards, streams and forms."""

import asyncio
import dataclasses
from collections.abc import AsyncIterator
from decimal import Decimal
from typing import Annotated, Any

import fastapi
import pydantic
import pytest

import rpcfw
from rpcfw import http
from tests.protocols.http.raw import request, serving
from tests.support.one_tenant import one_tenant_cache


async def is_allowed(allowed: bool) -> bool:
    for _ in range(3):
        await asyncio.sleep(0)
    return allowed


class Filter(pydantic.BaseModel, extra="forbid"):
    size: int


class Callback(pydantic.BaseModel, extra="allow"):
    event: str
    data: pydantic.Base64Bytes = b""


@rpcfw.service
class Api:
    @http.post("/callback", form=True)
    async def callback(self, event: Callback) -> str:
        return str(event)

    @http.get("/flat")
    async def flat(
        self, where: Annotated[Filter, http.Query()], page: Annotated[int, http.Query(alias="p")]
    ) -> int:
        return where.size * page

    @http.get("/quiet", media_type="text/event-stream")
    async def quiet(self) -> AsyncIterator[str]:
        yield await asyncio.Future()

    @http.post("/nested")
    async def nested(self, rows: list[pydantic.Json[list[Filter]]]) -> None: ...

    @http.get("/events", event_id=str)
    @rpcfw.guard(is_allowed)
    async def events(self, allowed: bool) -> AsyncIterator[int]:
        http.set_response(201)
        yield 1

    @http.get("/text", media_type="text/plain")
    async def text(self, status: int, charset: str = "utf-8") -> str:
        rpcfw.set_reply_metadata({"cache-control": "no-store"})
        http.set_response(status, {"Cache-Control": "public"})
        http.set_response(headers={"Content-Type": f"text/plain; charset={charset}"})
        return "é" if status == 200 else None

    @http.post("/file")
    async def file(self, file: http.File) -> str:
        return file.filename

    async def total(self, numbers: AsyncIterator[int]) -> int:
        return sum([each async for each in numbers])

    async def rows(self, rows: AsyncIterator[list[int]]) -> int:
        return len([each async for each in rows])


async def test_an_event_stream_sends_its_headers_after_its_guards():
    async with serving(Api()) as site:
        assert [(await site.ask(f"GET /events?allowed={each}")).status for each in (0, 1)] == [403, 201]


@pytest.mark.parametrize(
    ("query", "status", "caching"),
    [("200", 200, "public"), ("304", 304, "public"), ("200&charset=cp1252", 500, "no-store")],
)
async def test_an_error_keeps_only_the_reply_metadata(query, status, caching):
    async with serving(Api()) as site:
        response = await site.ask(f"GET /text?status={query}")
        assert (response.status, response.headers["cache-control"]) == (status, caching)


async def test_a_file_selects_a_form_and_its_name_can_be_latin_1():
    body = b'--b\r\nContent-Disposition: form-data; name="file"; filename="\xe9"\r\n\r\n1\r\n--b--\r\n'
    async with serving(Api()) as site:
        assert (
            await site.ask("/file", body, {"content-type": "multipart/form-data; boundary=b"})
        ).json() == "é"


async def test_an_array_is_a_whole_client_stream_unless_it_can_be_an_item():
    async with serving(Api()) as site:
        assert [(await site.ask(f"/Api/{name}", b" [2, 3]")).json() for name in ("total", "rows")] == [5, 1]
        assert (await site.ask("/Api/total", b"[2]\n[3]")).status == 400


@dataclasses.dataclass
class Options:
    dry_run: Annotated[bool, pydantic.Field(alias="dryRun")] = False


def paging(size: Annotated[int, http.Query()] = 1): ...


@pytest.mark.parametrize(
    "declared", [Annotated[Options, http.Query()], fastapi.UploadFile, Annotated[int, rpcfw.Depends(paging)]]
)
def test_a_declaration_that_requests_cannot_reach_is_rejected(declared):
    @rpcfw.service
    class Service:
        @http.post("/")
        async def run(self, value: declared) -> None: ...

    with pytest.raises(rpcfw.InterfaceError, match=r"alias|UploadFile|never receive"):
        rpcfw.serve(Service(), protocols=[http.Http()])


async def test_a_query_model_is_flat_beside_other_parameters():
    async with serving(Api(), http=http.Http(errors=http.fastapi_errors)) as site:
        assert (await site.ask("GET /flat?size=2&p=3")).json() == 6
        assert {each["loc"][1] for each in (await site.ask("GET /flat?p=x")).json()["detail"]} == {
            "p",
            "size",
        }
    assert [each["name"] for each in http.openapi(Api)["paths"]["/flat"]["get"]["parameters"]] == [
        "size",
        "p",
    ]


async def test_a_raw_event_stream_sends_its_headers_before_its_first_item():
    async with serving(Api()) as site:
        assert (await (await site.send(request("GET /quiet"))).head()).status == 200


async def test_a_response_without_a_result_is_replayed():
    async with serving(Api(), middleware=[one_tenant_cache()]) as site:
        for _ in range(2):
            assert (await site.ask("GET /text?status=303", b"", {"idempotency-key": "1"})).status == 303


@pytest.mark.parametrize(("count", "listed"), [(3, 3), (5000, 1)])
async def test_json_in_a_string_counts_towards_the_limit_for_listing_errors(count, listed):
    async with serving(Api(), http=http.Http(errors=http.fastapi_errors)) as site:
        assert len((await site.ask("/nested", [str([{}] * count)])).json()["detail"]) == listed


@pytest.mark.parametrize(
    ("form", "expected"),
    [
        (b"event={}&access_token=t", "event='{}' data=b'' access_token='t'"),
        (b"event=a&data=aGk%3D", "event='a' data=b'hi'"),
    ],
)
async def test_a_form_model_receives_each_field(form, expected):
    async with serving(Api()) as site:
        headers = {"content-type": "application/x-www-form-urlencoded"}
        assert (await site.ask("/callback", form, headers)).json() == expected


@dataclasses.dataclass
class Average:
    value: float | None
    other: Any


@pytest.mark.parametrize(
    ("declared", "result", "expected"),
    [
        (list[float], [Decimal("1.5")], [1.5]),
        (dict[str, float], {"a": Decimal("1.5")}, {"a": 1.5}),
        (list[Average], [Average(Decimal("1.5"), Decimal(2))], [{"value": 1.5, "other": "2"}]),
    ],
)
async def test_a_decimal_in_place_of_a_float_is_a_number(declared, result, expected):
    @rpcfw.service
    class Report:
        async def get(self) -> declared:
            return result

    async with serving(Report()) as site:
        assert (await site.ask("/Report/get")).json() == expected
