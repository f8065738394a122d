"""The work of `rpcfw gen` grows in proportion to its input, and a server parses a lock file once."""

import ast
import difflib
from pathlib import Path
from unittest import mock

import pytest
from google.protobuf.descriptor_pb2 import FileDescriptorProto

import rpcfw
import rpcfw.grpc
from rpcfw._protocols.protobuf.lock import Lock
from rpcfw_codegen import GeneratedFile, generate_from_proto, generate_proto, write
from rpcfw_codegen.proto.leftovers import PACKAGE_TEXT, leftover_modules
from rpcfw_codegen.proto.modules import python_modules
from tests.support.work import Work


def proto(name="shop.proto", **definitions):
    return FileDescriptorProto(name=name, syntax="proto3", **definitions)


def message(name, field_types=(), **definitions):
    fields = [{"name": f"f{n}", "number": n + 1, "type_name": each} for n, each in enumerate(field_types)]
    return {"name": name, "field": fields, **definitions}


def many_methods(count):
    methods = [{"name": f"Get{n}", "input_type": f".M{n}", "output_type": ".M0"} for n in range(count)]
    messages = [message(f"M{n}") for n in range(count)]
    return [proto(message_type=messages, service=[{"name": "Shop", "method": methods}])]


def many_messages(count):
    return [proto(message_type=[message(f"M{n}", [".M0"]) for n in range(count)])]


def many_nested_types(count):
    nested = [message(f"N{n}") for n in range(count)]
    return [proto(message_type=[message("M", [f".M.N{n}" for n in range(count)], nested_type=nested)])]


def many_enum_values(count):
    enum = {"name": "E", "value": [{"name": f"V{n}", "number": n} for n in range(count)]}
    return [proto(enum_type=[enum], message_type=[message("M", [".E"] * count)])]


def many_files(count):
    return [proto(f"f{n}.proto", message_type=[message(f"M{n}")]) for n in range(count)]


def calls_of(function, *arguments):
    with Work() as work:
        function(*arguments)
    return work.calls


@pytest.mark.parametrize(
    "files_of", [many_methods, many_messages, many_nested_types, many_enum_values, many_files]
)
def test_generating_modules_is_linear(files_of):
    def calls(count):
        files = files_of(count)
        return calls_of(python_modules, files, [file.name for file in files], {})

    calls(1)  # compiles regular expressions
    assert calls(200) < 5 * calls(50)


def files_that_import(count):
    """Return files that each use the messages of the two files before them."""
    files = []
    for n in range(count):
        used = range(max(0, n - 2), n)
        messages = [message(f"M{n}", [f".M{each}" for each in used])]
        files.append(
            proto(f"f{n}.proto", dependency=[f"f{each}.proto" for each in used], message_type=messages)
        )
    return files


def test_the_size_of_modules_that_import_each_other_is_linear():
    def size(count):
        files = files_that_import(count)
        texts, _ = python_modules(files, [file.name for file in files], {})
        return sum(map(len, texts.values()))

    assert size(200) < 5 * size(50)


def test_finding_the_descriptors_of_shared_imports_is_linear(project):
    def calls(count):
        files = files_that_import(count)
        for path, text in python_modules(files, [files[-1].name], {})[0].items():
            project.module(f"api{count}/{path}", text, head="")
        value = getattr(project.load(f"api{count}.f{count - 1}"), f"M{count - 1}")()
        return calls_of(rpcfw.grpc.serialize, value)

    calls(3)
    assert calls(24) < 3 * calls(12)


PROTOS = {
    "color": "enum Color { RED = 0; BLUE = 1; }",
    "price": 'import "color.proto"; message Price { int32 cents = 1; Color color = 2; }',
    "all": 'import public "price.proto";',
    "unused": 'import "color.proto"; message Unused { Color color = 1; }',
    "shop": """
        import "all.proto"; import "unused.proto"; import "google/protobuf/source_context.proto";
        message Item { Price price = 1; google.protobuf.SourceContext source = 2; }
        service Shop { rpc Echo(Item) returns (Item); }
    """,
}


def generate_shop(project, *names, **changed):
    for name, text in (PROTOS | changed).items():
        (project.root / f"{name}.proto").write_text(f'syntax = "proto3"; {text}')
    write(generate_from_proto([project.root / f"{name}.proto" for name in names], project.root / "api")[0])
    return project.load("api.shop"), project.loaded("api.price")


@pytest.mark.slow
async def test_a_service_finds_its_public_unused_and_built_in_imports(project):
    shop, price = generate_shop(project, "shop")

    class Shop(shop.Shop):
        async def echo(self, request):
            return request

    item = shop.Item(price=price.Price(cents=5, color=project.loaded("api.color").Color.BLUE))
    async with (
        rpcfw.serve(Shop(), protocols=[rpcfw.grpc.Grpc()]) as server,
        rpcfw.connect(f"grpc://127.0.0.1:{server.endpoint.port}") as client,
    ):
        assert await client.stub(shop.Shop).echo(item) == item


@pytest.mark.slow
def test_a_module_follows_an_import_that_was_generated_again(project):
    shop, price = generate_shop(project, "shop")
    assert rpcfw.grpc.serialize(shop.Item(price=price.Price(cents=5))) == b"\x0a\x02\x08\x05"
    shop, price = generate_shop(project, "price", price="message Price { int32 cents = 1; int32 tax = 3; }")
    assert rpcfw.grpc.serialize(shop.Item(price=price.Price(tax=5))) == b"\x0a\x02\x18\x05"


def test_replacing_many_packages_is_linear(tmp_path):
    def replace(output, count):
        current = {output / f"new{n}/a.py" for n in range(count)}
        leftovers = tuple(leftover_modules(output, {tmp_path: ".."}, current))
        assert len(leftovers) == 2 * count
        write([GeneratedFile(path, "", "", leftovers) for path in current])

    def calls(count):
        output = tmp_path / f"api{count}"
        for n in range(count):
            (output / f"old{n}").mkdir(parents=True)
            (output / f"old{n}/__init__.py").write_text(PACKAGE_TEXT)
            head = f'Made by `rpcfw gen --from-proto old{n}/a.proto`.\n"""\n\n# Source folder: ..\n'
            (output / f"old{n}/a.py").write_text(head)
        return calls_of(replace, output, count)

    assert calls(40) < 5 * calls(10)


def test_writing_computes_no_diff(tmp_path):
    with mock.patch.object(difflib, "unified_diff") as unified_diff:
        write([GeneratedFile(tmp_path / "a.py", "x = 1\n", "")])
    unified_diff.assert_not_called()


SERVICE = """
@rpcfw.service("scaling.Orders{0}")
class Orders{0}:
    async def get(self, order: Order) -> Order:
        return order
"""


@pytest.fixture
def lock_file(project, monkeypatch):
    monkeypatch.chdir(project.root)
    project.module("many_services.py", "".join(map(SERVICE.format, range(3))))
    write(generate_proto("many_services", Path("protos")))
    return project.root / "many_services_proto_lock.py"


async def test_the_services_of_a_module_share_one_parse_of_its_lock_file(project, lock_file):
    module = project.load("many_services")
    services = [module.Orders0(), module.Orders1(), module.Orders2()]
    with mock.patch.object(ast, "parse", wraps=ast.parse) as parse:
        async with rpcfw.serve(*services, listen="tcp://127.0.0.1:0", protocols=[rpcfw.grpc.Grpc()]):
            pass
    assert sum(lock_file.name in call.args for call in parse.call_args_list) == 1


def test_a_lock_file_that_changed_is_read_again(lock_file):
    assert Lock(lock_file).numbers("Order", ["int64 id"]) == ([1], [])
    lock_file.write_text(lock_file.read_text().replace('"int64 id": 1', '"int64 id": 7'))
    assert Lock(lock_file).numbers("Order", ["int64 id"]) == ([7], [])


@pytest.mark.parametrize(("update", "key", "entries"), [(True, "Order", ["bool new"]), (False, "Empty", [])])
def test_using_a_lock_does_not_change_another_of_the_same_file(lock_file, update, key, entries):
    before = Lock(lock_file).table.get(key, {}).copy() or None
    Lock(lock_file, update=update).numbers(key, entries)
    assert Lock(lock_file).table.get(key) == before


ALIASED_SERVICE = """
Ids{0} = list[int]

@rpcfw.service
class Orders{0}(Protocol):
    async def find(self, ids: Ids{0} | None) -> Ids{0}: ...
"""
EVALUATED = "from typing import Protocol\nimport rpcfw\n"


def test_generating_stubs_is_linear(project):
    def calls(count):
        project.module(f"many{count}.py", "".join(map(ALIASED_SERVICE.format, range(count))), head=EVALUATED)
        return calls_of(project.generate, f"many{count}", "stubs")

    calls(1)
    assert calls(100) < 4.5 * calls(25)


def test_the_first_of_equal_aliases_names_both(project):
    source = """
        Keys = list[int]
        Ids = Numbers = list[int]

        @rpcfw.service
        class Orders(Protocol):
            async def find(self, pairs: tuple[Numbers, Keys]) -> Numbers: ...
    """
    project.module("equal.py", source, head=EVALUATED)
    assert "find(self, pairs: tuple[Keys, Keys]) -> Ids:" in project.generate("equal", "stubs")["equal.py"]
