"""The catalogue of edits. Each changes an interface in place, and none knows whether it is safe."""

import itertools
from functools import partial

from tests.codegen.evolution.constraints import FREE, LOOSE, TIGHT, Constrained
from tests.codegen.evolution.generator import UNION_SCALARS
from tests.codegen.evolution.interfaces import Method
from tests.codegen.evolution.meaning import RENAMED
from tests.codegen.evolution.shapes import (
    CONTAINERS,
    RECORD_HEADS,
    SCALARS,
    Choice,
    Container,
    Enumeration,
    Error,
    Record,
    Reference,
    Scalar,
    Union,
    Variable,
)

EDITS = {}


def edit(name, targets):
    """Register a function that takes the generator and one of `targets(interface)`."""

    def register(function):
        EDITS[name] = lambda draw, interface: function(draw, draw.pick(targets(interface)))
        return function

    return register


def every(kind, condition=lambda _: True):
    return lambda interface: filter(condition, interface.find(kind))


def slot_edit(name):
    """Register an edit for both the parameters of a method and the fields of a class."""

    def register(function):
        edit(name.format("parameter"), every(Method))(function)
        return edit(name.format("field"), every(Record))(function)

    return register


def member_edit(name):
    """Register an edit for both enums and flags."""

    def register(function):
        edit(name.format("enum"), every(Enumeration, lambda shape: "Enum" in shape.base))(function)
        return edit(name.format("flag"), every(Enumeration, lambda shape: "Flag" in shape.base))(function)

    return register


def rotate(draw, items):
    start = draw.pick(range(1, len(items)))
    return items[start:] + items[:start]


def optional_slot(draw, owner):
    slot = draw.slot("added", owner.slots)
    slot.default_index = draw.pick(range(len(slot.defaults())))
    return slot


@slot_edit("append optional {}")
def append_optional(draw, owner):
    owner.slots.append(optional_slot(draw, owner))


@slot_edit("insert optional {}")
def insert_optional(draw, owner):
    index = draw.pick(index for index, slot in enumerate(owner.slots) if slot.default)
    owner.slots.insert(index, optional_slot(draw, owner))


@slot_edit("add required {}")
def add_required(draw, owner):
    slot = draw.slot("added", owner.slots)
    slot.default_index = None
    owner.slots.insert(draw.randint(0, len(owner.slots)), slot)


@slot_edit("remove {}")
def remove_slot(draw, owner):
    owner.slots.remove(draw.pick(slot for slot in owner.slots if owner.slots != [slot]))


@slot_edit("rename {}")
def rename_slot(draw, owner):
    draw.pick(owner.slots).name += RENAMED


@slot_edit("reorder {}s")
def reorder_slots(draw, owner):
    owner.slots = rotate(draw, owner.slots)


@slot_edit("add {} default")
def add_default(draw, owner):
    draw.pick(slot for slot in owner.slots if not slot.default).default_index = draw.choice([0, 1, -1])


@slot_edit("change {} default")
def change_default(draw, owner):
    draw.pick(slot for slot in owner.slots if slot.default).default_index += 1


@slot_edit("remove {} default")
def remove_default(draw, owner):
    draw.pick(slot for slot in owner.slots if slot.default).default_index = None


@slot_edit("toggle None in {}")
def toggle_none(draw, owner):
    slot = draw.pick(owner.slots)
    slot.nullable = not slot.nullable


@edit("rename field, keep serialized name", every(Record, lambda shape: "struct" in shape.style))
def rename_attribute(draw, record):
    slot = draw.pick(record.slots)
    slot.sent_as = slot.name
    slot.name += RENAMED


def add_member(shape, index):
    value = "'d'" if shape.base == "StrEnum" else "8"
    if "enum.auto()" in shape.members.values():
        value = "enum.auto()"
    members = list(shape.members.items())
    members.insert(index, ("SHIPPED", value))
    shape.members = dict(members)


@member_edit("append {} member")
def append_member(draw, shape):
    add_member(shape, len(shape.members))


@member_edit("insert {} member")
def insert_member(draw, shape):
    add_member(shape, draw.randrange(len(shape.members)))


@member_edit("remove {} member")
def remove_member(draw, shape):
    del shape.members[draw.pick(shape.members)]


@member_edit("rename {} member")
def rename_member(draw, shape):
    old = draw.pick(shape.members)
    shape.members = {name.replace(old, old + RENAMED): value for name, value in shape.members.items()}


@member_edit("reorder {} members")
def reorder_members(draw, shape):
    shape.members = dict(rotate(draw, list(shape.members.items())))


@member_edit("swap {} values")
def swap_values(draw, shape):
    shape.members = dict(zip(shape.members, rotate(draw, list(shape.members.values())), strict=True))


@edit("change enum base", every(Enumeration, lambda shape: shape.base != "StrEnum"))
def change_base(draw, shape):
    shape.base = draw.choice(["Enum", "IntEnum", "Flag", "IntFlag"])


@edit("add literal", every(Choice))
def add_literal(draw, shape):
    shape.words.insert(draw.randint(0, len(shape.words)), "yellow")


@edit("remove literal", every(Choice))
def remove_literal(draw, shape):
    shape.words.remove(draw.pick(shape.words))


@edit("reorder literals", every(Choice))
def reorder_literals(draw, shape):
    shape.words = rotate(draw, shape.words)


@edit("add union member", every(Union))
def add_alternative(draw, union):
    first = union.members[0]
    if isinstance(first, Record):
        member = draw.record(0, in_pydantic=True, style=first.style)
        member.tag = first.tag and "added"
    else:
        used = [member.name for member in union.members]
        member = Scalar(draw.pick(name for name in UNION_SCALARS if name not in used))
    union.members.insert(draw.randint(0, len(union.members)), member)


@edit("remove union member", every(Union))
def remove_alternative(draw, union):
    union.members.remove(draw.pick(union.members))


@edit("reorder union members", every(Union))
def reorder_alternatives(draw, union):
    union.members = rotate(draw, union.members)


@edit("swap union tags", every(Union, lambda union: isinstance(union.members[0], Record)))
def swap_tags(draw, union):
    first, second = union.members
    first.tag, second.tag = second.tag, first.tag


def set_level(level, draw, shape):
    shape.level = level


edit("add constraint", every(Constrained, lambda shape: shape.level == FREE))(partial(set_level, LOOSE))
edit("tighten constraint", every(Constrained, lambda shape: shape.level == LOOSE))(partial(set_level, TIGHT))
edit("loosen constraint", every(Constrained, lambda shape: shape.level == TIGHT))(partial(set_level, LOOSE))
edit("remove constraint", every(Constrained))(partial(set_level, FREE))


def outside_unions(kind, interface):
    """Return the shapes of a kind that can change without making a union invalid."""
    members = [member for union in interface.find(Union) for member in union.members]
    return [shape for shape in interface.find(kind) if shape not in members]


@edit("change scalar type", partial(outside_unions, Scalar))
def change_scalar(draw, shape):
    shape.name = draw.pick(SCALARS)


@edit("change container", every(Container))
def change_container(draw, shape):
    shape.template = draw.pick(CONTAINERS)


@edit("change type argument", every(Variable))
def change_argument(draw, variable):
    variable.argument = draw.shape(1, in_pydantic=True)


@edit("change class style", partial(outside_unions, Record))
def change_style(draw, record):
    if not isinstance(record, Error):
        record.style = draw.pick(RECORD_HEADS)


@edit("rename referenced class", every(Reference))
@edit("rename class", every(Record))
@edit("rename enum", every(Enumeration))
@edit("rename method", every(Method))
def rename(draw, shape):
    shape.name += RENAMED


@edit("change result", every(Method))
def change_result(draw, method):
    method.result.shape = draw.shape(1, in_pydantic=False)


@edit("toggle streaming", every(Method))
def toggle_streaming(draw, method):
    method.streams = not method.streams


@edit("toggle keyword-only", every(Method))
def toggle_keyword_only(draw, method):
    method.keyword_only = not method.keyword_only


@edit("add method", lambda interface: [interface])
def add_method(draw, interface):
    interface.methods.insert(draw.randint(0, len(interface.methods)), draw.method())


@edit("remove method", lambda interface: [interface])
def remove_method(draw, interface):
    interface.methods = rotate(draw, interface.methods)[1:]


@edit("reorder methods", lambda interface: [interface])
def reorder_methods(draw, interface):
    interface.methods = rotate(draw, interface.methods)


@edit("swap positional fields", every(Record, lambda shape: shape.style == "array struct"))
def swap_positions(draw, record):
    """Swap two fields that differ only in name, so that no other finding can hide a missed reordering."""
    first, second = draw.pick(
        (one, other)
        for one, other in itertools.combinations(record.slots, 2)
        if (one.annotation(), one.default) == (other.annotation(), other.default)
    )
    first.name, second.name = second.name, first.name


@edit("refer to another service", every(Reference))
def change_service(draw, reference):
    reference.services.append(f"shop.Next{reference.name}")


@edit("add error", every(Method, lambda method: not method.error))
def add_error(draw, method):
    method.error = draw.error()


@edit("remove error", every(Method, lambda method: method.error))
def remove_error(draw, method):
    method.error = None


edit("append optional error field", every(Error))(append_optional)
edit("add required error field", every(Error))(add_required)
