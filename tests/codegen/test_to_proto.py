"""`rpcfw gen --lang proto`, its lock file, and the protobuf findings of `rpcfw check`."""

import json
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
        rpcfw.InterfaceError, match=r"app\.proto\.lock is out of date.*rpcfw gen --lang proto"
    ):
        proto_method(app(fields, locked=False))


@pytest.mark.parametrize(
    "text", ["<<<<<<< HEAD", "[]", '{"format": 2}', '{"format": 1, "numbers": {"Item": {"a": 1, "b": 1}}}']
)
def test_an_invalid_lock_file_is_an_error(app, text):
    Path("app.proto.lock").write_text(text)
    with pytest.raises(rpcfw.InterfaceError, match="cannot read the lock file"):
        proto_method(app(locked=False))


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
    lock = json.loads(Path("app.proto.lock").read_text())
    lock["numbers"]["Size"] = {"'s'": 1, "'l'": 7}
    Path("app.proto.lock").write_text(json.dumps(lock))
    app()
    assert found() == {("shop.Size.SIZE_L", "protobuf number changed", "BREAKING")}
    app("other: int", locked=False)
    with pytest.raises(CodegenError, match="out of date"):
        found()
    Path("app.proto.lock").unlink()
    assert ("shop.Items", "lock file removed", "BREAKING") in found()


@pytest.mark.slow
def test_the_command_line_generates_in_both_directions(app, project):
    app(locked=False)
    output = run_tool("rpcfw", "gen", "app", "--lang", "proto", "-o", "protos", cwd=project.root)
    assert output.split() == ["wrote", "app.proto.lock", "wrote", "protos/shop.proto"]
    run_tool(
        "rpcfw", "gen", "--from-proto", "protos/shop.proto", "-I", "protos", "-o", "api", cwd=project.root
    )
    assert list(rpcfw.spec_of(project.load("api.shop").Items).methods) == ["Get", "Item"]
