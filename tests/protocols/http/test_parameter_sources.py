"""Each parameter is read from the same place as in FastAPI, and a value in any other place is never dropped."""

import dataclasses
import itertools
import json
from http import HTTPStatus
from typing import Annotated, Literal
from urllib.parse import urlencode

import fastapi
import httpx
import msgspec
import pydantic
import pytest
from fastapi import Body, Path, Query

import rpcfw
from rpcfw import http
from rpcfw.grpc import Grpc
from tests.protocols.http.raw import serving
from tests.protocols.http.test_routes import Orders


class Page(pydantic.BaseModel):
    size: int = pydantic.Field(5, gt=0, alias="pageSize")
    tags: list[int] = []


class ClosedPage(Page, extra="forbid"): ...


class OpenPage(Page, extra="allow"): ...


class RenamedPage(Page):
    @pydantic.model_validator(mode="before")
    @classmethod
    def accept_old_names(cls, data):
        return {"pageSize": len(data["other"])} if "other" in data else data.get("a", data)


class SplitPage(Page):
    @pydantic.field_validator("tags", mode="before")
    @classmethod
    def split(cls, texts):
        return [part for text in texts for part in text.split(",")]


class FilledPage(Page):
    serial: int = pydantic.Field(default_factory=itertools.count().__next__)

    @pydantic.model_validator(mode="before")
    @classmethod
    def fill(cls, data):
        return {"pageSize": 3, **data}


class Search(Page, populate_by_name=True):
    a: str = ""


class Envelope(pydantic.BaseModel):
    size: int = pydantic.Field(5, validation_alias=pydantic.AliasPath("a", "size"))


PAGES = [{"pageSize": 2, "tags": [1]}, {"pageSize": 0}, {"pageSize": 2, "other": "x"}]
TYPES = [
    (int, {"gt": 0}, 9, [1, -1]),
    (str | None, {"pattern": "^x"}, None, ["x", "y"]),
    (list[int] | None, {"max_length": 2}, None, [[1, 2], [1, 2, 3]]),
    *((model, {}, model(), PAGES) for model in (Page, ClosedPage, OpenPage)),
]
MARKERS = {
    "Query": Query,
    "Body": Body,
    "embed": lambda **options: Body(embed=True, **options),
    "Path": Path,
}


def service_of(route, first, second=int, defaults=(0,)):
    async def run(self, a: first, b: second) -> str:
        return repr((a, b))

    run.__defaults__ = defaults
    return rpcfw.service(type("S", (), {"run": route(run)}))()


def declarations(name):
    """Yield the types of two parameters, their defaults, and values for the first one."""
    for (declared, rules, default, values), second in itertools.product(TYPES, (int, Annotated[int, Body()])):
        if name == "Path" and declared is not int:
            continue
        if name == "Query" and values is PAGES and second is int:  # a model must be the only query parameter
            continue
        marked = Annotated[declared, MARKERS[name](**rules)]
        yield marked, second, (0,), values
        if name != "Path":
            yield marked, second, (default, 0), values
            factory = MARKERS[name](default_factory=lambda default=default: default, **rules)
            yield Annotated[declared, factory], second, (0,), values


def inputs_of(document, path, verb):
    """Return the parameters of an operation, and the outline of its body."""

    def outline(schema):
        if "$ref" in schema:
            return outline(document["components"]["schemas"][schema["$ref"].rpartition("/")[2]])
        if "anyOf" in schema:
            return outline(schema["anyOf"][0])
        kept = {
            key: schema.get(key) for key in ("type", "exclusiveMinimum", "pattern", "maxItems", "required")
        }
        return kept, {name: outline(each) for name, each in schema.get("properties", {}).items()}

    operation = document["paths"][path][verb]
    parameters = {
        each["name"]: (each["in"], each["required"], each.get("deprecated"), outline(each["schema"]))
        for each in operation.get("parameters", ())
    }
    body = operation.get("requestBody")
    return parameters, body and (
        bool(body.get("required")),
        outline(body["content"]["application/json"]["schema"]),
    )


@pytest.mark.long_cases
@pytest.mark.slow
@pytest.mark.slow_cases
@pytest.mark.parametrize("verb", ["delete", "get"])
@pytest.mark.parametrize("name", MARKERS)
async def test_markers_behave_as_in_fastapi(name, verb):
    path = "/x/{a}" if name == "Path" else "/x"
    for first, second, defaults, values in declarations(name):
        service, app = service_of(getattr(http, verb)(path), first, second, defaults), fastapi.FastAPI()
        getattr(app, verb)(path)(service.run)
        assert inputs_of(http.openapi(service), path, verb) == inputs_of(app.openapi(), path, verb), first
        oracle = httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://localhost")
        async with serving(service) as site, oracle:
            for value in (*values, None):
                target, body = path.format(a=value), b""
                if name == "Query" and value is not None:
                    target += "?" + urlencode(value if values is PAGES else {"a": value}, doseq=True)
                elif name != "Path" and value is not None:
                    body = json.dumps(value if name == "Body" and second is int else {"a": value}).encode()
                expected = await oracle.request(
                    verb, target, content=body, headers={"content-type": "application/json"}
                )
                response, case = (
                    await site.ask(f"{verb.upper()} {target}", body),
                    (first, second, target, body),
                )
                assert response.status == {200: 200, 422: 400}[expected.status_code], case
                assert response.status == 400 or response.json() == expected.json(), case


ROUTES = [
    http.get("/x"),
    *(http.delete(path, body=body) for path in ("/x", "/x/{b}") for body in (None, "*", "a", "")),
]


@pytest.mark.slow_cases
@pytest.mark.parametrize("route", ROUTES, ids=lambda route: f"{route.verb} {route.path} {route.body}")
@pytest.mark.parametrize("encoding", ["json", "msgpack"])
async def test_a_value_in_any_place_is_used_or_rejected(route, encoding):
    encode, headers = getattr(msgspec, encoding).encode, {"content-type": f"application/{encoding}"}
    targets = f"{route.verb} {route.path.format(b=1)}", "/S/run"
    for declared, value in ((int, 77), (list[int], [77]), (Page, {"tags": [77]})):
        async with serving(service_of(route, declared | None, int, (None, 0))) as site:
            for target, given in itertools.product(targets, ({"a": value}, {"b": 77})):
                for query, body in ((urlencode(given, doseq=True), b""), ("", encode(given))):
                    if body and "b" in given and "/1" in target and route.body != "*":
                        continue  # a payload may have an ID of its own
                    response = await site.ask(f"{target}?{query}", body, headers)
                    assert response.status == 400 or b"77" in response.body, (declared, target, query, body)


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("target", "body", "problem"),
    [
        ("/Orders/get?full=1", {"number": 7}, "full: pass this parameter in the body"),
        ("/Orders/get?number=7&trace=1", {"number": 7}, ""),
        ("PATCH /orders/7?number=7", {"number": 7, "note": "a"}, ""),
        ("PATCH /orders/7", {"number": 8, "note": "a"}, "number: pass this parameter in the path"),
        ("PUT /orders/7", {"sku": "a", "note": "b"}, "note: pass this parameter in the query string"),
        ("PATCH /orders/7", {"number": "7", "note": "a"}, ""),
        ("PATCH /orders/7", {"number": None, "note": "a"}, ""),
        ("PATCH /orders/7", {"number": "8", "note": "a"}, "number: pass this parameter in the path"),
        ("DELETE /orders/7", {"event": "paid"}, ""),
        ("DELETE /orders/7", {"number": "evt_9"}, ""),
        ("PUT /orders/7?note=a", {"sku": "a", "note": "b", "number": None}, ""),
        ("DELETE /orders/7", {"number": 7}, ""),
        ("DELETE /orders/7", {}, ""),
    ],
)
async def test_a_misplaced_value_is_accepted_only_if_it_repeats_the_argument(target, body, problem):
    async with serving(Orders()) as site:
        response = await site.ask(target, body)
    assert response.status in ((400,) if problem else (200, 201, 204))
    assert problem.encode() in response.body


IDS = Annotated[list[int] | None, Query()]


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("first", "second", "body", "status"),
    [
        (Annotated[Page | None, Body(embed=True)], IDS, {"tags": [1]}, 400),
        (Annotated[Page | None, Body(embed=True)], IDS, {"a": {}, "tags": [1]}, 200),
        (Annotated[dict | None, Body(embed=True)], IDS, {"x": 1}, 400),
        (Page | None, Annotated[int | None, Body()], {"tags": [1]}, 400),
        (Annotated[OpenPage | None, Body(embed=True)], IDS, {"x": 1}, 400),
        (pydantic.create_model("Note", b=(list[int], [])) | None, IDS, {"a": {}, "b": [1]}, 400),
        (pydantic.create_model("Note", a=(dict, {})) | None, IDS, {"a": {}}, 200),
        (dict | None, IDS, {"a": {}, "b": [1]}, 200),
        (OpenPage | None, IDS, {"a": {"x": 1}}, 200),
        (dict | None, IDS, {"a": {}, "x": 1}, 200),
        (dict | None, int | None, {"a": {}, "b": 1}, 200),
        (Page | None, int | None, {"a": {"x": 1}, "tags": []}, 200),
        (Page | None, int | None, {"a": "push"}, 200),
        (Page | None, int | None, {"a": None}, 200),
        (dict | None, Annotated[Page | None, Body()], {"b": {}, "new": 1}, 200),
        (list[Page] | None, Annotated[int | None, Body()], {"b": 1, "new": 1}, 200),
        (Envelope | None, int | None, {"a": {"size": 1}}, 200),
        (RenamedPage | None, int | None, {"a": {"tags": [1]}}, 200),
        (RenamedPage | None, int | None, {"b": 1}, 400),
        (
            Annotated[Page | None, pydantic.BeforeValidator(lambda data: data["a"])],
            int | None,
            {"a": {}},
            200,
        ),
        (Annotated[RenamedPage | None, Body(embed=True)], IDS, {"other": "x"}, 400),
    ],
)
async def test_a_body_in_another_layout_is_rejected(first, second, body, status):
    async with serving(service_of(http.put("/x"), first, second, (None, None))) as site:
        assert (await site.ask("PUT /x", body)).status == status


@pytest.mark.parametrize(
    ("declared", "query", "value"),
    [
        (list, "a=x&a=1", ["x", "1"]),
        (list, "a=[1]", [1]),
        (tuple[int, str] | None, "a=1&a=2", (1, "2")),
        (tuple[int, int], "a=[1,2]", (1, 2)),
        (list[str] | str, "a=x", ["x"]),
        (list[str] | str, "a=%22x%22", "x"),
        (list[int] | int, "a=1", 1),
        (list[int] | Literal["all"], "a=all", "all"),
        (list[int] | Literal["all"], "a=1", [1]),
        (list[int] | int, "a=1&a=2", [1, 2]),
    ],
)
async def test_any_sequence_marked_with_query_can_be_repeated(declared, query, value):
    async with serving(service_of(http.get("/x"), Annotated[declared, Query()])) as site:
        assert (await site.ask(f"GET /x?{query}")).json() == repr((value, 0))


async def test_a_field_of_a_missing_body_is_not_a_query_parameter():
    async with serving(service_of(http.delete("/x"), Page | None, int, (None, 0))) as site:
        assert (await site.ask("DELETE /x?tags=1")).json()["details"] == {"field": "tags"}


async def test_a_marker_does_not_close_a_body_that_has_all_parameters():
    service = service_of(http.post("/x", body="*"), dict | None, Annotated[int, Body()], (None, 0))
    async with serving(service) as site:
        assert (await site.ask("/x", {"b": 1, "new": 1})).status == 200


@dataclasses.dataclass
class Limit:
    limit: Annotated[int, Query(alias="size")] = 5


@pytest.mark.parametrize(("model", "name"), [(Page, b"pageSize"), (Limit, b"limit")])
async def test_a_field_name_that_a_query_model_does_not_read_is_rejected(model, name):
    async with serving(service_of(http.get("/{b}"), Annotated[model, Query()])) as site:
        assert b"size: pass this field as '%b'" % name in (await site.ask("GET /1?size=2")).body


async def test_a_route_that_names_its_body_takes_precedence_over_embed():
    service = service_of(http.post("/x", body="a"), Annotated[Page, Body(embed=True)])
    with pytest.warns(UserWarning, match=r"'a' is marked with Body\(embed=True\)"):
        async with serving(service) as site:
            assert "[1]" in (await site.ask("/x", {"tags": [1]})).json()


async def test_plain_text_in_the_query_may_have_the_name_of_the_body():
    async with serving(service_of(http.post("/x"), Page)) as site:
        assert (await site.ask("/x?a=push", {"tags": [1]})).status == 200


async def test_a_query_model_can_also_be_passed_as_json():
    async with serving(service_of(http.get("/{b}"), Annotated[Page, Query()])) as site:
        target = "GET /1?" + urlencode({"a": '{"pageSize":3}'})
        assert (await site.ask(target)).json() == "(Page(size=3, tags=[]), 1)"
        assert (await site.ask(f"{target}&tags=1")).status == 400
        assert b"this route has no request body" in (await site.ask("GET /1", {"tags": [1]})).body


@pytest.mark.parametrize("model", [Page, RenamedPage, FilledPage])
async def test_an_unknown_name_keeps_the_default_of_a_query_model(model):
    service = service_of(http.get("/{b}"), Annotated[model, Query()], int, (model(tags=[7]), 0))
    async with serving(service) as site:
        assert "[7]" in (await site.ask("GET /1?utm_source=x")).json()
        assert "[]" in (await site.ask("GET /1?a=%7B%7D")).json()


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("model", "query", "fields"),
    [
        (RenamedPage, "other=123", "size=3, tags=[]"),
        (RenamedPage, "pageSize=2&tags=1", "size=2, tags=[1]"),
        (Search, "a=x&size=2", "size=2, tags=[], a='x'"),
        (Search, "a=%7B%22tags%22:[1]%7D", "tags=[1], a=''"),
        (Search, "a=%7B%22x%22:1%7D", '{"x":1}'),
        (pydantic.create_model("Sized", __base__=RenamedPage, n=(Literal[1, 2], 1)), "n=2", "n=2"),
        (SplitPage, "tags=1", "size=5, tags=[1]"),
        (SplitPage, "tags=1,2&tags=3&pageSize=2", "size=2, tags=[1, 2, 3]"),
    ],
)
async def test_a_query_model_and_its_validators_receive_the_text_of_the_query(model, query, fields):
    async with serving(service_of(http.get("/{b}"), Annotated[model, Query()], int, (model(), 0))) as site:
        assert fields in (await site.ask(f"GET /1?{query}")).json()


@pytest.mark.parametrize(
    ("query", "body", "status"),
    [("b=1", {}, 400), ("b=1", {"b": 2}, 400), ("b=1&a=true", {"b": "1", "a": True}, 200), ("c=1", {}, 200)],
)
async def test_connect_rejects_an_argument_in_the_query_string(query, body, status):
    async with serving(service_of(http.get("/x"), bool, int, (False, 0)), protocols=[Grpc()]) as site:
        assert (await site.ask(f"/S/Run?{query}", body)).status == status


async def test_a_default_factory_runs_for_each_request():
    first = Annotated[int, Query(default_factory=itertools.count().__next__)]
    async with serving(service_of(http.get("/x"), first)) as site:
        assert (await site.ask("GET /x")).json() != (await site.ask("GET /x")).json()


def test_a_parameter_can_be_deprecated_or_hidden():
    types = Annotated[int, Query(deprecated=True)], Annotated[int, Query(include_in_schema=False)]
    service, app = service_of(http.get("/x"), *types), fastapi.FastAPI()
    app.get("/x")(service.run)
    assert inputs_of(http.openapi(service), "/x", "get") == inputs_of(app.openapi(), "/x", "get")


@pytest.mark.parametrize(
    ("marker", "route"),
    [
        (Path, http.get("/x")),
        (Query, http.get("/{a}")),
        (Query, http.put("/x", body="*")),
        (Query, http.put("/x", body="a")),
        (Body, http.put("/x", body="b")),
    ],
)
def test_a_marker_that_contradicts_the_route_is_reported(marker, route):
    with pytest.warns(UserWarning, match=rf"'a' is marked with {marker.__name__}\(\)"):
        http.openapi(service_of(route, Annotated[int, marker()]))


@pytest.mark.parametrize("marker", [Query, Path, Body])
def test_the_error_for_a_marker_as_a_default_keeps_the_marker(marker):
    with pytest.raises(rpcfw.InterfaceError, match=rf"Annotated\[int, {marker.__name__}\(\.\.\.\)\]"):
        service_of(http.get("/x"), int, int, (marker(gt=0),))


async def test_a_query_that_names_a_parameter_of_a_provider_is_rejected():
    def common(page: Annotated[Page, rpcfw.Depends(Page)], status: str = ""): ...

    service = service_of(http.get("/x"), int, None, (0, rpcfw.Depends(common)))
    async with serving(service) as site:
        for query, status in (("a=1&other=1", 200), ("status=x", 400), ("pageSize=1", 400)):
            assert (await site.ask(f"GET /x?{query}")).status == status


async def test_a_provider_may_read_its_query_parameter_from_the_request(caplog):
    used = []

    async def ignoring(region: str = "eu"):
        return region

    async def reading(region: str = "eu"):
        return http.current_request().query.get("region", [region])[0]

    @rpcfw.service
    class Customers:
        @http.delete("/ignoring")
        async def first(self, region: str = rpcfw.Depends(ignoring)) -> None:
            used.append(region)

        @http.delete("/reading")
        async def second(self, region: str = rpcfw.Depends(reading)) -> None:
            used.append(region)

    async with serving(Customers()) as site:
        # The later calls of a method take a faster path than the first.
        for path in ["/ignoring?region=us", "/ignoring", "/ignoring?region=us", "/reading?region=us"]:
            response = await site.ask(f"DELETE {path}")
            assert (response.status == 400) == (path == "/ignoring?region=us")
    assert used == ["eu", "us"]
    assert "declare the parameter on the method" in caplog.text


@pytest.mark.parametrize(("part", "status"), [("headers", 400), ("cookies", 400), ("url", 200)])
async def test_only_reading_the_query_allows_the_parameter_of_a_provider(part, status, caplog):
    def read(skip: int = 0):
        getattr(http.current_request(), part)

    async with serving(service_of(http.get("/x"), int, None, (0, rpcfw.Depends(read)))) as site:
        assert [(await site.ask("GET /x?skip=5")).status for _ in range(2)] == [status] * 2
    assert status == 400 or "declare the parameter on the method" in caplog.text


async def test_an_embedded_model_with_a_field_of_the_same_name_must_be_wrapped():
    model = pydantic.create_model("Nested", a=(dict[str, int], {}), limit=(int, 0))
    async with serving(service_of(http.post("/x"), Annotated[model, Body(embed=True)])) as site:
        assert (await site.ask("/x", {"a": {"b": 1}, "limit": 1})).status == 400
        assert "limit=1" in (await site.ask("/x", {"a": {"limit": 1}})).json()


async def test_a_validator_of_an_enum_in_a_query_model_receives_text():
    class Filter(pydantic.BaseModel):
        status: HTTPStatus
        strip = pydantic.field_validator("status", mode="before")(lambda text: text.strip())

    async with serving(service_of(http.get("/{b}"), Annotated[Filter, Query()])) as site:
        assert "NOT_FOUND" in (await site.ask("GET /1?status=404")).json()
