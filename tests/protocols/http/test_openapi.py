"""The content of the OpenAPI document, and how a server serves it and its viewer."""

import contextlib
import dataclasses
import json
import sys

import httpx
import pydantic
import pytest

import rpcfw
from rpcfw._protocols.http import docs
from rpcfw.auth import ClientCertificates, Login, Principal, StaticTokens, public
from rpcfw.http import Http, openapi
from tests.protocols.http.openapi_catalog import Catalog, Line, Page, Pair, Point

TOKEN = "a-token-for-the-openapi-tests"
AUTHORIZED = {"authorization": f"Bearer {TOKEN}"}
DOCUMENT = openapi(Catalog)
SCHEMAS = DOCUMENT["components"]["schemas"]


def login():
    return Login(StaticTokens({TOKEN: Principal("ada")}))


def ref(name):
    return {"$ref": f"#/components/schemas/{name}"}


def schema_of(part, media_type="application/json"):
    return part["content"][media_type]["schema"]


@contextlib.asynccontextmanager
async def serving(service, *middleware, **options):
    http = Http(**options)
    async with (
        rpcfw.serve(
            service, protocols=[http], middleware=middleware or [Login(lambda call: Principal("ada"))]
        ),
        httpx.AsyncClient(base_url=http.endpoints[0], trust_env=False, verify=False) as web,
    ):
        yield web


def test_an_operation_has_its_docstring_parameters_and_a_unique_id():
    find = DOCUMENT["paths"]["/lines/{sku}"]["get"]
    assert (find["summary"], find["description"]) == (
        "Find the lines of a product.",
        "The <b>color</b> is optional.",
    )
    assert [(each["name"], each["in"], each["required"], each["schema"]) for each in find["parameters"]] == [
        ("sku", "path", True, {"type": "string"}),
        ("color", "query", False, ref("Color")),
        ("sizes", "query", False, {"type": "array", "items": ref("Size")}),
        ("ratio", "query", False, {"type": "number", "default": 0.5}),
    ]
    ids = [operation["operationId"] for path in DOCUMENT["paths"].values() for operation in path.values()]
    assert len(set(ids)) == len(ids) == 25


def test_paths_that_differ_only_in_parameter_names_share_a_template():
    assert "/lines/{name}" not in DOCUMENT["paths"]
    assert DOCUMENT["paths"]["/lines/{sku}"]["delete"]["parameters"][0]["name"] == "sku"


def test_fields_with_defaults_are_required_only_in_responses():
    assert SCHEMAS["Line-Input"]["required"] == ["sku"]
    assert SCHEMAS["Line-Output"]["required"] == ["sku", "amount", "tags"]
    assert SCHEMAS["Profile-Input"]["required"] == ["fullName"]
    assert SCHEMAS["Profile-Output"]["required"] == ["fullName", "city", "color", "roles", "initial"]
    assert SCHEMAS["Transfer-Output"]["required"] == ["type"]


def test_declared_errors_are_listed_by_status():
    responses = DOCUMENT["paths"]["/lines"]["post"]["responses"]
    assert list(responses) == ["201", "400", "409", "4XX", "5XX"]
    assert schema_of(responses["409"]) == {"anyOf": [ref("OutOfStock"), ref("RpcError")]}
    properties = SCHEMAS["OutOfStock"]["properties"]
    assert properties["reason"]["const"] == "OUT_OF_STOCK"
    assert properties["details"]["properties"]["line"] == ref("Line-Output")


def test_different_classes_with_the_same_name_get_different_schemas():
    first, second = pydantic.create_model("Item", a=str), pydantic.create_model("Item", b=str)
    third = dataclasses.make_dataclass("Item", [("c", str)])

    @rpcfw.service
    class Items:
        async def put(self, a: first, b: second, c: third, again: first) -> None: ...

    document = openapi(Items)
    body = schema_of(document["paths"]["/Items/put"]["post"]["requestBody"])
    assert list(body["properties"].values()) == [ref("Item"), ref("Item_2"), ref("Item_3"), ref("Item")]
    schemas = document["components"]["schemas"]
    assert [schemas[name]["required"] for name in ("Item", "Item_2", "Item_3")] == [["a"], ["b"], ["c"]]


def test_methods_that_json_cannot_represent_are_left_out():
    @rpcfw.service
    class Flags:
        async def count(self) -> dict[bool, int]: ...
        async def put(self, counts: dict[bool, int]) -> None: ...
        async def clear(self) -> None: ...

    document = openapi(Flags, title="Flags API")
    assert (document["info"]["title"], list(document["paths"])) == ("Flags API", ["/Flags/clear"])
    assert "security" not in document


def test_security_follows_the_authenticators_and_rules():
    assert DOCUMENT["security"] == [{"bearer": []}]
    assert DOCUMENT["paths"]["/ping"]["get"]["security"] == []
    assert "security" not in DOCUMENT["paths"]["/lines"]["post"]
    document = openapi(Catalog, middleware=[Login(ClientCertificates(), rules={Catalog: public})])
    assert document["components"]["securitySchemes"] == {"mutualTLS": {"type": "mutualTLS"}}
    assert document["paths"]["/lines"]["post"]["security"] == []


@pytest.mark.integration
async def test_tuples_and_stream_lines_match_their_schemas():
    from jsonschema import validate

    @rpcfw.service
    class Shapes(Catalog):
        async def make(self) -> tuple[Point, Pair, str]:
            return Point(1), Pair("a"), "b"

    async with serving(Shapes()) as web:
        document = (await web.get("/openapi.json")).json()
        for name, media_type in (("make", "application/json"), ("watch", "application/x-ndjson")):
            schema = schema_of(document["paths"][f"/Shapes/{name}"]["post"]["responses"]["200"], media_type)
            line = (await web.post(f"/Shapes/{name}")).text.splitlines()[0]
            validate(json.loads(line), {**document, **schema})


async def test_a_response_includes_defaults_that_the_request_omitted():
    @rpcfw.service
    class Pages:
        async def echo(self, pages: dict[str, Page[Line]]) -> dict[str, Page[Line]]:
            return pages

    async with serving(Pages()) as web:
        response = await web.post("/Pages/echo", json={"pages": {"a": {"items": [{"sku": "tea"}]}}})
    assert response.json() == {"a": {"items": [{"sku": "tea", "amount": 1, "tags": []}], "following": None}}


@pytest.mark.slow_cases
@pytest.mark.parametrize(("text", "status"), [("2.0", 201), ("2e1", 201), ("2.5", 400), ("1e999999999", 400)])
async def test_a_number_without_a_fraction_is_an_integer(text, status):
    async with serving(Catalog()) as web:
        body = f'{{"sku": "tea", "amount": {text}}}'
        response = await web.post("/lines", content=body, headers={"content-type": "application/json"})
    assert response.status_code == status


async def test_the_document_passes_through_the_middleware_but_the_viewer_does_not():
    def tag(handler):
        async def call_with_tag(call):
            rpcfw.set_reply_metadata({"x-called": call.method.path})
            return await handler(call)

        return call_with_tag

    async with serving(Catalog(), login(), tag) as web:
        assert (await web.get("/openapi.json")).status_code == 401
        response = await web.get("/openapi.json", headers=AUTHORIZED)
        assert (response.json(), response.headers["x-called"]) == (DOCUMENT, "rpcfw.Reflection/list")
        assert (await web.post("/openapi.json", headers=AUTHORIZED)).status_code == 405
        page = await web.get("/docs/", follow_redirects=True)
        assert "docs/docs.js" in page.text
        assert "default-src 'self'" in page.headers["content-security-policy"]
        assert "SwaggerUIBundle" in (await web.get("/docs/swagger-ui-bundle.js")).text
        assert (await web.head("/docs/swagger-ui.css")).status_code == 200
        assert (await web.get("/docs/docs.py", headers=AUTHORIZED)).status_code == 404


async def test_the_documentation_can_be_disabled():
    async with serving(Catalog(), docs=False) as web:
        assert [(await web.get(path)).status_code for path in ("/docs", "/openapi.json")] == [404, 404]


async def test_without_swagger_ui_the_log_says_what_to_install(monkeypatch, caplog):
    caplog.set_level("INFO", "rpcfw")
    monkeypatch.setitem(sys.modules, "swagger_ui", None)
    docs._read.cache_clear()
    async with serving(Catalog()) as web:
        response = await web.get("/docs")
    assert response.status_code == 501
    assert "pip install 'rpcfw[http]'" in caplog.text


async def test_the_mount_point_is_the_server_url():
    app = rpcfw.http.asgi(Catalog(), middleware=[login()])
    transport = httpx.ASGITransport(app, root_path="/rpc")
    async with app.lifespan(), httpx.AsyncClient(transport=transport, base_url="http://localhost") as web:
        assert (await web.get("/rpc/openapi.json", headers=AUTHORIZED)).json()["servers"] == [{"url": "/rpc"}]
