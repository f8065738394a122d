"""`Http(errors=...)`, with FastAPI as the reference for `fastapi_errors`."""

import dataclasses
import itertools
import tracemalloc
from collections.abc import AsyncIterator
from typing import Annotated, Literal

import fastapi
import httpx
import msgspec
import pydantic
import pytest

import rpcfw
from rpcfw import http
from rpcfw.auth import Login, StaticTokens
from rpcfw.http import Failure, Http, fastapi_errors
from tests.protocols.http.raw import serving


class Line(pydantic.BaseModel):
    sku: str = pydantic.Field(min_length=2, alias="SKU")
    amount: int = pydantic.Field(1, gt=0)

    @pydantic.field_validator("sku")
    @classmethod
    def check(cls, sku):
        if sku == "none":
            raise ValueError("sold out")
        return sku


class Order(pydantic.BaseModel):
    lines: list[Line]
    note: str


class Tagged(msgspec.Struct):
    sizes: list[int]


class Account(pydantic.BaseModel):
    name: str
    password: pydantic.SecretStr


class Gone(rpcfw.ServiceError, http_status=410):
    detail: dict[str, int]


@rpcfw.service
class Orders:
    @http.post("/whole/{number}")
    async def whole(
        self, number: int, order: Order, size: Annotated[int, fastapi.Query(alias="page-size", le=9)]
    ) -> None: ...

    @http.post("/keys/{number}")
    async def keys(
        self,
        number: int,
        lines: list[Line],
        note: Annotated[str, fastapi.Body()],
        tag: Annotated[list[int], fastapi.Query()] = [],  # noqa: B006
    ) -> None: ...

    @http.post("/form")
    async def form(self, a: Annotated[int, fastapi.Form()], b: Annotated[str, fastapi.Form()]) -> None: ...

    @http.post("/struct")
    async def struct(self, value: Tagged) -> None: ...

    async def accounts(self, value: dict[str, list[Account]]) -> None: ...

    @rpcfw.method(raises=[Gone])
    async def fail(self, how: str) -> AsyncIterator[int]:
        if how == "late":
            yield 1
        lost = rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, "lost", {"outcome": "unknown"})
        raise {"lost": lost, "bug": KeyError("secret")}.get(how, Gone({"since": 7}))


async def test_invalid_requests_get_the_same_responses_as_from_fastapi():
    app, orders = fastapi.FastAPI(), Orders()
    app.post("/whole/{number}")(orders.whole)
    app.post("/keys/{number}")(orders.keys)
    app.post("/form")(orders.form)
    bodies = [
        "",
        "{}",
        '{"note": 1,',
        '{"note": "", "lines": []}',
        '{"lines": [{}, {"SKU": "none", "amount": 0}, 7]}',
    ]
    queries = ["", "page-size=1", "page-size=10&tag=a&tag=b", "page-size=x"]
    requests = [
        (f"/{route}/{number}?{query}", {"content": body, "headers": {"content-type": "application/json"}})
        for route, number, query, body in itertools.product(["whole", "keys"], "1x", queries, bodies)
    ]
    requests += [("/form", {"data": {"a": "x"}}), ("/absent", {}), ("/openapi.json", {})]
    rpc = http.asgi(orders, http=Http(errors=fastapi_errors))
    ours, theirs = (
        httpx.AsyncClient(transport=httpx.ASGITransport(each), base_url="http://a") for each in (rpc, app)
    )
    async with rpc.lifespan(), ours, theirs:
        for url, options in requests:
            got, expected = await ours.post(url, **options), await theirs.post(url, **options)
            assert (got.status_code, got.json()) == (expected.status_code, expected.json()), (url, options)


async def test_the_hook_formats_every_kind_of_error():
    async with serving(Orders(), http=Http(errors=fastapi_errors)) as site:
        declared, bug, late = [await site.ask("/Orders/fail", {"how": how}) for how in ("", "bug", "late")]
        assert (declared.status, declared.json()) == (410, {"detail": {"since": 7}})
        assert (bug.status, bug.json()) == (500, {"detail": "internal server error"})
        assert late.lines()[1] == {"error": {"detail": {"since": 7}}}
        assert (await site.ask("/struct", {"sizes": [1, ""]})).json()["detail"][0]["loc"] == [
            "body",
            "sizes",
            1,
        ]
        forged = await site.ask("/form", b"", {"origin": "http://other", "content-type": None})
        assert (forged.status, [*forged.json()]) == (403, ["detail"])


async def test_unauthenticated_callers_do_not_see_invalid_fields():
    login = Login(StaticTokens({"token": rpcfw.Principal("ada")}))
    async with serving(Orders(), http=Http(errors=fastapi_errors), middleware=[login]) as site:
        response = await site.ask("/whole/x")
        assert (response.status, response.headers["www-authenticate"]) == (401, "Bearer")
        assert isinstance(response.json()["detail"], str)


@pytest.mark.slow_cases
@pytest.mark.parametrize(("key", "count"), [(1, 1), (1, 50_000), (100_000, 2000)])
async def test_listing_invalid_fields_takes_little_memory_and_shows_no_secrets(key, count):
    body = msgspec.json.encode({"value": {"k" * key: [{"password": "hunter2"}, *[{}] * count]}})
    async with serving(Orders(), http=Http(errors=fastapi_errors)) as site:
        await site.ask("/Orders/accounts", {"value": 1})
        tracemalloc.start()
        response = await site.ask("/Orders/accounts", body)
        peak = tracemalloc.get_traced_memory()[1]
        tracemalloc.stop()
    assert (response.status, b"hunter2" in response.body) == (422, False)
    assert peak < 30_000_000


async def test_a_hook_cannot_invite_the_retry_of_a_call_that_may_have_run():
    async with serving(Orders(), http=Http(errors=lambda failure: (503, failure.method.name))) as site:
        lost, declared = [await site.ask("/Orders/fail", {"how": how}) for how in ("lost", "")]
        assert (lost.status, declared.status, lost.json()) == (500, 503, "fail")


@pytest.mark.parametrize(
    "hook", [lambda _: 1 / 0, lambda _: (204, {}), lambda _: {}, lambda _: (400, object())]
)
async def test_a_broken_hook_is_logged_and_keeps_the_default_response(hook, caplog):
    async with serving(Orders(), http=Http(errors=hook)) as site:
        assert (await site.ask("/Orders/fail", {"how": ""})).json()["reason"] == "GONE"
    assert "the error hook" in caplog.text


@pytest.mark.parametrize("hook", ["fastapi", Orders().struct, lambda request, error: None])
def test_an_unusable_hook_is_rejected(hook):
    with pytest.raises(TypeError, match="must"):
        Http(errors=hook)


@dataclasses.dataclass
class Problem:
    title: str


def test_openapi_describes_the_responses_of_the_hook():
    def partial(failure: Failure) -> tuple[Literal[418], Problem] | None: ...

    def errors(hook):
        responses = http.openapi(Orders, http=Http(errors=hook))["paths"]["/form"]["post"]["responses"]
        schemas = {
            at: each["content"]["application/json"]["schema"] for at, each in responses.items() if at > "3"
        }
        return {
            at: [one["$ref"].split("/")[-1] for one in each.get("anyOf", [each])]
            for at, each in schemas.items()
        }

    assert errors(partial) == {"418": ["Problem", "RpcError"], "4XX": ["RpcError"], "5XX": ["RpcError"]}
    assert errors(fastapi_errors) == {
        "422": ["HTTPValidationError", "HTTPError"],
        "4XX": ["HTTPError"],
        "5XX": ["HTTPError"],
    }
