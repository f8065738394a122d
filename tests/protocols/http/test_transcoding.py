"""google.api.http routes: each kind of field in each location and mode, compared with a gRPC call."""

import contextlib
import dataclasses
import gzip
import importlib
import json
import sys
import types
from pathlib import Path
from urllib.parse import quote

import grpc
import httpx
import jsonschema
import pytest
from google.protobuf import json_format
from google.protobuf.message_factory import GetMessageClass
from google.rpc.error_details_pb2 import ErrorInfo, ResourceInfo
from openapi_spec_validator import validate

import rpcfw
import rpcfw.grpc
from rpcfw._protocols.http.encodings import GzipReader
from rpcfw._protocols.protobuf.method import proto_method
from rpcfw.auth import Login, Principal, StaticTokens
from rpcfw.http import Http
from rpcfw.mcp import Mcp, tool
from rpcfw_codegen import generate_from_proto, write
from tests.protocols.http import raw
from tests.protocols.mcp.raw import tool_call

every_mode = pytest.mark.parametrize("mode", ["python", "proto_json", "pb2"])
proto_modes = pytest.mark.parametrize("mode", ["proto_json", "pb2"])
DUE = "2030-01-02T03:04:05Z"
# A field, its value in protobuf's JSON, and its value in rpcfw's JSON.
SCALARS = [
    ("name", "é/ &%", "é/ &%"),
    ("page_count", -(2**31), -(2**31)),
    ("from", str(2**64 - 1), 2**64 - 1),
    ("is_new", True, True),
    ("ratio", 0.5, 0.5),
    ("data", "+/8=", "+/8="),
    ("cover", "HARD", 1),
    ("due", DUE, DUE),
    ("loan", "-1.500s", "-PT1.5S"),
    ("copies", 0, 0),
    ("room", "a", "a"),
]
# The last column is the query string.
COMPOUNDS = [
    ("read_mask", "pageCount,name", {"paths": ["page_count", "name"]}, "{0}=page_count,name"),
    ("notes", {"a": [None]}, {"a": [None]}, '{0}={{"a":[null]}}'),
    ("tags", ["a,b", ""], ["a,b", ""], "{0}=a,b&{0}="),
    ("counts", {"a.b": 1, "c": 0}, {"a.b": 1, "c": 0}, "{0}[a.b]=1&{0}[c]=0"),
]
INVALID = [
    ("page_count", 2**31),
    ("page_count", 1.5),
    ("from", -1),
    ("cover", "hard"),
    ("cover", 2**32 + 1),
    ("cover", 1.5),
    ("copies", -1),
    ("ratio", 1e300),
    ("ratio", "1e39"),
    ("ratio", "-1e999"),
    ("is_new", "maybe"),
    ("due", DUE[:-1]),
    ("loan", "soon"),
    ("loan", "1.5e-3s"),
    ("due", DUE[:-1] + "+99:99"),
]


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    root = tmp_path_factory.mktemp("transcoding")
    files, warnings = generate_from_proto([Path(__file__).with_name("transcoding.proto")], root / "rest_api")
    assert not warnings
    write(files)
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(root)
        yield importlib.import_module("rest_api.transcoding")
    for name in [name for name in sys.modules if name.startswith("rest_api")]:
        del sys.modules[name]


@pytest.fixture(scope="module")
def book(api):
    return proto_method(rpcfw.spec_of(api.Shelf).methods["Echo"]).descriptor.input_type


@pytest.fixture(scope="module")
def existing(book):
    module = types.ModuleType("transcoding_pb2")
    module.DESCRIPTOR = book.file
    return rpcfw.grpc.interface_of(module)


def implement(interface, spell):
    async def echo(self, request):
        self.seen.append(request)
        self.call = rpcfw.current_call()
        rpcfw.set_reply_metadata({"shelf": "7"})
        if self.error:
            raise self.error
        return request

    async def twice(self, request):
        yield await echo(self, request)
        if getattr(request, "name", "") == "last":
            raise rpcfw.RpcError(rpcfw.Code.OUT_OF_RANGE, "end")
        yield request

    async def add(self, requests):
        return [await echo(self, request) async for request in requests][-1]

    methods = {"Echo": echo, "Change": echo, "Copy": echo, "Watch": twice, "Twice": twice, "Add": add}
    members = {spell(name): method for name, method in methods.items()}
    return type("Service", (interface,), {**members, "seen": [], "error": None})()


@pytest.fixture
def service(api, mode, request):
    return (
        implement(request.getfixturevalue("existing"), str)
        if mode == "pb2"
        else implement(api.Shelf, str.lower)
    )


@pytest.fixture
def serving(service, mode):
    @contextlib.asynccontextmanager
    async def serve(middleware=(), **options):
        protocols = [rpcfw.grpc.Grpc(), Http(proto_json=mode == "proto_json", **options)]
        async with rpcfw.serve(
            service, listen="tcp://127.0.0.1:0", protocols=protocols, middleware=middleware
        ) as server:
            url = f"http://127.0.0.1:{server.endpoint.port}"
            async with httpx.AsyncClient(base_url=url, timeout=30, trust_env=False, verify=False) as web:
                yield web

    return serve


@every_mode
async def test_a_query_that_names_a_parameter_of_a_provider_is_rejected_unless_it_sets_a_field(
    service, serving
):
    async def paging(page_count: int = 1, pageCount: int = 1, region: str = "eu") -> None: ...

    service.__class__ = rpcfw.guard(paging)(type("Guarded", (type(service),), {}))
    async with serving() as web:
        responses = [
            await web.get(f"/v1/echo?{query}") for query in ("page_count=2", "pageCount=2", "region=us")
        ]
    assert [each.status_code for each in responses] == [200, 200, 400]


def requests_for(field, value, mode, query=None):
    """Yield a request for each location and spelling of a field, and whether the field is nested in `next`."""
    attribute = {"from": "from_"}.get(field.name, field.name)
    for name in {attribute} if mode == "python" else {field.name, field.json_name}:
        yield "POST", "/v1/echo", {name: value}, False
        yield "PUT", "/v1/next", {name: value}, True
        if mode != "proto_json":
            yield "POST", "/transcoding.Shelf/Echo", {"request": {name: value}}, False
            yield "POST", "/transcoding.Shelf/Add", {name: value}, False
        yield "POST", "/v1/add", {name: value}, False
    text = quote(value if isinstance(value, str) else json.dumps(value), safe="")
    for name in (field.name, field.json_name, f"next.{field.name}", f"next.{field.json_name}"):
        yield "GET", "/v1/echo?" + (query.format(name) if query else f"{name}={text}"), None, "." in name
    if not query:
        yield "GET", f"/{field.name}/{text}", None, False


@pytest.mark.slow
@every_mode
async def test_every_field_arrives_from_every_location_as_it_does_over_grpc(serving, service, book, mode):
    async with (
        serving() as web,
        grpc.aio.insecure_channel(web.base_url.netloc.decode(), [("grpc.enable_http_proxy", 0)]) as channel,
    ):
        for name, proto, python, *query in SCALARS + COMPOUNDS:
            field, expected = book.fields_by_name[name], []
            for document in {name: proto}, {"next": {name: proto}}:
                data = json_format.ParseDict(document, GetMessageClass(book)()).SerializeToString()
                await channel.unary_unary("/transcoding.Shelf/Echo")(data)
                expected.append(service.seen.pop())
            for verb, url, body, is_nested in requests_for(
                field, python if mode == "python" else proto, mode, *query
            ):
                response = await web.request(verb, url, json=body)
                assert response.status_code == 200, (url, body, response.text)
                assert service.seen.pop() == expected[is_nested], (url, body)
                if mode != "python":
                    result = response.json()["next"] if is_nested and not body else response.json()
                    assert result[field.json_name] == proto


@pytest.mark.slow
@every_mode
async def test_values_that_the_proto_forbids_or_a_route_cannot_read_are_rejected(
    serving, service, book, mode
):
    queries = [
        "room=a&borrower=b",
        "page_count=1&pageCount=2",
        "counts=1",
        "counts.a=1",
        "counts[a]=1&counts[a]=2",
    ]
    queries += [
        "tags[]=a",
        "parts=a",
        "parts.name=a",
        "next=a",
        "notes.a=1",
        "notes=1",
        "notes.fields[a]=1",
        "due.seconds=1",
        "cover=NO",
        "data=!",
        "name=%ff",
    ]
    requests = [
        *(
            each[:3]
            for name, value in INVALID
            for each in requests_for(book.fields_by_name[name], value, mode)
        ),
        *(("GET", f"/v1/echo?{query}", None) for query in [*queries, "next." * 200 + "name=a"]),
        *(("POST", "/v1/echo", body) for body in ({"room": "a", "borrower": "b"}, [], "text")),
        ("PUT", "/v1/next", []),
        ("PATCH", "/v1/books/1", {"update_mask": "name"}),
        ("POST", "/room/a", {"borrower": "b"}),
        ("POST", "/v1/echo?pageCount=1", {}),
        ("POST", "/v1/add?pageCount=1", {}),
        ("POST", "/transcoding.Shelf/Change?updateMask=name", {"request": {}}),
        ("PUT", "/v1/next?next.name=a", {}),
        ("GET", "/v1/books/1?name=books/2", None),
        ("GET", "/v1/echo", {"name": "a"}),
    ]
    async with serving() as web:
        accepted = [
            each for each in requests if (await web.request(*each[:2], json=each[2])).status_code != 400
        ]
    assert (accepted, service.seen) == ([], [])


@pytest.mark.slow_cases
@every_mode
async def test_names_masks_and_response_bodies(serving, service):
    async with serving() as web:
        for name in "books/a%2Fb", "files/a/b":
            assert (await web.get(f"/v1/{name}", params={"name": name, "other": 1})).json()["name"] == name
        for query in (
            "update_mask=name,tags",
            "updateMask=name&updateMask=tags",
            "update_mask.paths=name&update_mask.paths=tags",
        ):
            assert (await web.patch(f"/v1/books/1?{query}", json={"room": "a"})).json()["name"] == "books/1"
            assert service.seen.pop().update_mask.paths == ["name", "tags"]
        await web.get("/v1/echo?next.next.next.pageCount=3")
        assert service.seen.pop().next.next.next.page_count == 3
        for tags in [], ["a"]:
            assert (await web.put("/v1/tags", json=tags)).json() == tags
        assert (await web.get("/v1/watch?name=a")).text == '{"result":"a"}\n' * 2
        assert (
            await web.put("/v1/tags", content='[],"name":"a"', headers={"content-type": "application/json"})
        ).status_code == 400


@proto_modes
async def test_requests_and_results_follow_grpc_gateway(serving, service):
    async with serving() as web:
        empty = (
            await web.post("/v1/echo", content='{"parts":[{}],"other":1}', headers={"accept": "text/html"})
        ).json()["parts"][0]
        assert [empty.get(name, ...) for name in ("from", "cover", "tags", "due", "room")] == [
            "0",
            "SOFT",
            [],
            None,
            ...,
        ]
        assert (await web.get("/v1/books%2F1?loan=1h30m5ms")).json()["loan"] == "5400.005s"
        body = {
            "pageCount": 0,
            "due": None,
            "next": {"fresh": True},
            "counts": {"a": 1},
            "notes": {"a": {"b": 1}},
        }
        for given, paths in (body, ["counts", "due", "next.is_new", "notes.a.b", "page_count"]), ({}, [""]):
            await web.patch("/v1/books/1", json=given)
            assert service.seen.pop().update_mask.paths == paths
        for given in {"typo": 1}, {"notes": {"k" * 10_000: dict.fromkeys(map(str, range(200)))}}:
            assert (await web.patch("/v1/books/1", json=given)).status_code == 400
        for path, count in ("/v1/copy", 1), ("/v1/twice", 2):
            for kind, data in (
                ("multipart/form-data; boundary=Ab", b"\xff "),
                ("text/csv; charset=koi8-r", b""),
            ):
                response = await web.post(path, content=data, headers={"content-type": kind})
                assert (response.headers["content-type"], response.content) == (kind, data * count)
        response = await web.get("/v1/echo", headers={"Grpc-Metadata-Key-Bin": "/w==", "Grpc-Timeout": "5M"})
        assert (service.call.metadata["key-bin"], response.headers["grpc-metadata-shelf"]) == (b"\xff", "7")
        assert service.call.deadline is not None
        for headers in {"Grpc-Timeout": "5"}, {"User": "a", "Grpc-Metadata-User": "b"}:
            assert (await web.get("/v1/echo", headers=headers)).json()["code"] == 3


@proto_modes
async def test_errors_are_statuses(serving, service):
    async with serving(errors=lambda failure: (418, "own") if failure.message == "hook" else None) as web:
        for url, status, code in ("/none", 404, 5), ("/v1/copy", 501, 12), ("/v1/watch?from=x", 400, 3):
            response = await web.get(url)
            assert (response.status_code, response.json()["code"]) == (status, code)
        assert (
            await web.get("/v1/watch?name=last")
        ).text == '{"result":"last"}\n{"error":{"code":11,"message":"end","details":[]}}\n'
        service.error = rpcfw.grpc.error_with_details(rpcfw.Code.NOT_FOUND, "gone", ResourceInfo(owner="a"))
        detail = {"@type": "type.googleapis.com/google.rpc.ResourceInfo", "owner": "a"}
        status = {
            "code": 5,
            "message": "gone",
            "details": [detail | dict.fromkeys(["resourceType", "resourceName", "description"], "")],
        }
        for url, body in ("/v1/echo", status), ("/v1/watch", {"error": status}):
            response = await web.get(url)
            assert (response.status_code, response.json(), response.headers["grpc-metadata-shelf"]) == (
                404,
                body,
                "7",
            )
        service.error = rpcfw.RpcError(rpcfw.Code.ABORTED, "", {"grpc_details": [["no.Such", b"a"]], "n": 1})
        unknown, info = (await web.get("/v1/echo")).json()["details"]
        assert (unknown["value"], info["metadata"]) == ("YQ==", {"n": "1"})
        service.error = rpcfw.RpcError(rpcfw.Code.ABORTED, "hook")
        assert (await web.get("/v1/echo")).json() == "own"
        service.error = rpcfw.grpc.error_with_details(rpcfw.Code.UNKNOWN, "gone", ResourceInfo(owner="a"))
        assert (await web.get("/v1/echo")).json() == status | {"code": 2}
        service.error = KeyError("secret")
        assert (await web.get("/v1/echo")).json() == {
            "code": 2,
            "message": "internal server error",
            "details": [],
        }


@pytest.mark.parametrize("mode", ["proto_json"])
@pytest.mark.parametrize("origins", [[], ["*"]])
async def test_cross_site_and_size_checks_apply(serving, service, origins):
    async with serving(cors_origins=origins) as web:
        headers = {"origin": "https://other.example", "cookie": "a=b", "content-type": "text/plain"}
        assert (await web.post("/v1/echo", content="{}", headers=headers)).status_code == 403
        assert (
            await web.post("/v1/echo", content='{"parts":[' + "{}," * 1_000_000 + "{}]}")
        ).status_code == 400
        assert (
            await web.post(
                "/v1/copy", content=gzip.compress(bytes(1 << 20)) * 100, headers={"content-encoding": "gzip"}
            )
        ).status_code == 413
    assert not service.seen


@pytest.mark.parametrize("mode", ["proto_json"])
async def test_the_asgi_app_authenticates_with_either_header(service):
    app = rpcfw.http.asgi(
        service, http=Http(proto_json=True), middleware=[Login(StaticTokens({"t" * 32: Principal("ann")}))]
    )
    async with (
        app.lifespan(None),
        httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://localhost") as web,
    ):
        for url in "/v1/echo", "/v1/echo?from=x":
            assert (await web.get(url)).json()["code"] == 16
        for name in "Authorization", "Grpc-Metadata-Authorization":
            assert (await web.get("/v1/books/a%2Fb", headers={name: "Bearer " + "t" * 32})).json()[
                "name"
            ] == "books/a%2Fb"


@pytest.mark.parametrize("mode", ["proto_json"])
async def test_a_body_is_only_decompressed_and_parsed_for_an_authenticated_caller(serving, monkeypatch):
    pieces, feed = [], GzipReader.feed
    monkeypatch.setattr(GzipReader, "feed", lambda self, data: pieces.append(data) or feed(self, data))
    body, headers = gzip.compress(b'{"name": "a"}'), {"content-encoding": "gzip"}
    async with serving([Login(lambda call: Principal(call.metadata.get("user", "")))]) as web:
        assert (await web.post("/v1/echo", content=body, headers=headers)).status_code == 401
        assert pieces == []
        assert (await web.post("/v1/echo", content=body, headers=headers | {"user": "ann"})).json()[
            "name"
        ] == "a"


@pytest.mark.slow
@every_mode
async def test_responses_match_the_openapi_document(serving, mode):
    full = {name: python if mode == "python" else proto for name, proto, python, *_ in SCALARS + COMPOUNDS}
    async with serving() as web:
        document = (await web.get("/openapi.json")).json()
        for verb, path, body in (
            ("post", "/v1/echo", full),
            ("put", "/v1/next", {}),
            ("put", "/v1/tags", ["a"]),
            ("put", "/v1/tags", 1),
        ):
            response, known = (
                await web.request(verb, path, json=body),
                document["paths"][path][verb]["responses"],
            )
            described = known["200"] if response.is_success else known.get("4XX") or known["default"]
            jsonschema.Draft202012Validator(
                document | described["content"]["application/json"]["schema"]
            ).validate(response.json())
    if mode == "proto_json":
        paths = {
            path: item for path, item in document["paths"].items() if "get" not in item or path == "/v1/watch"
        }
        validate(document | {"paths": paths})
        parameters = document["paths"]["/v1/books/{name_1}"]["patch"]["parameters"]
        assert [each["name"] for each in parameters] == ["name_1", "updateMask"]


@dataclasses.dataclass
class Search:
    text: str = ""
    mask: rpcfw.grpc.FieldMask | None = None


async def test_a_rule_without_a_proto_file_keeps_rpcfws_json():
    @rpcfw.service
    class Index:
        @rpcfw.grpc.HttpRule("GET", "/find/{text}")
        async def find(self, request: Search) -> str:
            return request.text

    async with raw.serving(Index()) as site:
        assert (await site.ask("GET /find/a")).json() == "a"
        assert (await site.ask("GET /find/a?mask=text")).status == 400
    for expose in None, []:
        with pytest.raises(rpcfw.InterfaceError, match="proto_json"):
            async with raw.serving(Index(), http=Http(proto_json=True, expose=expose)):
                pass


@pytest.mark.slow_cases
@every_mode
async def test_no_spelling_or_zero_value_is_dropped(serving, service, mode):
    async with serving() as web:
        assert (await web.get("/v1/echo?next.page_count=0")).json()["next"]
        await web.get("/v1/echo?read_mask.paths=name,tags")
        assert service.seen[-1].read_mask.paths == ["name", "tags"]
        response = await web.put("/v1/next", json={"parts": [{"pageCount": 3}]})
        assert ("use 'page_count'" if mode == "python" else '"pageCount":3') in response.text
        item = {"pageCount": 3}
        for path, body in (
            ("/v1/add", item),
            ("/v1/add", [item]),
            ("/transcoding.Shelf/Echo", {"request": item}),
        ):
            assert mode != "python" or "use 'page_count'" in (await web.post(path, json=body)).text
        assert (await web.get("/v1%2Fbooks/1")).status_code == 404
    async with serving(rest_only=True) as web:
        assert (await web.post("/transcoding.Shelf/Echo", json={"request": {}})).status_code == 400


@proto_modes
async def test_the_last_forwarded_address_is_always_the_peer(serving, service):
    async with serving() as web:
        for name in ("", "x-forwarded-for", "grpc-metadata-x-forwarded-for"):
            await web.get("/v1/echo", headers={name: "10.0.0.5"} if name else {})
            assert service.call.metadata["x-forwarded-for"] == "10.0.0.5, " * bool(name) + "127.0.0.1"
            assert service.call.metadata["x-forwarded-host"] == web.base_url.netloc.decode()
        await web.post(
            "/transcoding.Shelf/Echo", json={"request": {}}, headers={"x-forwarded-for": "10.0.0.6"}
        )
        assert service.call.metadata["x-forwarded-for"] == "10.0.0.6, 127.0.0.1"
        connect = {"x-forwarded-for": "10.0.0.7", "connect-protocol-version": "1"}
        await web.post("/transcoding.Shelf/Echo", json={}, headers=connect)
        assert service.call.metadata["x-forwarded-for"] == "10.0.0.7, 127.0.0.1"
        async with grpc.aio.insecure_channel(web.base_url.netloc.decode()) as channel:
            await channel.unary_unary("/transcoding.Shelf/Echo")(
                b"", metadata=[("x-forwarded-for", "10.0.0.8")]
            )
        assert service.call.metadata["x-forwarded-for"] == "10.0.0.8, 127.0.0.1"


@pytest.mark.parametrize("listen", [None, "127.0.0.1:0"])
async def test_the_last_forwarded_address_of_a_tool_call_is_the_peer(existing, listen):
    class Shelf(type(implement(existing, str))):
        @tool
        async def Echo(self, request):
            return await super().Echo(request)

    service, mcp, (path, body, headers) = Shelf(), Mcp(listen), tool_call("Echo", {"request": {}})
    async with (
        rpcfw.serve(service, protocols=[Http(), mcp]),
        httpx.AsyncClient(trust_env=False, verify=False) as web,
    ):
        await web.post(
            mcp.endpoints[0] + path,
            content=body,
            headers={"content-type": "application/json", **headers, "x-forwarded-for": "10.0.0.9"},
        )
    assert service.call.metadata["x-forwarded-for"] == "10.0.0.9, 127.0.0.1"


@proto_modes
async def test_the_largest_float_of_a_response_is_a_valid_request(serving):
    async with serving() as web:
        assert (await web.post("/v1/echo", json={"ratio": 3.4028235e38})).json()["ratio"] == 3.4028235e38


async def test_custom_verbs_boolean_keys_and_other_services(tmp_path, monkeypatch):
    (tmp_path / "files.proto").write_text("""
        syntax = "proto3";
        import "google/api/annotations.proto";
        message File { string name = 1; }
        message Found { string name = 1; map<bool, int32> counts = 2; }
        service Files {
          rpc Read(File) returns (Found) { option (google.api.http) = { get: "/v1/{name=files/**}" }; }
          rpc Audit(File) returns (Found) { option (google.api.http) = { get: "/v1/{name=**}:audit" }; }
        }""")
    write(generate_from_proto([tmp_path / "files.proto"], tmp_path / "files_api")[0])
    monkeypatch.syspath_prepend(tmp_path)
    files = importlib.import_module("files_api.files")

    class Files(files.Files):
        async def read(self, request):
            return files.Found(name=request.name)

        async def audit(self, request):
            return files.Found(name=request.name, counts={True: 3})

    @rpcfw.service("Other")
    class Other:
        async def is_forwarded(self) -> bool:
            return "x-forwarded-for" in rpcfw.current_call().metadata

    async with (
        rpcfw.serve(
            Files(), Other(), listen="tcp://127.0.0.1:0", protocols=[Http(proto_json=True)]
        ) as server,
        httpx.AsyncClient(base_url=f"http://127.0.0.1:{server.endpoint.port}", trust_env=False) as web,
    ):
        assert (await web.get("/v1/files/a:audit")).json() == {"name": "files/a", "counts": {"true": 3}}
        assert (await web.get("/v1/files/a:b")).json() == {"name": "files/a:b", "counts": {}}
        assert (await web.post("/Other/is_forwarded")).json() is False


@proto_modes
@pytest.mark.parametrize(
    ("accept", "expected"),
    [
        ("application/protojson", "application/protojson"),
        ("application/protojson, application/json;q=0.5", "application/protojson"),
        ("application/protojson;q=0", "application/json"),
        ("application/json;q=0.5, */*", "application/json"),
    ],
)
async def test_a_client_can_ask_for_protojson(serving, accept, expected):
    headers = {"accept": accept, "content-type": "application/protojson"}
    async with serving() as web:
        response = await web.post("/v1/echo", content=b'{"from":"7"}', headers=headers)
    assert response.headers["content-type"] == expected
    assert response.json()["from"] == "7"


class Overdue(rpcfw.ServiceError, code=rpcfw.Code.FAILED_PRECONDITION):
    days: int
    title: str


def with_info(code, **details):
    error = rpcfw.grpc.error_with_details(
        code, "no luck", ResourceInfo(owner="ada"), ErrorInfo(reason="LOST", metadata={"id": "7"})
    )
    error.details |= details
    return error


@pytest.mark.parametrize("mode", ["proto_json"])
@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (
            rpcfw.grpc.error_with_reason("LOST", 410, "no luck", {"id": "7"}),
            (410, "LOST", "no luck", {"id": "7"}),
        ),
        (with_info(rpcfw.Code.ABORTED, tries=[1]), (409, "LOST", "no luck", {"id": "7", "tries": "[1]"})),
        (rpcfw.RpcError(rpcfw.Code.NOT_FOUND, "no luck"), (404, "NOT_FOUND", "no luck", {})),
        # The default format hides the message and the details of this code.
        (with_info(rpcfw.Code.UNKNOWN, host="db"), (500, "UNKNOWN", "internal server error", {})),
    ],
)
async def test_kratos_errors_have_a_numeric_code_and_metadata_of_strings(serving, service, error, expected):
    service.error = error
    async with serving(errors=rpcfw.http.kratos_errors) as web:
        response = await web.post("/v1/echo", json={})
    assert response.status_code == expected[0]
    assert response.json() == dict(zip(["code", "reason", "message", "metadata"], expected, strict=True))


async def test_kratos_errors_have_the_fields_of_a_declared_error():
    @rpcfw.service("demo.Loans")
    class Loans:
        @rpcfw.method(raises=[Overdue])
        async def renew(self) -> None:
            raise Overdue(3, "Emma")

    async with raw.serving(Loans(), http=Http(errors=rpcfw.http.kratos_errors)) as site:
        body = (await site.ask("/demo.Loans/renew", {})).json()
    assert (body["code"], body["reason"], body["metadata"]) == (
        400,
        "OVERDUE",
        {"days": "3", "title": "Emma"},
    )
