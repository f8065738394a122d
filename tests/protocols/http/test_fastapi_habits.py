"""Declarations and requests that work in FastAPI either work here or fail with an explanation."""

import dataclasses
from typing import Annotated

import fastapi
import pydantic
import pytest

import rpcfw
from rpcfw import InterfaceError, http
from rpcfw.auth import Login, StaticTokens
from tests.protocols.http.raw import serving


def service_with(declared, route=http.get("/items")):  # noqa: B008  # the decorator is immutable
    @rpcfw.service
    class Items:
        @route
        async def find(self, user: declared) -> int:
            return user

    return Items()


@pytest.mark.parametrize("name", ["Depends", "Security", "Header", "Cookie", "Form", "File"])
async def test_fastapi_parameter_sources_are_rejected_at_startup(name):
    declared = Annotated[int, getattr(fastapi, name)()]
    message = rf"Items.find. parameter 'user'(:| uses) FastAPI's {name}\(\)"
    with pytest.raises(InterfaceError, match=message):
        http.openapi(service_with(declared | None))
    with pytest.raises(InterfaceError, match=message):
        async with serving(service_with(declared, route=lambda method: method)):
            pass


@pytest.mark.parametrize("field", [pydantic.Field, fastapi.Query])
async def test_a_rest_route_reads_an_alias_or_else_the_name(field):
    async with serving(service_with(Annotated[int, field(alias="userId")])) as site:
        assert (await site.ask("GET /items?userId=2")).json() == 2
    async with serving(service_with(Annotated[int, field(ge=1)])) as site:
        assert (await site.ask("GET /items?user=2")).json() == 2


@dataclasses.dataclass(frozen=True)
class Filter:
    limit: int = 10
    page: int = 1


class Paging(pydantic.BaseModel):
    page_size: int = pydantic.Field(5, alias="pageSize")


class TooBroad(rpcfw.ServiceError):
    filters: list[Filter]
    maximum: int = 5


@rpcfw.service
class Search:
    @http.get("/search")
    async def search(self, f: Filter = Filter(), page: int = 0, paging: Paging | None = None) -> list[int]:
        return [f.limit, page]

    @rpcfw.method(raises=[TooBroad])
    async def check(self, f: Filter) -> None:
        raise TooBroad([f])


async def test_a_field_of_a_message_is_not_a_query_parameter():
    async with serving(Search()) as site:
        response = await site.ask("GET /search?limit=3")
        assert (response.status, response.json()["details"]) == (400, {"field": "limit"})
        assert '?f={"limit":...}' in response.json()["message"]
        assert (await site.ask("GET /search?pageSize=3")).status == 400
        assert (await site.ask("GET /search?f=%7B%22limit%22:3%7D&page=2&other=1")).json() == [3, 2]


async def test_a_declared_error_includes_the_defaults_of_its_dataclasses():
    async with serving(Search()) as site:
        response = await site.ask("/Search/check", {"f": {"page": 2}})
    assert response.json()["details"] == {"filters": [{"limit": 10, "page": 2}], "maximum": 5}


async def test_a_request_without_a_token_is_told_which_header_to_send():
    async with serving(
        Search(), middleware=[Login(StaticTokens({"secret": rpcfw.Principal("ada")}))]
    ) as site:
        response = await site.ask("GET /search")
    assert (response.status, b"Authorization: Bearer" in response.body) == (401, True)


@pytest.mark.parametrize(
    ("declared", "fix"),
    [(fastapi.Request, "current_request"), (fastapi.responses.HTMLResponse, "set_response")],
)
def test_starlettes_request_and_response_are_rejected_with_their_replacement(declared, fix):
    with pytest.raises(InterfaceError, match=fix):
        service_with(declared)
