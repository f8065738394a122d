"""Classes that have the same name keep their numbers when a lock file is created or updated."""

from pathlib import Path

import pytest

import rpcfw
from rpcfw._protocols.protobuf.descriptors import describe
from rpcfw_codegen import CodegenError, generate_proto, stale, write

pytestmark = pytest.mark.scenarios

TYPES = """
import dataclasses, enum, typing, msgspec, rpcfw

class Status(enum.Enum):
    {0} = "{0}"; {1} = "{1}"

@dataclasses.dataclass
class Item:
    {0}: int; {1}: int; status: Status; kind: typing.Literal["{0}", "{1}"]

class Event(msgspec.Struct, tag="{0}"):
    {0}: int; {1}: int

@dataclasses.dataclass
class Note:
    kind: typing.Literal["{0}"]; {0}: int; {1}: int

@dataclasses.dataclass
class Own:
    {0}: int

class Failed(rpcfw.ServiceError):
    {0}: int; {1}: int
"""
HEAD = """
import dataclasses, typing, rpcfw, a, b, c
T = typing.TypeVar("T")

@dataclasses.dataclass
class Page(typing.Generic[T]):
    items: list[T]
"""
LOCK = Path("app_proto_lock.py")


def service(name, *methods, raises=""):
    lines = [f"    @rpcfw.method(raises=[{raises}])\n    async def {method}: ...\n" for method in methods]
    return f"@rpcfw.service('{name}')\nclass {name[-1]}(typing.Protocol):\n{''.join(lines)}"


def numbers_in(descriptor, path):
    for value in getattr(descriptor, "values", ()):
        yield f"{path}.{value.name.rpartition('_')[2]}", value.number
    for field in getattr(descriptor, "fields", ()):
        yield f"{path}.{field.name}", field.number
        yield from numbers_in(field.message_type or field.enum_type, f"{path}.{field.name}")


@pytest.fixture
def deploy(project, monkeypatch):
    """A function that writes a version of the services, and returns the numbers that a server would use."""
    monkeypatch.chdir(project.root)
    for module, fields in {"a": "xy", "b": "yx", "c": "zx"}.items():
        project.module(f"{module}.py", TYPES.format(*fields), head="")

    def version(source, *, generates=True):
        project.module("app.py", source, head=HEAD)
        app = project.load("app")
        if generates:
            write(generate_proto("app", Path("protos")))
            assert stale(generate_proto("app", Path("protos"))) == []
        numbers = {}
        for name in vars(app).keys() & {"A", "B", "C"}:
            for method in rpcfw.spec_of(getattr(app, name)).methods.values():
                descriptor, errors = describe(method)
                numbers.update(numbers_in(descriptor.input_type, f"{method.path} request"))
                numbers.update(numbers_in(descriptor.output_type, f"{method.path} response"))
                for error in method.raises:
                    message = descriptor.input_type.file.pool.FindMessageTypeByName(errors[error])
                    numbers.update(numbers_in(message, f"{method.path} {error.__module__}"))
        return numbers

    return version


@pytest.mark.sampled
@pytest.mark.parametrize("package", ["shop", "other"])
@pytest.mark.parametrize("declared", ["{}.Status", "{}.Item", "Page[{}.Item]", "dict[str, {}.Item | int]"])
def test_creating_and_updating_keep_all_numbers(deploy, package, declared):
    a, b, c = (f"f(self, v: {declared}) -> {declared}".format(module, module) for module in "abc")
    first, second = service("shop.A", a, raises="a.Failed"), service(f"{package}.B", b, raises="b.Failed")
    deployed = deploy(first + second, generates=False)
    assert deploy(first + second) == deployed
    assert deploy(service("shop.C", c) + second + first).items() > deployed.items()
    assert deploy(second).items() < deployed.items()


def test_namesakes_in_one_method(deploy):
    source = service(
        "shop.A", "f(self, v: a.Event | b.Event) -> tuple[b.Status, a.Status]", raises="a.Failed"
    )
    assert deploy(source, generates=False) == deploy(source)


def test_errors_with_the_same_name_in_one_method_are_rejected(deploy):
    # The lock file relies on this: each place has one class of each name.
    source = service("shop.A", "f(self) -> None", raises="a.Failed, b.Failed")
    with pytest.raises(rpcfw.InterfaceError, match="two classes named Failed"):
        deploy(source)


BOTH = service("shop.A", "f(self, one: a.Item, two: b.Item) -> b.Item")


def test_a_namesake_can_be_moved_reordered_and_renamed(deploy, project):
    deployed = deploy(BOTH)
    project.module("c.py", TYPES.format(*"xy"), head="")
    assert deploy(BOTH.replace("b.Item", "c.Item")) == deployed
    project.module("c.py", TYPES.format(*"xy").replace("Item", "Row"), head="")
    assert deploy(BOTH.replace("b.Item", "c.Row")) == deployed
    assert deploy(BOTH) == deployed


def test_a_field_that_is_renamed_in_the_lock_keeps_its_class(deploy):
    deployed = deploy(BOTH)
    LOCK.write_text(LOCK.read_text().replace(' two"', ' other"'))
    renamed = deploy(BOTH.replace("two", "other"), generates=False)
    assert [*renamed.values()] == [*deployed.values()]


def test_a_new_use_requires_an_update_and_shares_the_message(deploy):
    deploy(BOTH)
    source = service("shop.B", "g(self) -> b.Item") + BOTH
    with pytest.raises(rpcfw.InterfaceError, match=r"out of date.*which Item"):
        deploy(source, generates=False)
    assert deploy(source)["shop.B/g response.y"] == 1
    assert Path("protos/shop.proto").read_text().count("int64 y") == 2


def test_a_method_that_was_deployed_before_the_update_keeps_its_numbers(deploy):
    deploy(service("shop.A", "f(self) -> a.Item"))
    source = service("shop.A", "g(self) -> b.Item", "f(self) -> a.Item")
    assert deploy(source, generates=False) == deploy(source)


def test_classes_that_share_their_numbers_in_format_1_still_do(deploy):
    deployed = deploy(BOTH.replace("b.Item", "a.Item"))
    text = LOCK.read_text()
    assert '"format": 1' in text
    assert deploy(BOTH, generates=False) == deploy(BOTH) == deployed
    assert LOCK.read_text() == text


def test_a_union_member_keeps_its_field_if_a_namesake_takes_its_module(deploy, project):
    deployed = deploy(service("shop.A", "f(self, v: a.Event | int) -> None"))
    project.module("a.py", TYPES.format(*"zx"), head="")
    project.module("c.py", TYPES.format(*"xy"), head="")
    assert deploy(service("shop.A", "f(self, v: a.Event | c.Event | int) -> None")).items() > deployed.items()


def test_separate_numbers_require_format_2(deploy):
    deploy(BOTH)
    assert '"format": 2' in LOCK.read_text()


@pytest.mark.parametrize("name", ["Event", "Note", "Own"])
def test_members_of_a_tagged_union_keep_their_fields(deploy, name):
    def numbers(*modules):
        union = " | ".join(f"{module}.{name}" for module in modules)
        return deploy(service("shop.A", f"f(self, v: {union} | int) -> None")).items()

    first = numbers("a")
    both = numbers("c", "a")
    assert first < both == numbers("a", "c")
    assert numbers("c") < both


def test_one_of_two_classes_that_share_their_numbers_can_be_renamed(deploy, project):
    source = service("shop.A", "f(self, one: a.Item, two: b.Item, more: list[b.Item]) -> None")
    deploy(source.replace("b.Item", "a.Item"))
    deployed = deploy(source)
    project.module("b.py", TYPES.format(*"yx").replace("Item", "Row"), head="")
    assert deploy(source.replace("b.Item", "b.Row")) == deployed


@pytest.mark.parametrize("union", ["a.Event | b.Event", "b.Event | a.Event", "b.Event | int"])
def test_a_namesake_in_a_union_can_be_renamed(deploy, project, union):
    source = service("shop.A", f"f(self, one: a.Event, two: {union}) -> None")
    deployed = deploy(source)
    project.module("b.py", TYPES.format(*"yx").replace("Event", "Row"), head="")
    assert [*deploy(source.replace("b.Event", "b.Row")).values()] == [*deployed.values()]


@pytest.mark.parametrize("items", ["list[T]", "dict[str, list[T]]"])
def test_binding_a_variable_does_not_silently_renumber_the_items(project, deploy, items):
    rows = f"import pydantic\nclass Rows(pydantic.BaseModel, typing.Generic[T]):\n    items: {items}\n"
    source = rows + "U = typing.TypeVar('U')\n" + service("shop.A", "f(self) -> Rows[{}]")

    def generate(argument):
        Path("app.py").write_text(HEAD + source.format(argument))
        project.forget()
        write(generate_proto("app", Path("protos")))
        return LOCK.read_text()

    unbound = generate("U")
    with pytest.raises(CodegenError, match=r"Rows\[TypeVar\] is now Rows\[int\].*use Any"):
        generate("int")
    assert generate("typing.Any") == unbound.replace("TypeVar", "Any")
    LOCK.write_text(unbound.replace("TypeVar", "~U"))  # as 0.11.0 wrote it on Python 3.11
    assert generate("U") == unbound
    LOCK.write_text(unbound.replace("TypeVar", "int"))
    assert "repeated int64" in generate("int")
