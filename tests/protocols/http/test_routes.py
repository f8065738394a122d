"""REST routes and error responses."""

import dataclasses
import datetime

import pydantic
import pytest

import rpcfw
from rpcfw import Code, InterfaceError, http
from tests.protocols.http.raw import serving


@dataclasses.dataclass
class Order:
    sku: str


@rpcfw.service
class Orders:
    @http.get("/orders/{number}")
    async def get(self, number: int, full: bool = False, day: datetime.date | None = None) -> str:
        return f"{number!r} {full} {day}"

    @http.get("/orders/search")
    async def search(self, tag: list[int] | None = None, like: Order | None = None, key: bytes = b"") -> str:
        return f"{tag} {like} {key.hex()}"

    @http.get("/names/{name}/x")
    @http.get("/files/{name:path}")
    async def name(self, name: str) -> str:
        return name

    @http.put("/orders/{number}", status=201)
    async def put(self, order: Order, number: int, note: str = "") -> str:
        return f"{number} {order.sku} {note}"

    @http.patch("/orders/{number}", body="*")
    async def patch(self, number: int, note: str) -> str:
        return f"{number} {note}"

    @http.delete("/orders/{number}", status=204)
    @http.post("/reset/{number}", status=205)
    async def delete(self, number: int) -> None: ...


@pytest.mark.parametrize(
    ("target", "body", "status", "result"),
    [
        ("GET /orders/7?full=true&day=2024-02-29&other=1", b"", 200, "7 True 2024-02-29"),
        ("GET /orders/search?tag=1&tag=2", b"", 200, "[1, 2] None "),
        (
            "GET /orders/search?like=%7B%22sku%22:%22a%22%7D&key=%2F%2F8%3D",
            b"",
            200,
            "None Order(sku='a') ffff",
        ),
        ("GET /names/a%2Fb%3A%2F%252F+%C3%A9/x", b"", 200, "a/b:/%2F+é"),
        ("GET /files/a/b:c", b"", 200, "a/b:c"),
        ("PUT /orders/7?note=a+b", {"sku": "tea"}, 201, "7 tea a b"),
        ("PATCH /orders/7", {"note": "a"}, 200, "7 a"),
        ("/Orders/get", {"number": 7}, 200, "7 False None"),
    ],
)
async def test_parameters_come_from_the_path_the_query_and_the_body(target, body, status, result):
    async with serving(Orders()) as site:
        response = await site.ask(target, body)
    assert (response.status, response.json()) == (status, result)


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("target", "body", "status", "field"),
    [
        ("GET /orders/seven", b"", 400, "number"),
        ("GET /orders/7?full=maybe", b"", 400, "full"),
        ("GET /orders/7?full=1&full=0", b"", 400, "full"),
        ("GET /orders/search?tag=1&tag=x", b"", 400, "tag[1]"),
        ("PUT /orders/7", b"", 400, "order"),
        ("PUT /orders/7", b'{"sku":"a"},"number":8', 400, None),
        ("GET /files/%ff", b"", 400, None),
        ("GET /orders/7/8", b"", 404, None),
        ("OPTIONS *", b"", 404, None),
        ("GET /Orders/get", b"", 405, None),
    ],
)
async def test_an_invalid_request_gets_a_specific_error(target, body, status, field):
    async with serving(Orders()) as site:
        response = await site.ask(target, body)
    assert (response.status, response.json()["details"].get("field")) == (status, field)
    assert response.headers.get("allow") == ("POST" if status == 405 else None)


async def test_statuses_204_and_205_have_no_body():
    async with serving(Orders()) as site:
        connection = await site.connect()
        responses = [await connection.ask(target) for target in ("DELETE /orders/7", "/reset/7")]
    assert [(each.status, each.headers.get("content-length")) for each in responses] == [
        (204, None),
        (205, "0"),
    ]


@pytest.mark.parametrize(
    ("route", "message"),
    [
        (lambda: http.get("orders"), "must start with '/'"),
        (lambda: http.get("/orders?a=1"), "query string"),
        (lambda: http.get, "requires a path"),
        (lambda: http.get("/a", status=404), "from 200 to 399"),
        (lambda: http.get("/{other}"), "not a parameter"),
        (lambda: http.get("/{order}"), "single value"),
        (lambda: http.post("/a", body="other"), "body='other'"),
        (lambda: http.post("/a", status=204), "must return None"),
        (lambda: http.get("/orders/{key}"), "both have the route"),
    ],
)
def test_an_invalid_route_is_reported_before_the_server_starts(route, message):
    def declare():
        @rpcfw.service
        class Other:
            @route()
            async def get(self, key: int, order: Order) -> int: ...

        rpcfw.serve(Orders(), Other(), protocols=[http.Http()])

    with pytest.raises(InterfaceError, match=message):
        declare()


class HTTPProblem(rpcfw.ServiceError):
    order: Order


class Missing(HTTPProblem, code=Code.NOT_FOUND, reason="NO_ORDER"): ...


class Gone(Missing, http_status=410): ...


class LongGone(Gone): ...


class WrongPassword(rpcfw.ServiceError):
    password: pydantic.SecretStr


async def response_to(error):
    @rpcfw.service
    class Failing:
        @rpcfw.method(raises=[HTTPProblem, Missing, Gone, LongGone, WrongPassword])
        async def fail(self) -> None:
            raise error

    async with serving(Failing()) as site:
        return await site.ask("/Failing/fail")


@pytest.mark.parametrize(
    ("error", "status", "code", "reason"),
    [
        (HTTPProblem, 400, "UNKNOWN", "HTTP_PROBLEM"),
        (Missing, 404, "NOT_FOUND", "NO_ORDER"),
        (Gone, 410, "NOT_FOUND", "GONE"),
        (LongGone, 410, "NOT_FOUND", "LONG_GONE"),
    ],
)
async def test_class_keywords_describe_a_declared_error(error, status, code, reason):
    response = await response_to(error(Order("tea")))
    body = response.json()
    assert (response.status, body["code"], body["reason"]) == (status, code, reason)
    assert body["details"] == {"order": {"sku": "tea"}}


@pytest.mark.parametrize("keywords", [{"code": 404}, {"reason": "not found"}, {"http_status": 200}])
def test_an_invalid_class_keyword_is_rejected(keywords):
    with pytest.raises(InterfaceError, match=f"{next(iter(keywords))} must be"):
        type("Invalid", (rpcfw.ServiceError,), {}, **keywords)


async def test_undeclared_exceptions_and_secret_fields_reveal_nothing():
    response = await response_to(KeyError("hunter2"))
    assert (response.status, response.json()["message"], response.json()["details"]) == (
        500,
        "internal server error",
        {},
    )
    response = await response_to(WrongPassword(pydantic.SecretStr("hunter2")))
    assert (response.status, b"hunter2" in response.body) == (400, False)


async def test_every_code_has_a_status_and_a_retry_delay_becomes_a_header():
    assert set(http.STATUS_OF) == set(Code)
    response = await response_to(rpcfw.RpcError(Code.RESOURCE_EXHAUSTED, "\ud800", {"retry_after_s": 1.5}))
    assert (response.status, response.headers["retry-after"]) == (429, "2")
