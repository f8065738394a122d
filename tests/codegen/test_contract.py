"""`rpcfw check` calls an edit breaking exactly if an old caller gets a different answer from the new server."""

import json
from pathlib import Path

import httpx
import pytest

import rpcfw
from rpcfw._core.reflection import Reflection
from rpcfw._protocols.protobuf.method import proto_method
from rpcfw.auth import Login, Principal, StaticTokens
from rpcfw_codegen import CodegenError, check, generate_proto, write
from rpcfw_codegen.dump import as_json, document_in

pytestmark = pytest.mark.scenarios

IMPORTS = """
from fastapi import Body, Query
from pydantic import AliasChoices, AliasPath, AwareDatetime, BaseModel, Field, computed_field
from rpcfw import Code, http, transactions as tx
from rpcfw.auth import public, requires
import datetime, functools
Size = enum.Enum("Size", "S5 S50")
"""
APP = """
class Event(BaseModel):
    start: int = Field(0, alias="startsAt")
    room: int = 0
    @computed_field
    def end(self) -> int: return self.start + 1

@dataclasses.dataclass
class Seat:
    row: Annotated[int, Field(alias = "rowNumber")] = 0
    place: int = 0
class Ticket(BaseModel, frozen=True):
    seats: list[Seat] = Field(serialization_alias = "unwritten")
class Receipt(BaseModel, frozen=False):
    seat: Seat = Field(validation_alias = "unread")

class Gone(rpcfw.ServiceError, code=Code.NOT_FOUND): ...

@rpcfw.service
class Events:
    @http.get("/events/{year}/{day}")
    async def find(self, year: int, day: int) -> list[int]: return [year, day]
    @http.get("/files/{file:path}")
    async def read(self, file: str) -> str: return file
    @http.post("/events")
    async def add(self, event: Event, copies: int = 1) -> list[Event]: return [event] * copies
    @http.get("/search")
    async def search(self, like: Annotated[Event, Query()]) -> int: return like.room
    @requires("staff", "admin")
    async def close(self) -> None: pass
    @public
    async def hours(self) -> None: pass
    @rpcfw.method(raises=[Gone])
    async def fail(self) -> None: raise Gone()
    async def book(self, ticket: Ticket) -> Receipt: return Receipt(unread=ticket.seats[0])
    async def count(self, n: int) -> str: return repr(n)
"""
REQUESTS = [
    ("GET", "/events/2000/7", None, "guest"),
    ("GET", "/search?room=2", None, "guest"),
    ("GET", "/files/a/b", None, "guest"),
    ("POST", "/events?copies=2", {"startsAt": 3, "room": 4}, "guest"),
    ("POST", "/Events/close", {}, "staff"),
    ("POST", "/Events/close", {}, "admin"),
    ("POST", "/Events/hours", {}, None),
    ("POST", "/Events/fail", {}, "guest"),
    ("POST", "/Events/book", {"ticket": {"seats": [{"rowNumber": 5, "place": 6}]}}, "guest"),
    ("POST", "/Events/count", {"n": 0}, "guest"),
]
EDITS = [
    ("/events/{", "/shows/{"),
    ("{year}/{day}", "{day}/{year}"),
    ("/{day}", ""),
    ("{day}", "{day:path}"),
    ("{file:path}", "{file}"),
    ("http.post", "http.put"),
    ('@http.post("/events")', ""),
    ("@http.post", '@http.put("/shows")\n    @http.post'),
    ('"/events"', '"/events", status=201'),
    ('"/events"', '"/events", body="*"'),
    ('"/events"', '"/events", body="event"'),
    ("copies: int = 1", "copies: int = 1, tags: list[str] | None = None"),
    ("copies: int = 1", "copies: int = 1, tag: str = ''"),
    ("copies: int", "copies: Annotated[int, Body()]"),
    ("copies: int", "copies: Annotated[int, Query()]"),
    ("event: Event", "event: Annotated[Event, Body(embed=True)]"),
    ("Annotated[Event, Query()]", "Event"),
    ("startsAt", "begin"),
    *((name, "other") for name in ("rowNumber", "unread", "unwritten")),
    ("frozen=", "alias_generator=lambda name: name.replace('place', 'other'), frozen="),
    ("alias=", "validation_alias="),
    ("alias=", "serialization_alias="),
    ("alias=", 'validation_alias=AliasChoices("begin", "startsAt"), serialization_alias='),
    ("alias=", 'validation_alias=AliasPath("startsAt", 0), serialization_alias='),
    ("(BaseModel)", "(BaseModel, populate_by_name=True)"),
    ("(BaseModel)", "(BaseModel, validate_by_alias=False)"),
    ("(BaseModel)", "(BaseModel, alias_generator=str.upper)"),
    ("(BaseModel)", "(BaseModel, alias_generator=str.lower)"),
    ("@computed_field", ""),
    ("int: return self.start + 1", "list[int]: return [self.start + 1]"),
    ("int: return self.start + 1", "'int': return self.start + 1"),
    (
        "async def count",
        '@http.get("/files/{n}/{m}")\n    async def new(self, n: str, m: str) -> None: pass\n    async def count',
    ),
    ("async def count", '@http.get("/events/{n}/today")\n    async def count'),
    *(
        ("async def read", f"async def get(self, {rest}\n    async def read")
        for rest in (
            "file: str) -> str: return file",
            "file: str) -> int: return 1",
            "file: str, n: int) -> str: pass",
        )
    ),
    ("@computed_field", '@computed_field(alias="endsAt")'),
    ("NOT_FOUND", "ABORTED, http_status=404"),
    ("NOT_FOUND", 'NOT_FOUND, reason="OTHER"'),
    ("NOT_FOUND", "NOT_FOUND, http_status=410"),
    ("NOT_FOUND", 'NOT_FOUND, http_status=404, reason="GONE"'),
    ('"staff", "admin"', '"admin"'),
    ('"staff", "admin"', '"admin", "staff", "owner"'),
    ('"staff", "admin"', '"staff")\n    @requires("admin"'),
    ('@requires("staff", "admin")', "@public"),
    ("@public", ""),
    ("@public", '@public\n    @requires("admin")'),
    ("@public", "@requires()"),
    ("class Events", '@requires("admin")\nclass Events'),
    ("class Events", "@requires()\nclass Events"),
    ("n: int", "n: int = 5"),
    ("n: int", "n: int = 0"),
    ("n: int", "n: int | None = None"),
    ("n: int", "n: int | None"),
]
INTERFACE = """
@rpcfw.service
class Stock(Protocol):
    async def take(self, n: int) -> None: ...
"""
REAL = """
class Real(Stock):
    @http.post("/take")
    @requires("staff")
    async def take(self, n: Annotated[int, Field(gt=0)]) -> None: pass
"""


@pytest.fixture
def save(project, monkeypatch):
    """A function that writes a version of the module and its schema file, and returns the module."""
    monkeypatch.chdir(project.root)

    def version(name, source, *, locked=False):
        project.module("app.py", IMPORTS + source)
        project.forget()
        if locked:
            write(generate_proto("app", Path("protos")))
        Path(f"{name}.json").write_bytes(as_json(document_in("app", project.root)[0]).encode())
        return project.loaded("app")

    return version


def found(old="old", new="new"):
    return {(each.kind, each.level) for each in check(f"{old}.json", f"{new}.json").findings}


def serve(service, *protocols):
    tokens = StaticTokens({role: Principal(role, {role}) for role in ("guest", "staff", "admin")})
    return rpcfw.serve(service, listen="tcp://127.0.0.1:0", middleware=[Login(tokens)], protocols=protocols)


async def save_live(server):
    async with rpcfw.connect(server.endpoint, middleware=[rpcfw.auth.BearerToken("guest")]) as client:
        Path("live.json").write_text(json.dumps(await client.stub(Reflection).describe(server.specs[0].name)))


async def answers(module, caller):
    async with serve(module.Events(), rpcfw.http.Http(), rpcfw.grpc.Grpc()) as server:
        address, seen = f"127.0.0.1:{server.endpoint.port}", []
        async with httpx.AsyncClient(base_url=f"http://{address}", verify=False, trust_env=False) as http:
            for verb, path, body, token in REQUESTS:
                headers = {"authorization": f"Bearer {token}"} if token else {}
                response = await http.request(verb, path, json=body, headers=headers)
                seen.append((response.status_code, response.text))
            # Unlike rpcfw's client, a caller in another language omits a zero.
            headers = {"authorization": "Bearer admin", "content-type": "application/proto"}
            response = await http.post("/Events/Count", content=b"", headers=headers)
            seen.append((response.status_code, response.text))
        async with rpcfw.connect(f"grpc://{address}", middleware=[rpcfw.auth.BearerToken("admin")]) as client:
            seen.append((200, await client.stub(caller.Events).count(0)))
        await save_live(server)
    return seen


@pytest.mark.long_cases
@pytest.mark.slow_cases
@pytest.mark.parametrize(("was", "now"), EDITS)
async def test_an_edit_is_breaking_if_an_old_caller_notices_it(save, was, now):
    assert was in APP
    old = save("old", APP, locked=True)
    before = await answers(old, old)
    assert [status for status, _ in before if status != 200] == [404]
    Path("live.json").rename("was_live.json")
    after = await answers(save("new", APP.replace(was, now), locked=True), old)
    for sources in [("old", "new"), ("old", "live"), ("was_live", "new"), ("was_live", "live")]:
        assert any(level == "BREAKING" for _, level in found(*sources)) == (before != after), sources


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("was", "now", "expected"),
    [
        ("", "@tx.step()", {("step changed", "BREAKING")}),
        ("@tx.inbox()", "", {("step changed", "BREAKING")}),
        ("@tx.step()", "@tx.reservation()", {("step changed", "BREAKING")}),
        ("@tx.step()", "@tx.step(external=True)", {("step changed", "warning")}),
        ("@tx.step(formerly=['get'])", "@tx.step()", {("step name removed", "warning")}),
        ("@tx.step()", "@tx.step(formerly=['get'], timeout_s=5)", set()),
        ("", "@http.get('/take')", {("route added", "safe")}),
        ("", "@requires()", {("access restricted", "warning")}),
        ("@requires('a')", "@public", {("access widened", "warning")}),
        ("@requires('a', 'b')", "@requires('b', 'a')", set()),
    ],
)
def test_the_level_of_a_changed_decorator(save, was, now, expected):
    for name, decorator in (("old", was), ("new", now)):
        save(name, INTERFACE.replace("async", f"{decorator}\n    async"))
    assert found() == expected


def test_a_default_that_replaces_zero_is_a_warning_without_a_lock_file(save):
    save("old", INTERFACE)
    save("new", INTERFACE.replace("n: int", "n: int = 5"))
    assert found() == {("default added", "warning")}


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("declaration", "was", "now"),
    [
        ("class T(BaseModel, populate_by_name=True): a: int = Field(0, alias='A')", "True", "False"),
        ("class T(enum.Flag): READ = 1", "n: T", "n: T = T.READ"),
        ("T = int; R = int", "R = int", "R = int | None"),
        ("T = AsyncIterator[int]", "[int]", "[int | None]"),
    ],
)
def test_a_value_that_becomes_the_default_is_breaking(save, declaration, was, now):
    source = "R = None\n" + declaration + INTERFACE.replace("int", "T").replace("None", "R")
    save("old", source, locked=True)
    save("new", source.replace(was, now), locked=True)
    assert check("old.json", "new.json").breaking


def test_an_imported_interface_of_a_reference_is_checked(save, project):
    for name in ("old", "new"):
        project.module("cursor.py", INTERFACE.replace("Stock", "Cursor").replace("take", name))
        save(name, "from cursor import Cursor" + INTERFACE.replace("None", "list[rpcfw.Ref[Cursor]]"))
    assert ("method removed", "BREAKING") in found()


def test_an_enum_that_gets_a_protobuf_wrapper_is_breaking(save):
    source = "class Item(BaseModel):\n    size: Size = Size.S5" + INTERFACE.replace("int", "Item")
    save("old", source, locked=True)
    save("new", source.replace(": Size", ": Size | None"), locked=True)
    assert check("old.json", "new.json").breaking


def test_the_guards_and_tools_of_an_implementation_are_compared(save):
    real = "class Real(Stock):\n    {}\n    async def take(self, n: int) -> None: pass"
    save("old", INTERFACE + real.format("@rpcfw.mcp.tool\n    @rpcfw.guard(lambda: True)"))
    save("new", INTERFACE + real.format(""))
    assert found() == {("guard removed", "warning"), ("tool removed", "BREAKING")}


def test_a_note_says_that_the_first_lock_file_is_not_compared(save):
    save("old", INTERFACE)
    save("new", INTERFACE, locked=True)
    assert "old.json has no protobuf lock file" in check("old.json", "new.json").notes[0]


def test_a_renamed_error_is_a_warning(save):
    save("old", APP)
    save("new", APP.replace("Gone", "Lost"))
    assert ("error renamed", "warning") in found()


@pytest.mark.parametrize(
    ("was", "now", "expected"),
    [
        ("Missing", "Renamed", ("error status changed", "BREAKING")),
        ("Missing", "Gone, Missing", ("error replaced", "warning")),
        ("Gone, Missing", "Missing", ("error replaced", "warning")),
    ],
)
def test_errors_are_related_by_reason_and_by_inheritance(save, was, now, expected):
    errors = """
class Missing(rpcfw.ServiceError): ...
class Gone(Missing): ...
class Renamed(rpcfw.ServiceError, reason="MISSING", http_status=410): ..."""
    for name, raises in (("old", was), ("new", now)):
        save(name, errors + INTERFACE.replace("async", f"@rpcfw.method(raises=[{raises}])\n    async"))
    assert expected in found()


@pytest.mark.sampled
@pytest.mark.parametrize(
    "provider",
    ["user", "functools.partial(user)", "lambda u=rpcfw.Depends(user): u", "User", "Guard()", "_own"],
)
def test_the_access_rules_of_providers_are_compared(save, provider):
    source = f"""{INTERFACE}
@requires("staff")
def user(self=None): pass
class User: __init__ = user
class Guard: __call__ = user
class Base(Stock):
    def _own(self): pass
    async def take(self, n, user=rpcfw.Depends({provider})): pass
class Real(Base):
    @requires("staff")
    def _own(self): pass
"""
    save("old", source)
    save("new", source.replace("staff", "admin"))
    assert found() == {("access restricted", "BREAKING")}


@pytest.mark.parametrize(
    "source",
    [
        REAL + "class Other(Stock):\n    async def take(self, n): pass",
        REAL + "class Other(Real):\n    @http.get('/demo')\n    async def take(self, n): pass",
        "from other import Other",
    ],
    ids=["declares nothing", "replaces a route", "imported"],
)
def test_a_note_names_each_class_that_is_not_compared(save, project, source):
    project.module("other.py", SERVABLE.replace("Stock", "Other"))
    save("old", INTERFACE + source)
    assert ".Other" in check("old.json", "old.json").notes[0]


@pytest.mark.parametrize(
    ("path", "target"), [("pkg/server", "pkg"), ("pkg/__main__", "pkg"), ("server", ".")]
)
def test_a_note_names_a_module_that_may_hide_the_implementation(save, project, path, target):
    project.module("pkg/__init__.py", INTERFACE)
    project.module(f"{path}.py", "import missing_driver")
    Path("old.json").write_text(as_json(document_in(target, project.root)[0]))
    assert path.replace("/", ".") in check("old.json", "old.json").notes[0]


@pytest.mark.parametrize(
    ("now", "expected"), [("", {("default removed", "warning")}), (" = 0", {("default added", "safe")})]
)
def test_the_default_of_a_fastapi_marker_is_compared(save, now, expected):
    save("old", INTERFACE.replace("int", "Annotated[int, Body(default=0)]"))
    save("new", INTERFACE.replace("int", f"Annotated[int, Body()]{now}"))
    assert found() == expected


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("route", "was", "now", "kind"),
    [
        ("post", "int, m: list[int] | None = None", "int", "body removed"),
        ("get", "str", "str | list[str]", "query format changed"),
        ("get", "list[int]", "list[int] | Literal['all']", "query format changed"),
        ("get", "Annotated[tuple[int, int], Query()]", "tuple[int, int]", "query format changed"),
        ("get", "list[int]", "list[int] | None", None),
        ("get", "Literal[1, 2]", "int", None),
        ("post", "list[int] | None = None", "int = rpcfw.Depends(lambda: 1)", "body removed"),
        ("get", "int", "int | list[int]", None),
    ],
)
def test_a_compatible_signature_may_break_its_route(save, route, was, now, kind):
    for name, hint in (("old", was), ("new", now)):
        save(name, INTERFACE.replace("int", hint).replace("async", f"@http.{route}('/take')\n    async"))
    assert [each for each, level in found() if level == "BREAKING"] == [kind] * bool(kind)


def test_the_first_rule_of_a_structural_implementation_is_breaking(save):
    source = (
        INTERFACE.replace("None", "rpcfw.Ref['Stock']")
        + "class Mine:\n    #\n    async def take(self, n): pass"
    )
    save("old", source)
    save("new", source.replace("#", "@requires('staff')"))
    assert found() == {("access restricted", "BREAKING")}


def test_a_first_reference_is_a_warning(save):
    save("old", INTERFACE)
    save("new", INTERFACE.replace("int", "int, to: list[rpcfw.Ref['Stock']] | None = None"))
    assert ("reference added", "warning") in found()


@pytest.mark.parametrize(
    "source",
    [
        "T = rpcfw.Ref['Stock']\nclass Job:\n    async def take(self, n: Literal[1, 2]): pass",
        "class T(BaseModel):\n    @computed_field\n    def size(self) -> Literal[1, 2]: pass",
    ],
    ids=["unrelated class", "computed field"],
)
def test_narrowing_a_type_that_no_caller_sends_is_no_change(save, source):
    source += INTERFACE.replace("None", "T")
    save("old", source)
    save("new", source.replace("1, 2", "1"))
    assert found() == set()


def test_removing_a_fake_of_an_imported_interface_is_a_warning(save, project):
    project.module("vendor.py", INTERFACE.replace("Stock", "Billing"))
    save("old", INTERFACE + "from vendor import Billing\nclass Fake(Billing): pass")
    save("new", INTERFACE)
    assert found() == {("service removed", "warning")}


async def test_an_implementation_is_compared_if_both_sides_have_one(save):
    fake = "class Fake(Stock):\n    async def take(self, n: int) -> None: pass\n"
    async with serve(save("old", INTERFACE + fake + REAL).Real()) as server:
        await save_live(server)
    assert found("old", "live") == set()
    save("new", INTERFACE + REAL.replace("/take", "/get").replace("staff", "admin").replace("gt=0", "gt=1"))
    assert len(check("old.json", "new.json").breaking) == len(check("live.json", "new.json").breaking) == 3
    save("new", INTERFACE + fake)
    assert ("route removed", "BREAKING") in found()
    for source in (INTERFACE, INTERFACE + REAL + REAL.replace("Real", "Other").replace("staff", "admin")):
        save("new", source)
        assert found("live", "new") == found("new", "live") == set()
        assert "implementation" in check("live.json", "new.json").notes[0]


def test_a_file_from_an_earlier_release_causes_no_findings(save):
    save("new", APP.replace("def book", "def _book") + INTERFACE + REAL)
    earlier = Path(__file__).parent / "fixtures" / "earlier_schema"
    assert found(earlier, "new") == found("new", earlier) == set()
    assert "routes" in check(f"{earlier}.json", "new.json").notes[0]


def test_a_method_that_gains_a_reference_is_lost_to_grpc_and_rest_callers(save):
    source = INTERFACE.replace("async", "@http.post('/take')\n    async")
    save("old", source, locked=True)
    module = save(
        "new", source.replace("n: int", "n: int, to: rpcfw.Ref['Stock'] | None = None"), locked=True
    )
    with pytest.raises(rpcfw.RpcError, match="not available over gRPC"):
        proto_method(rpcfw.spec_of(module.Stock).methods["take"])
    assert found() >= {("gRPC method removed", "BREAKING"), ("route removed", "BREAKING")}


@pytest.mark.parametrize(
    "source",
    [
        REAL,
        REAL + INTERFACE.replace("Stock", "Debug"),
        REAL.replace("(Stock):", "(rpcfw.Skeleton):\n    service = rpcfw.spec_of(Stock)"),
        "\n@rpcfw.service" + REAL + "class Demo(Real):\n    @public\n    async def take(self, n): pass",
        REAL.replace("(Stock)", "") + INTERFACE.replace("Stock", "Shop").replace("None", "rpcfw.Ref[Stock]"),
    ],
    ids=["imported", "beside another service", "skeleton", "overridden", "structural"],
)
def test_each_form_of_implementation_is_checked(save, project, source):
    project.module("contract.py", INTERFACE)
    save("old", f"from contract import Stock{source}")
    save("new", f"from contract import Stock{source}".replace("staff", "admin"))
    assert found() == {("access restricted", "BREAKING")}


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("declared", "own", "levels"),
    [
        ("Annotated[int, Field(le=99)]", "Annotated[int, Field(le=50)]", {"BREAKING"}),
        ("Annotated[int | None, Field(le=99)]", "Annotated[int | None, Field(lt=50)]", {"BREAKING"}),
        ("Annotated[int, Field(le=1)]", "Annotated[int, Field(le=50)]", set()),
        ("Annotated[str, Field(pattern='50')]", "Annotated[str, Field(pattern='a')]", {"BREAKING"}),
        ("Annotated[str, Field(pattern='a')]", "Annotated[str, Field(pattern='50')]", {"BREAKING"}),
        ("list[str]", "list[Literal['50']]", {"BREAKING", "warning"}),
        ("int", "Annotated[int, Field(gt=0, le=50)] | Literal[-1]", {"BREAKING"}),
        ("int | None", "Annotated[int, Field(le=50)] | Annotated[int, Field(gt=99)] | None", {"BREAKING"}),
        ("Size", "Literal[Size.S50]", {"BREAKING"}),
        ("bytes", "Literal[b'a']", set()),
        ("datetime.datetime", "(datetime.datetime, AwareDatetime)[50 < 9]", {"BREAKING"}),
    ],
)
def test_the_constraints_of_both_annotations_are_compared(save, declared, own, levels):
    source = INTERFACE.replace("int", declared) + REAL.replace("Annotated[int, Field(gt=0)]", own)
    save("old", source)
    save("new", source.replace("50", "5"))
    assert {level for _, level in found()} <= levels
    assert any(level == "BREAKING" for _, level in found()) == bool(levels)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("was", "now", "expected"),
    [
        (("/a/{n}", "/b"), ("/c", "/a/{m}"), {("route moved", "warning"), ("route removed", "BREAKING")}),
        (("/a/{n}", ""), ("/a/{n}", "/a/7"), {("route shadowed", "warning")}),
        (("/{n}/a", ""), ("/{n}/a", "/7/{m}"), {("route shadowed", "warning")}),
        (("/a/{n}", ""), ("/a/{n}", "/a/me"), set()),
        (("/a/7", ""), ("/a/7", "/a/{m}"), set()),
        (("/a/{n}", "/a/7"), ("/a/{n}", "/a/7"), set()),
        (("/a", "/a"), ("", "/a"), {("route removed", "BREAKING")}),
    ],
)
def test_routes_are_compared_across_services(save, was, now, expected):
    sources = INTERFACE, INTERFACE.replace("Stock", "Shop").replace("n: ", "m: ")
    for name, paths in (("old", was), ("new", now)):
        routes = (f"@http.get({path!r})\n    async" if path else "async" for path in paths)
        save(name, "".join(source.replace("async", next(routes)) for source in sources))
    assert found() - {("route added", "safe")} == expected


def test_a_damaged_schema_file_is_an_error(save):
    save("old", APP)
    Path("new.json").write_text(Path("old.json").read_text().replace('"verb"', '"verbs"'))
    with pytest.raises(CodegenError, match=r"new\.json is invalid"):
        found()


@pytest.mark.parametrize("head", ["@dataclasses.dataclass\nclass Note:", "class Note(BaseModel):"])
@pytest.mark.parametrize("field", ["Annotated[str, rpcfw.Depends(str)]", "Any = rpcfw.Depends(str)"])
def test_a_dependency_in_a_message_is_rejected(save, head, field):
    with pytest.raises(rpcfw.InterfaceError, match=r"Note\.user: .* only works on a parameter"):
        save("old", f"{head} user: {field}" + INTERFACE.replace("n: int", "n: list[Note]"))


SERVABLE = """
@rpcfw.service
class Stock:
    async def take(self, n: int) -> None: pass
"""


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("source", "locked"),
    [
        (SERVABLE.replace("int", "rpcfw.Ref['Stock']"), True),
        (SERVABLE.replace("int", "float = float('nan')"), True),
        (SERVABLE.replace("int", "AsyncIterator[bytes]"), True),
        (SERVABLE.replace("async", "@rpcfw.method(raises=[KeyError])\n    async"), True),
        (SERVABLE.replace("async", "@http.get('/{unknown}')\n    async"), True),
        (SERVABLE.replace("take", "größe"), False),
        (SERVABLE.replace("int", r"str = '\ud800'"), False),
        (SERVABLE + "Base = Stock\n@rpcfw.service\nclass Stock(Base): pass", False),
        ("def create():" + SERVABLE.replace("\n", "\n    ") + "return Stock\nStock = create()", False),
    ],
    ids=["reference", "nan", "upload", "error", "bad route", "unicode", "surrogate", "redeclared", "factory"],
)
def test_a_service_that_can_be_served_equals_itself(save, source, locked):
    serve(save("old", source, locked=locked).Stock())
    assert found("old", "old") == set()


@pytest.mark.slow
def test_a_module_may_write_to_stdout_and_start_a_thread(save, project):
    save("old", SERVABLE)
    effects = (
        "import os, threading; os.write(1, b'hi'); threading.Thread(target=threading.Event().wait).start()"
    )
    project.module("app.py", SERVABLE + effects)
    assert check("old.json", "app").findings == ()


@pytest.mark.parametrize("route", ["", '@http.get("/feed")', '@http.get("/feed", event_name="id")'])
def test_adding_a_cursor_breaks_the_callers_of_a_route(save, route):
    source = f"""
from collections.abc import AsyncIterator
class Event(BaseModel):
    id: int
@rpcfw.service
class Feed(Protocol):
    {route}
    def follow(self, after: int = 0) -> AsyncIterator[Event]: ...
"""
    save("old", source)
    save("new", source.replace("def", '@rpcfw.resumable(after="id")\n    def'))
    expected = {("stream format changed", "BREAKING")} if route else set()
    assert found() - {("cursor added", "safe")} == expected
    assert found("new", "new") == set()
