"""An application chooses the paths, names and security schemes in its OpenAPI document."""

import enum
from typing import Annotated

import fastapi
import fastapi.security
import pydantic
import pytest

import rpcfw
from rpcfw import InterfaceError, http
from rpcfw._core.interface.contract import contract_schema
from rpcfw.auth import Login, StaticTokens, public
from tests.protocols.http.raw import serving

OAUTH2 = {"type": "oauth2", "flows": {"password": {"tokenUrl": "/api/token"}}}


class Tag(enum.Enum):
    ADMIN = "admin"


class Item(pydantic.BaseModel):
    name: str


@rpcfw.service
@http.prefix("/api")
@http.prefix("/items", tags=["items"])
class Items:
    """Everything that is for sale."""

    @http.get("")
    @http.get("/", include_in_schema=False)
    async def list_items(self, limit: int = 10) -> list[Item]:
        return [Item(name="tea")]

    @http.put("/{item_id}", tags=[Tag.ADMIN], summary="Replace an item", deprecated=True)
    async def put_item(self, item_id: int, item: Item, note: Annotated[str, fastapi.Body()]) -> Item:
        """Use the new route."""
        return item

    @http.get("/files/{name:path}", operation_id="readFile")
    async def read_file(self, name: str) -> str:
        return name


@rpcfw.service
class Tokens:
    @public
    @http.post("/api/token", form=True)
    async def log_in(self, username: str, password: str) -> str:
        return "secret"


def the_same_in_fastapi():
    app = fastapi.FastAPI()
    oauth2 = fastapi.Depends(fastapi.security.OAuth2PasswordBearer("/api/token"))
    items = fastapi.APIRouter(prefix="/items", tags=["items"], dependencies=[oauth2])

    @items.get("")
    async def list_items(limit: int = 10) -> list[Item]: ...

    @items.put("/{item_id}", tags=[Tag.ADMIN], summary="Replace an item", deprecated=True)
    async def put_item(item_id: int, item: Item, note: Annotated[str, fastapi.Body()]) -> Item: ...

    @items.get("/files/{name:path}", operation_id="readFile")
    async def read_file(name: str) -> str: ...

    @app.post("/api/token", tags=["Tokens"])
    async def log_in(
        username: Annotated[str, fastapi.Form()], password: Annotated[str, fastapi.Form()]
    ) -> str: ...

    app.include_router(items, prefix="/api")
    return app.openapi()


def names_in(document):
    """Return everything after which a generated client names something."""
    return {
        (verb, path): (
            operation["operationId"],
            operation["tags"],
            operation.get("deprecated"),
            [(each["name"], each["in"], each["required"]) for each in operation.get("parameters", ())],
            operation.get("requestBody", {}).get("content"),
            operation.get("security", document.get("security", [])),
        )
        for path, operations in document["paths"].items()
        for verb, operation in operations.items()
    }


def login():
    return Login(StaticTokens({"secret": rpcfw.Principal("ada")}), rules={rpcfw.Reflection: public})


def test_a_generated_client_gets_the_same_names_as_from_fastapi():
    api = http.Http(
        errors=http.fastapi_errors,
        rest_only=True,
        operation_id=http.fastapi_operation_id,
        security_schemes={"OAuth2PasswordBearer": OAUTH2},
    )
    ours, theirs = http.openapi(Items, Tokens, middleware=[login()], http=api), the_same_in_fastapi()
    assert names_in(ours) == names_in(theirs)
    assert ours["components"]["securitySchemes"] == theirs["components"]["securitySchemes"]
    assert ours["components"]["schemas"].keys() == {"HTTPError", *theirs["components"]["schemas"]}


def test_texts_and_tags_describe_the_api():
    document = http.openapi(
        Items, http=http.Http(title="Shop", version="7", description="Tea.", rest_only=True)
    )
    assert document["info"] == {"title": "Shop", "version": "7", "description": "Tea."}
    assert document["tags"] == [{"name": "items", "description": "Everything that is for sale."}]
    put = document["paths"]["/api/items/{item_id}"]["put"]
    assert (put["summary"], put["description"]) == ("Replace an item", "Use the new route.")
    assert put["operationId"] == "Items_put_item_put"
    assert "properties" in put["requestBody"]["content"]["application/json"]["schema"]


def test_a_route_and_the_fields_of_a_query_model_have_descriptions():
    class Paging(pydantic.BaseModel):
        page_size: int = pydantic.Field(10, alias="size", description="The number of items.")

    @rpcfw.service
    class Search:
        @http.get("/search", description="Slow.")
        async def search(self, paging: Annotated[Paging, http.Query()]) -> None:
            """Find items."""

    get = http.openapi(Search)["paths"]["/search"]["get"]
    assert (get["summary"], get["description"]) == ("Find items.", "Slow.")
    assert [(each["name"], each["description"]) for each in get["parameters"]] == [
        ("size", "The number of items.")
    ]


async def test_prefixes_apply_to_requests_and_to_schema_files():
    async with serving(Items()) as site:
        for path in ("/api/items", "/api/items/"):
            assert (await site.ask(f"GET {path}")).json() == [{"name": "tea"}]
        assert (await site.ask("GET /items")).status == 404
        assert (await site.ask("/Items/list_items", {})).status == 200
    routes = contract_schema(rpcfw.spec_of(Items))["methods"]["put_item"]["routes"]
    assert [route["path"] for route in routes] == ["/api/items/{item_id}"]


async def test_a_prefix_can_have_a_parameter_and_belong_to_the_implementation():
    @rpcfw.service
    class Reports:
        @http.get("/report")
        async def report(self, tenant: str) -> str:
            return tenant

    @http.prefix("/{tenant}")
    class TenantReports(Reports):
        pass

    async with serving(TenantReports()) as site:
        assert (await site.ask("GET /acme/report")).json() == "acme"


async def test_the_document_is_served_at_the_chosen_url_only():
    api = http.Http(openapi_url="/api/items/openapi.json")
    async with serving(Items(), http=api) as site:
        assert (await site.ask("GET /api/items/openapi.json")).json()["openapi"] == "3.1.0"
        assert (await site.ask("GET /openapi.json")).status == 404
        assert b'data-document="./api/items/openapi.json"' in (await site.ask("GET /docs")).body
        assert (await site.ask("GET /docs/oauth2-redirect")).status == 404


async def test_the_viewer_may_only_contact_the_hosts_of_token_urls():
    flows = {
        "authorizationCode": {
            "authorizationUrl": "https://a.example/",
            "tokenUrl": "https://b.example:8/token",
        },
        "password": {"tokenUrl": "https://c.example; script-src *"},
    }
    api = http.Http(security_schemes={"sso": {"type": "oauth2", "flows": flows}})
    async with serving(Items(), http=api) as site:
        policy = (await site.ask("GET /docs")).headers["content-security-policy"]
    assert policy.endswith("; connect-src 'self' https://b.example:8")


def test_a_repeated_or_invalid_operation_id_is_an_error_at_startup():
    with pytest.raises(
        InterfaceError, match=r"GET /api/items and PUT /api/items/\{item_id\} both have .* 'same'"
    ):
        rpcfw.serve(Items(), protocols=[http.Http(operation_id=lambda method, route: "same")])
    with pytest.raises(InterfaceError, match="must return a non-empty string, got None"):
        rpcfw.serve(Items(), protocols=[http.Http(operation_id=lambda method, route: None)])


def test_an_empty_path_requires_a_prefix():
    @rpcfw.service
    class Bare:
        @http.get("")
        async def index(self) -> None: ...

    with pytest.raises(InterfaceError, match=r"an empty path requires @rpcfw.http.prefix"):
        http.openapi(Bare)


@pytest.mark.parametrize(
    ("create", "message"),
    [
        (lambda: http.prefix("api"), "must start with '/'"),
        (lambda: http.prefix("/api/"), "use '/api'"),
        (lambda: http.get("/", tags="items"), "tags must be a list of strings"),
        (lambda: http.get("/", operation_id=str), "operation_id must be a string"),
        (lambda: http.Http(operation_id="name"), "operation_id must be a function"),
        (lambda: http.Http(openapi_url=None), "pass docs=False"),
        (lambda: http.Http(openapi_url="/docs"), "openapi_url must be a path"),
        (lambda: http.Http(security_schemes=[OAUTH2]), "security_schemes must be JSON data"),
        (lambda: http.Http(security_schemes={"a b": OAUTH2}), "a name can only contain"),
        (
            lambda: http.Http(security_schemes={"a": {"type": "oauth"}}),
            "unknown type 'oauth'; use one of oauth2",
        ),
        (
            lambda: http.Http(security_schemes={"a": {**OAUTH2, "flows": {"password": {}}}}),
            "the key 'tokenUrl'",
        ),
    ],
)
def test_an_invalid_option_names_its_fix(create, message):
    with pytest.raises((TypeError, ValueError), match=message):
        create()
