"""`rpcfw gen --lang proto`, its lock file, and the protobuf findings of `rpcfw check`."""

import ast
import re
import runpy
from pathlib import Path

import pytest
from google.protobuf import descriptor_pool
from google.protobuf.message_factory import GetMessageClass

import rpcfw
from rpcfw._protocols.protobuf.method import proto_method
from rpcfw_codegen import CodegenError, check, generate_proto, schema_document, stale, write
from rpcfw_codegen.proto.protoc import compile_files
from tests.codegen.conftest import run_tool

APP = '''
import datetime

class Size(enum.Enum):
    {sizes}

@dataclasses.dataclass(kw_only=True)
class Item:
    """An item.

    It has a size."""
    {fields}

class Missing(rpcfw.ServiceError):
    sku: str

@rpcfw.service("shop.Items")
class Items(Protocol):
    @rpcfw.method(raises=[Missing])
    async def get(self, item: Item, size: Size) -> Item:
        """Return an item."""
    def item(self, rows: AsyncIterator[tuple[int, str]], at: datetime.datetime) -> AsyncIterator[Item]: ...

@rpcfw.service("shop.Stock")
class Stock(Protocol):
    async def get(self, a_b: dict[int, list[Any]], _c: int | Literal["x"] | None = 1) -> list[Size] | None: ...
'''


@pytest.fixture
def app(project, monkeypatch):
    """A function that writes a version of the module, and regenerates its files unless `locked` is false."""
    monkeypatch.chdir(project.root)

    def version(fields="sku: str; count: int", sizes="S = 's'; L = 'l'", *, locked=True):
        project.module("app.py", APP.format(fields=fields, sizes=sizes))
        project.forget()
        if locked:
            write(generate_proto("app", Path("protos")))
        return rpcfw.spec_of(project.load("app").Items).methods["get"]

    return version


def numbers(method):
    return {field.name: field.number for field in proto_method(method).descriptor.output_type.fields}


def test_protoc_accepts_the_file_and_agrees_with_the_codec(app, project):
    app()
    method = app("note: str | None = None; sku: str; count: int")
    pool = descriptor_pool.DescriptorPool()
    for file in compile_files([Path("protos/shop.proto")], [])[0]:
        pool.Add(file)
    request = GetMessageClass(pool.FindMethodByName("shop.Items.Get").input_type)
    data = request(item={"sku": "a", "count": 2, "note": ""}, size="SIZE_L").SerializeToString()
    module = project.loaded("app")
    assert proto_method(method).decode_request(data) == (
        module.Item(sku="a", count=2, note=""),
        module.Size.L,
    )
    text = Path("protos/shop.proto").read_text()
    assert "// An item.\n//\n// It has a size.\nmessage Item {" in text
    assert (
        "  // Return an item.\n  //\n  // Errors: Missing\n  rpc Get(GetRequest) returns (.shop.Item);"
        in text
    )
    assert stale(generate_proto("app", Path("protos"))) == []


def test_numbers_follow_declaration_order_without_a_lock_file(app):
    assert numbers(app("count: int; sku: str", locked=False)) == {"count": 1, "sku": 2}


def test_numbers_are_stable_and_never_reused(app):
    app()
    assert numbers(app("note: str; count: int", "XS = 'xs'; L = 'l'")) == {"note": 3, "count": 2}
    text = Path("protos/shop.proto").read_text()
    assert "  int64 count = 2;\n  reserved 1;" in text
    assert "  SIZE_XS = 3;\n  SIZE_L = 2;\n  reserved 1;" in text
    assert numbers(app("count: float")) == {"count": 4}


@pytest.mark.parametrize("fields", ["sku: str; count: int; note: str", "sku: str; count: float"])
def test_a_stale_lock_file_is_an_error(app, fields):
    app()
    with pytest.raises(
        rpcfw.InterfaceError, match=r"app_proto_lock\.py is out of date.*rpcfw gen --lang proto"
    ):
        proto_method(app(fields, locked=False))


@pytest.mark.parametrize(
    "text",
    [
        "<<<<<<< HEAD",
        "[]",
        'LOCK = {"format": 2}',
        "LOCK = dict(format=1, numbers={}, uses={})",
        'LOCK = {"format": 1, "numbers": {"Item": {"a": 1, "b": 1}}, "uses": {}}',
    ],
)
def test_an_invalid_lock_file_is_an_error(app, text):
    Path("app_proto_lock.py").write_text(text)
    with pytest.raises(rpcfw.InterfaceError, match="cannot read the lock file"):
        proto_method(app(locked=False))


@pytest.mark.parametrize(
    ("numbers", "key"),
    [('"Item": {"a": 1,\n"a": 2}', "a"), ('"Item": {"a": 1},\n"Item": {"a": 2}', "Item")],
)
def test_a_key_with_two_values_in_a_lock_file_is_an_error(app, numbers, key):
    Path("app_proto_lock.py").write_text(f'LOCK = {{"format": 1, "numbers": {{{numbers}}}, "uses": {{}}}}')
    with pytest.raises(rpcfw.InterfaceError, match=f"'{key}' has different values in lines 1 and 2; keep"):
        proto_method(app(locked=False))


def test_a_line_that_a_merge_has_doubled_in_a_lock_file_is_harmless(app):
    app()
    lock = Path("app_proto_lock.py")
    doubled, count = re.subn(r'(?m)^ *"string sku": 1,\n', r"\g<0>\g<0>", lock.read_text())
    assert count
    lock.write_text(doubled)
    assert proto_method(app(locked=False)) is not None


@pytest.mark.slow
@pytest.mark.parametrize("versions", [("count: int", "count: int = 5"), ("count: int = 5", "count: int")])
def test_check_warns_if_a_scalar_gains_or_loses_its_default(app, versions):
    app(versions[0])
    Path("old.json").write_text(schema_document("app"))
    app(versions[1])
    findings = {(each.path, each.kind, each.level) for each in check("old.json", "app").findings}
    assert ("shop.Item.count", "protobuf presence changed", "warning") in findings


@pytest.mark.slow
def test_check_reports_changes_that_only_break_protobuf(app):
    def found():
        report = check("old.json", "app")
        return {
            (each.path, each.kind, each.level)
            for each in report.findings
            if "protobuf" in each.message + each.kind
        }

    app()
    Path("old.json").write_text(schema_document("app"))
    app("note: str = ''; count: int = 5; sku: str")
    assert found() == {("shop.Item.count", "protobuf presence changed", "warning")}
    lock = runpy.run_path("app_proto_lock.py")["LOCK"]
    lock["numbers"]["Size"] = {"'s'": 1, "'l'": 7}
    Path("app_proto_lock.py").write_text(f"LOCK = {lock}")
    app()
    assert found() == {("shop.Size.SIZE_L", "protobuf number changed", "BREAKING")}
    app("other: int", locked=False)
    with pytest.raises(CodegenError, match="out of date"):
        found()
    Path("app_proto_lock.py").unlink()
    assert ("shop.Items", "lock file removed", "BREAKING") in found()


@pytest.mark.slow
def test_the_command_line_generates_in_both_directions(app, project):
    app(locked=False)
    output = run_tool("rpcfw", "gen", "app", "--lang", "proto", "-o", "protos", cwd=project.root)
    assert output.split() == ["wrote", "app_proto_lock.py", "wrote", "protos/shop.proto"]
    run_tool(
        "rpcfw", "gen", "--from-proto", "protos/shop.proto", "-I", "protos", "-o", "api", cwd=project.root
    )
    assert list(rpcfw.spec_of(project.load("api.shop").Items).methods) == ["Get", "Item"]


def test_the_lock_is_not_executed_and_other_generated_modules_are_kept(app, project):
    project.module("shop/__init__.py", "")
    project.module("shop/api.py", APP.format(fields="sku: str", sizes="S = 's'"))
    Path("shop/stubs.py").write_text('"""\nMade by `rpcfw gen shop -o shop`.\n"""\n')
    write(generate_proto("shop", Path("protos")))
    lock = Path("shop/api_proto_lock.py")
    lock.write_text(f"open('executed', 'w').close()\n{lock.read_text()}")
    project.forget()
    assert [path.name for path in write(generate_proto("shop", Path("protos")))] == [lock.name]
    assert not Path("executed").exists()


@pytest.mark.integration
def test_ruff_does_not_reformat_the_lock(app, project):
    app()
    assert "already formatted" in run_tool("ruff", "format", "--check", "app_proto_lock.py", cwd=project.root)


async def test_a_server_warns_once_if_there_is_no_lock(app, project, caplog):
    project.module(
        "one.py",
        "@rpcfw.service('a.B')\nclass B:\n    async def f(self) -> None: ...\n    async def g(self) -> None: ...",
    )
    for _ in range(2):
        async with rpcfw.serve(project.load("one").B(), listen="mem://b", protocols=[rpcfw.grpc.Grpc()]):
            write(generate_proto("one", Path("protos")))
    (warning,) = [record.message for record in caplog.records if record.levelname == "WARNING"]
    assert warning.endswith("run `rpcfw gen one --lang proto -o protos`")


PEOPLE = """
class Role(enum.Enum):
    {0}A = 'a'; {1}B = 'b'

@dataclasses.dataclass
class Home:
    {0}city: str; {1}street: str

@dataclasses.dataclass
class User:
    {0}name: str; {1}role: Role; homes: list[Home]; place: Home | int; pair: tuple[Role, int]

@rpcfw.service("shop.People")
class People(Protocol):
    async def find(self, {2}) -> User: ...
"""


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    "names",
    [
        {"User": "Person"},
        {"Role": "Rank"},
        {"find": "search"},
        {"User": "Person", "Role": "Rank", "Home": "House", "find": "search", "People": "Staff"},
    ],
)
def test_numbers_follow_a_rename(app, project, names):
    def generated(source):
        project.module("app.py", source)
        project.forget()
        write(generate_proto("app", Path("protos")))
        return runpy.run_path("app_proto_lock.py")["LOCK"]["numbers"]

    def renamed(text):
        for old, new in names.items():
            text = text.replace(old, new)
        return text.replace("House home_value", "House house_value")

    generated(PEOPLE.format("old_", "", "old: int, user: User"))
    source = PEOPLE.format("", "", "user: User, limit: int")
    before = generated(source)
    assert repr(sorted(generated(renamed(source)).items())) == repr(
        sorted(ast.literal_eval(renamed(repr(before))).items())
    )


@pytest.mark.parametrize(
    ("first", "second", "message"),
    [
        ("A", "B", "changed from A to B, which has different field numbers"),
        ("A | B", "C | int", "whether C replaces A or B"),
    ],
)
def test_an_unclear_rename_is_an_error(app, project, first, second, message):
    def generate(result):
        fields = {"A": "x: int; y: int", "B": "y: int; x: int", "C": "x: int; y: int"}
        classes = "".join(
            f"class {name}(msgspec.Struct, tag=True): {body}\n" for name, body in fields.items()
        )
        service = f"@rpcfw.service('a.S')\nclass S(Protocol):\n    async def f(self, b: B) -> {result}: ..."
        project.module("app.py", f"import msgspec\n{classes}{service}")
        project.forget()
        write(generate_proto("app", Path("protos")))

    generate(first)
    with pytest.raises(CodegenError, match=message):
        generate(second)
