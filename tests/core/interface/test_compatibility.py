"""Two interface versions are compatible if old and new peers can decode each other's messages."""

import json
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from rpcfw._core.interface import Change, compare, compare_all, schema_of, service_schema, spec_of
from rpcfw._core.interface.versions.comparison import Comparison

from .conftest import Declare

ORIGINAL = """
class Color(enum.Enum):
    RED = "red"
    BLUE = "blue"

@dataclass
class Line:
    sku: str
    count: int = 1
    price: int = 0

class Hit(msgspec.Struct, tag=True):
    at: int

class Miss(msgspec.Struct, tag=True): ...

class Closed(msgspec.Struct, forbid_unknown_fields=True):
    a: int

class Row(NamedTuple):
    x: int
    y: int = 0

class Flat(msgspec.Struct, array_like=True):
    x: int
    y: int = 0

class Sparse(msgspec.Struct, omit_defaults=True):
    a: int
    b: int = 0

class Gone(ServiceError):
    sku: str

class Options(TypedDict):
    limit: int

class Bounds(msgspec.Struct):
    flag: Annotated[int, msgspec.Meta(le=10)]

@dataclass
class Tree:
    value: int
    children: "list[Tree]" = dataclasses.field(default_factory=list)

@service("shop.Orders", version="1.0")
class Orders:
    @method(timeout_s=1, raises=[Gone])
    async def place(self, line: Line, coupon: str = "", color: Color = Color.RED) -> list[Line]: ...

    @idempotent
    async def find(self, where: tuple[int, str], tags: list[str] | None = None) -> Hit | Miss | None: ...

    def watch(self, line: Line) -> AsyncIterator[dict[str, int]]:
        raise NotImplementedError

    async def upload(self, rows: AsyncIterator[Row], flat: Flat | None, closed: Closed | None) -> Tree: ...

    async def more(self, sparse: Sparse, options: Options, any: Any, ratio: float) -> None: ...

    async def keep(self, bounds: Bounds) -> None: ...
"""

SAFE = {
    "a new parameter with a default": (
        'coupon: str = ""',
        'coupon: str = "", gift: bool = False',
        "shop.Orders.place.gift: parameter 'gift' was added with a default: "
        "calls that set it need a new server",
    ),
    "a default for a parameter": (
        "ratio: float",
        "ratio: float = 1",
        "shop.Orders.more.ratio: parameter 'ratio' got a default: calls that leave it out fail with old "
        "servers, generated and typed clients always send it",
    ),
    "another default of a parameter": (
        'coupon: str = ""',
        'coupon: str = "none"',
        "shop.Orders.place.coupon: the default was '' and is now 'none': each side uses its own",
    ),
    "parameters in another order": (
        'coupon: str = "", color: Color = Color.RED',
        'color: Color = Color.RED, coupon: str = ""',
        "shop.Orders.place: the order of the parameters changed: arguments are sent by name, but Python calls "
        "by position are affected",
    ),
    "a new field with a default": (
        "    price: int = 0",
        "    price: int = 0\n    note: str | None = None",
        "Line.note (used by shop.Orders.place, shop.Orders.watch): "
        "the field was added with a default: the old version ignores it",
    ),
    "a field with a default gone": (
        "    price: int = 0",
        "",
        "Line.price (used by shop.Orders.place, shop.Orders.watch): "
        "the field was removed: the old version fills in its default",
    ),
    "a default for a field": (
        "class Gone(ServiceError):\n    sku: str",
        "class Gone(ServiceError):\n    sku: str = ''",
        "Gone.sku (used by shop.Orders.place): the field got a default: it is still sent where it was set",
    ),
    "another default of a field": (
        "count: int = 1",
        "count: int = 2",
        "Line.count (used by shop.Orders.place, shop.Orders.watch): the default was 1 and is now 2: each side "
        "uses its own where nobody has set the field",
    ),
    "a new last field of a Struct like an array": (
        "class Flat(msgspec.Struct, array_like=True):\n    x: int\n    y: int = 0",
        "class Flat(msgspec.Struct, array_like=True):\n    x: int\n    y: int = 0\n    z: int = 0",
        "Flat.z (used by shop.Orders.upload): the field was added with a default: the old version ignores it",
    ),
    "a set for a list": (
        "list[str] | None",
        "set[str] | None",
        "shop.Orders.find.tags: the type was list[str] and is now set[str]: "
        "both are read as either, but a set loses order and duplicates",
    ),
    "a new method": (
        "    @idempotent",
        "    async def cancel(self) -> None: ...\n    @idempotent",
        "shop.Orders.cancel: the method was added: old servers answer UNIMPLEMENTED until they are replaced",
    ),
    "a new error": (
        "[Gone]",
        "[Gone, LookupError]",
        "shop.Orders.place.raises.LookupError: the error LookupError was added: it arrives at old clients as RpcError",
    ),
    "an error gone": (
        "raises=[Gone]",
        "raises=[]",
        "shop.Orders.place.raises.Gone: the error Gone was removed: "
        "where old servers raise it, it arrives at new clients as RpcError",
    ),
    "another timeout": (
        "timeout_s=1",
        "timeout_s=2",
        "shop.Orders.place: timeout_s was 1 and is now 2: each client uses its own",
    ),
    "no longer idempotent": (
        "    @idempotent\n",
        "",
        "shop.Orders.find: the method is no longer idempotent: "
        "old clients still call again after a failure; make sure that this does no harm",
    ),
    "idempotent now": (
        "timeout_s=1",
        "timeout_s=1, idempotent=True",
        "shop.Orders.place: the method is idempotent now: "
        "new clients may call again after a failure, old servers must tolerate that",
    ),
    "another version": (
        'version="1.0"',
        'version="1.1"',
        "shop.Orders: the version was 1.0 and is now 1.1; versions are shown, not compared",
    ),
}

BREAKING = {
    "a new parameter without a default": (
        "line: Line, coupon",
        "line: Line, gift: bool, coupon",
        "shop.Orders.place.gift: parameter 'gift' was added without a default: "
        "old clients do not send it; give it a default",
    ),
    "a required parameter gone": (
        ", ratio: float",
        "",
        "shop.Orders.more.ratio: parameter 'ratio' was removed: "
        "new clients do not send it, and old servers require it; keep it",
    ),
    "a new field without a default": (
        "    sku: str\n    count",
        "    sku: str\n    weight: float\n    count",
        "Line.weight (used by shop.Orders.place, shop.Orders.watch): "
        "the field was added without a default: messages from the old version lack it; give it a default",
    ),
    "a required field gone": (
        "class Options(TypedDict):\n    limit: int",
        "class Options(TypedDict):\n    pass",
        "Options.limit (used by shop.Orders.more): the field was removed: "
        "messages from the new version lack it, and the old one requires it; keep it",
    ),
    "a field without its default": (
        "class Sparse(msgspec.Struct, omit_defaults=True):\n    a: int\n    b: int = 0",
        "class Sparse(msgspec.Struct, omit_defaults=True):\n    a: int\n    b: int",
        "Sparse.b (used by shop.Orders.more): the field lost its default: "
        "messages from the old version may lack it; keep the default",
    ),
    "a new field where unknown ones are refused": (
        "    a: int\n\nclass Row",
        "    a: int\n    b: int = 0\n\nclass Row",
        "Closed.b (used by shop.Orders.upload): the field was added: the old version refuses fields that it does "
        "not know; first replace it by a version that accepts them",
    ),
    "a field gone where unknown ones are refused": (
        "class Closed(msgspec.Struct, forbid_unknown_fields=True):\n    a: int",
        "class Closed(msgspec.Struct, forbid_unknown_fields=True):\n    pass",
        "Closed.a (used by shop.Orders.upload): the field was removed: "
        "the new version refuses it when the old one sends it; keep it",
    ),
    "a new field of a NamedTuple": (
        "class Row(NamedTuple):\n    x: int",
        "class Row(NamedTuple):\n    x: int\n    w: int = 0",
        "Row (used by shop.Orders.upload): the fields were x, y and are now x, w, y: they are sent by "
        "position, so that one is read as another; keep the order, and add fields at the end",
    ),
    "a new last field of a NamedTuple": (
        "class Row(NamedTuple):\n    x: int\n    y: int = 0",
        "class Row(NamedTuple):\n    x: int\n    y: int = 0\n    z: int = 0",
        "Row.z (used by shop.Orders.upload): the field was added: the old version refuses fields that it does "
        "not know; first replace it by a version that accepts them",
    ),
    "fields of a NamedTuple in another order": (
        "class Row(NamedTuple):\n    x: int\n    y: int = 0",
        "class Row(NamedTuple):\n    y: int\n    x: int = 0",
        "Row (used by shop.Orders.upload): the fields were x, y and are now y, x: they are sent by position, "
        "so that one is read as another; keep the order, and add fields at the end",
    ),
    "fields of a Struct like an array in another order": (
        "class Flat(msgspec.Struct, array_like=True):\n    x: int\n    y: int = 0",
        "class Flat(msgspec.Struct, array_like=True):\n    y: int\n    x: int = 0",
        "Flat (used by shop.Orders.upload): the fields were x, y and are now y, x: they are sent by position, "
        "so that one is read as another; keep the order, and add fields at the end",
    ),
    "a tighter constraint": (
        "flag: Annotated[int, msgspec.Meta(le=10)]",
        "flag: Annotated[int, msgspec.Meta(le=5)]",
        "Bounds.flag (used by shop.Orders.keep): the constraint was le=10 and is now le=5: the new version refuses "
        "values that the old one may send; tighten it once no old side sends them",
    ),
    "int to float": (
        "price: int = 0",
        "price: float = 0",
        "Line.price (used by shop.Orders.place, shop.Orders.watch): the type was int and is now float: "
        "the old version cannot read what the new one sends; add a new field instead",
    ),
    "float to int": (
        "ratio: float",
        "ratio: int",
        "shop.Orders.more.ratio: the type was float and is now int: "
        "the new version cannot read what the old one sends; add a new field instead",
    ),
    "int to str": (
        "count: int = 1",
        "count: str = '1'",
        "Line.count (used by shop.Orders.place, shop.Orders.watch): the type was int and is now str: "
        "neither version reads what the other sends; add a new field instead",
    ),
    "anything to something": (
        "any: Any",
        "any: int",
        "shop.Orders.more.any: the type was Any and is now int: "
        "the new version reads only some of what the old one may send; add a new field instead",
    ),
    "None became impossible": (
        "flat: Flat | None",
        "flat: Flat",
        "shop.Orders.upload.flat: None is no longer possible here: "
        "the new version cannot read it from the old one; keep it",
    ),
    "a member of a tagged union gone": (
        "Hit | Miss | None",
        "Hit | None",
        "shop.Orders.find.return: Miss is no longer possible here: "
        "the new version cannot read it from the old one; keep it",
    ),
    "another tag": (
        "class Hit(msgspec.Struct, tag=True)",
        "class Hit(msgspec.Struct, tag='hit')",
        "Hit (used by shop.Orders.find): its tag was type='Hit' and is now type='hit': "
        "neither version knows the other's; keep the tag",
    ),
    "a value of an enum gone": (
        'BLUE = "blue"',
        "",
        "Color (used by shop.Orders.place): the value 'blue' was removed: "
        "the new version cannot read it from the old one; keep it",
    ),
    "a longer tuple": (
        "tuple[int, str]",
        "tuple[int, str, str]",
        "shop.Orders.find.where: the type was tuple[int, str] and is now tuple[int, str, str]: "
        "neither version reads another length; add a field with a default instead",
    ),
    "another part of a tuple": (
        "tuple[int, str]",
        "tuple[int, bytes]",
        "shop.Orders.find.where[1]: the type was str and is now bytes: "
        "neither version reads what the other sends; add a new field instead",
    ),
    "other values of a dict": (
        "dict[str, int]",
        "dict[str, bool]",
        "shop.Orders.watch.return{}: the type was int and is now bool: "
        "neither version reads what the other sends; add a new field instead",
    ),
    "other keys of a dict": (
        "dict[str, int]",
        "dict[int, int]",
        "shop.Orders.watch.return (its keys): the type was str and is now int: "
        "neither version reads what the other sends; add a new field instead",
    ),
    "another layout": (
        "class Closed(msgspec.Struct, forbid_unknown_fields=True)",
        "class Closed(msgspec.Struct, array_like=True)",
        "Closed (used by shop.Orders.upload): it was sent as map and is now sent as array: "
        "neither version reads the other; make a new class",
    ),
    "a type inside itself": (
        "class Tree:\n    value: int",
        "class Tree:\n    value: str",
        "Tree.value (used by shop.Orders.upload): the type was int and is now str: "
        "neither version reads what the other sends; add a new field instead",
    ),
    "another type in a stream": (
        "rows: AsyncIterator[Row]",
        "rows: AsyncIterator[int]",
        "shop.Orders.upload.rows: the type was Row and is now int: "
        "neither version reads what the other sends; add a new field instead",
    ),
    "another field of an error": (
        "class Gone(ServiceError):",
        "class Gone(ServiceError):\n    left: int",
        "Gone.left (used by shop.Orders.place): the field was added without a default: "
        "messages from the old version lack it; give it a default",
    ),
    "a method gone": (
        "def watch(",
        "def _watch(",
        "shop.Orders.watch: the method was removed: "
        "old clients that call it get UNIMPLEMENTED; keep it until they are gone",
    ),
    "another kind of call": (
        "-> AsyncIterator[dict[str, int]]",
        "-> dict[str, int]",
        "shop.Orders.watch: the call was server stream and is now unary: "
        "the sides wait for each other; add a new method",
    ),
    "another name of the service": (
        '"shop.Orders"',
        '"shop.Sales"',
        "shop.Orders: the service is now named shop.Sales: neither side finds the other; keep the name",
    ),
}

WARNINGS = {
    "a parameter with a default gone": (
        ', coupon: str = ""',
        "",
        "shop.Orders.place.coupon: parameter 'coupon' was removed: "
        "calls that set it fail with new servers; stop passing it first",
    ),
    "a parameter without its default": (
        ', coupon: str = "", color: Color = Color.RED',
        ", coupon: str, color: Color = Color.RED",
        "shop.Orders.place.coupon: parameter 'coupon' lost its default: "
        "new servers refuse calls that leave it out, generated and typed clients always send it; keep the default",
    ),
    "a field that is always sent without its default": (
        "    count: int = 1\n",
        "    count: int\n",
        "Line.count (used by shop.Orders.place, shop.Orders.watch): the field lost its default: the new version "
        "refuses messages without it, such as an object that came without it and is passed on; keep the default",
    ),
    "a field that may be left out now": (
        "limit: int",
        "limit: NotRequired[int]",
        "Options.limit (used by shop.Orders.more): the field got a default: "
        "the new version may leave it out, and the old one requires it",
    ),
    "something to anything": (
        "ratio: float",
        "ratio: Any",
        "shop.Orders.more.ratio: the type was float and is now Any: "
        "the old version reads only some of what the new one may send; send the rest only once all sides are new",
    ),
    "None became possible": (
        "coupon: str",
        "coupon: str | None",
        "shop.Orders.place.coupon: None is possible here now: "
        "the old version refuses it; send it only once all sides are new",
    ),
    "a new member of a tagged union": (
        "flat: Flat | None, closed: Closed | None",
        "flat: Flat | int | None, closed: Closed | None",
        "shop.Orders.upload.flat: int is possible here now: "
        "the old version refuses it; send it only once all sides are new",
    ),
    "a new value of an enum": (
        'BLUE = "blue"',
        'BLUE = "blue"\n    GREEN = "green"',
        "Color (used by shop.Orders.place): the value 'green' was added: "
        "the old version refuses it; send it only once all sides are new",
    ),
    "a one-way call": (
        "    async def more",
        "    @method(oneway=True)\n    async def more",
        "shop.Orders.more: the call was answered and is now one-way: each client uses its own setting, but "
        "over UDP a server drops calls that it does not know as one-way",
    ),
    "a renamed field of an array": (
        "class Row(NamedTuple):\n    x",
        "class Row(NamedTuple):\n    left",
        "Row.left (used by shop.Orders.upload): the field was named 'x', and is sent by position: each version reads "
        "the other's value under its own name, which is right only if both mean the same",
    ),
    "a looser constraint": (
        "flag: Annotated[int, msgspec.Meta(le=10)]",
        "flag: Annotated[int, msgspec.Meta(le=20)]",
        "Bounds.flag (used by shop.Orders.keep): the constraint was le=10 and is now le=20: the old version refuses "
        "values that the new one may send; send those once all sides are new",
    ),
}

NO_CHANGE = {
    "a renamed message": ("Line", "OrderLine"),
    "a renamed enum": ("Color", "Colour"),
    "a renamed member of an enum": ("RED", "ROUGE"),
    "a renamed streaming parameter": ("rows: AsyncIterator", "all_rows: AsyncIterator"),
    "a tuple of any length": ("list[Line]", "tuple[Line, ...]"),
    "a doc": ("class Orders:", "class Orders:\n    'Documented.'"),
}


def changes_between(declare: Declare, old: str, new: str) -> list[Change]:
    before, after = (json.loads(json.dumps(service_schema(spec_of(declare(s).Orders)))) for s in (old, new))
    return compare(before, after)


def edited(old: str, new: str) -> str:
    assert old in ORIGINAL
    return ORIGINAL.replace(old, new)


@pytest.mark.slow_cases
@pytest.mark.parametrize(("old", "new", "message"), SAFE.values(), ids=SAFE.keys())
def test_a_safe_change_is_reported_as_safe(declare: Declare, old: str, new: str, message: str) -> None:
    changes = changes_between(declare, ORIGINAL, edited(old, new))
    assert [(c.message, c.breaking, c.warning) for c in changes] == [(message, False, False)]


@pytest.mark.slow_cases
@pytest.mark.parametrize(("old", "new", "message"), BREAKING.values(), ids=BREAKING.keys())
def test_a_breaking_change_is_reported_with_its_effect(
    declare: Declare, old: str, new: str, message: str
) -> None:
    changes = changes_between(declare, ORIGINAL, edited(old, new))
    assert [change.message for change in changes if change.breaking] == [message]


@pytest.mark.parametrize(("old", "new", "message"), WARNINGS.values(), ids=WARNINGS.keys())
def test_a_change_that_only_new_messages_run_into_is_a_warning(
    declare: Declare, old: str, new: str, message: str
) -> None:
    changes = changes_between(declare, ORIGINAL, edited(old, new))
    assert (message, False, True) in [(c.message, c.breaking, c.warning) for c in changes]
    assert not any(change.breaking for change in changes)


@pytest.mark.parametrize(("old", "new"), NO_CHANGE.values(), ids=NO_CHANGE.keys())
def test_changes_that_do_not_affect_the_wire_are_ignored(declare: Declare, old: str, new: str) -> None:
    assert changes_between(declare, ORIGINAL, edited(old, new)) == []


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("old", "new", "_"),
    [*SAFE.values(), *WARNINGS.values(), *BREAKING.values()],
    ids=[*SAFE, *WARNINGS, *BREAKING],
)
def test_a_change_and_its_reverse_are_both_seen(declare: Declare, old: str, new: str, _: str) -> None:
    assert changes_between(declare, edited(old, new), ORIGINAL)


def test_a_field_that_the_sender_always_sends_can_get_a_default(declare: Declare) -> None:
    (change,) = changes_between(
        declare, ORIGINAL, edited("class Tree:\n    value: int", "class Tree:\n    value: int = 0")
    )
    assert (change.message, change.breaking) == (
        "Tree.value (used by shop.Orders.upload): the field got a default: it is still sent where it was set",
        False,
    )


def test_an_interface_is_the_same_as_itself(declare: Declare) -> None:
    assert changes_between(declare, ORIGINAL, ORIGINAL) == []


def test_a_change_names_its_path_and_kind(declare: Declare) -> None:
    (change,) = changes_between(declare, ORIGINAL, edited("    price: int = 0", ""))
    assert (change.path, change.kind, change.breaking) == ("Line.price", "field removed", False)


def test_single_types_are_compared_too() -> None:
    (change,) = compare(schema_of(list[int]), schema_of(list[str]))
    assert change.message == (
        "value[]: the type was int and is now str: neither version reads what the other sends; add a new field instead"
    )


def test_added_and_removed_services_are_reported(declare: Declare) -> None:
    old, new = (
        service_schema(spec_of(declare(ORIGINAL).Orders)),
        service_schema(spec_of(declare(edited('"shop.Orders"', '"shop.Sales"')).Orders)),
    )
    assert [(change.message, change.breaking) for change in compare_all([old], [new])] == [
        (
            "shop.Orders: the service was removed: its clients get UNIMPLEMENTED; keep it until they are gone",
            True,
        ),
        ("shop.Sales: the service was added", False),
    ]
    assert compare_all([old, new], [new, old]) == []


def test_a_pair_of_classes_is_compared_once_for_all_methods(
    declare: Declare, monkeypatch: pytest.MonkeyPatch
) -> None:
    compared: list[str] = []
    compare_objects = Comparison._objects

    def counting(self: Comparison, old: Any, new: Any) -> Any:
        compared.append(new["name"])
        return compare_objects(self, old, new)

    monkeypatch.setattr(Comparison, "_objects", counting)
    methods = "\n".join(f"    async def m{n}(self, tree: Tree) -> Tree: ..." for n in range(10))
    source = f"{ORIGINAL}\n{methods}\n"
    (change,) = changes_between(declare, source, source.replace("    value: int", "    value: str"))
    assert change.message.startswith(
        "Tree.value (used by shop.Orders.upload, shop.Orders.m0, shop.Orders.m1,"
    )
    assert sorted(compared) == sorted(set(compared))


TYPES: list[Any] = [
    bool,
    int,
    float,
    str,
    bytes,
    None,
    list[int],
    tuple[int, int],
    dict[str, int],
    int | None,
    int | str,
]
VALUES: list[Any] = [True, 7, 1.5, "text", b"bytes", None, [1], [1, 2], {"a": 1}]


def reads(declared: Any, value: Any) -> bool:
    try:
        msgspec.msgpack.decode(msgspec.msgpack.encode(value), type=declared)
    except msgspec.ValidationError:
        return False
    return True


@pytest.mark.slow
@given(
    st.lists(
        st.tuples(st.sampled_from("abcd"), st.sampled_from(TYPES), st.booleans()),
        unique_by=lambda field: field[0],
    ),
    st.lists(
        st.tuples(st.sampled_from("abcd"), st.sampled_from(TYPES), st.booleans()),
        unique_by=lambda field: field[0],
    ),
    st.data(),
)
def test_the_verdict_matches_actual_decoding(
    old: list[tuple[str, Any, bool]], new: list[tuple[str, Any, bool]], data: st.DataObject
) -> None:
    """The new version reads the old one's where no change breaks, and the old one the new one's without a warning."""
    versions = [
        msgspec.defstruct(
            "Message",
            [
                (name, of, msgspec.field(default_factory=object)) if default else (name, of)
                for name, of, default in fields
            ],
            kw_only=True,
        )
        for fields in (old, new)
    ]
    if any(change.breaking or change.warning for change in compare(*map(schema_of, versions))):
        return
    for sender, receiver in ((old, versions[1]), (new, versions[0])):
        message = {
            name: data.draw(st.sampled_from([value for value in VALUES if reads(of, value)]))
            for name, of, _ in sender
        }
        assert reads(receiver, message)
