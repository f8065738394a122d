"""Routes that combine response settings, guards, streams and forms."""

import asyncio
import dataclasses
from collections.abc import AsyncIterator
from typing import Annotated

import fastapi
import pydantic
import pytest

import rpcfw
from rpcfw import http
from tests.protocols.http.raw import serving


async def is_allowed(allowed: bool):
    for _ in range(3):
        await asyncio.sleep(0)
    return allowed


@rpcfw.service
class Api:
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
