"""The types of a generated interface, described without rpcfw.

Each shape returns Python source: its annotation, values that cover its members and boundaries, and possible defaults.
"""

from __future__ import annotations

from dataclasses import dataclass, field

SCALARS = {
    "bool": ["False", "True"],
    "int": ["0", "7", "-(2**62) - 1"],
    "float": ["0.0", "2.5", "-1e300"],
    "str": ["''", "'tea'", "'12'"],
    "bytes": ["b''", "b'tea'", r"b'\xff'"],
    "Decimal": ["Decimal(0)", "Decimal('1.25')"],
    "UUID": ["UUID(int=0)", "UUID(int=7)"],
    "date": ["date(1970, 1, 1)", "date(2030, 5, 6)"],
    "datetime": ["datetime(1970, 1, 1, tzinfo=UTC)", "datetime(2030, 5, 6, 7, tzinfo=UTC)"],
    "timedelta": ["timedelta(0)", "timedelta(seconds=90)"],
}
CONTAINERS = {
    "list[{}]": ("[]", "[{}, {}]"),
    "tuple[{}, ...]": ("()", "({}, {})"),
    "dict[str, {}]": ("{}", "{{'a': {}, 'b': {}}}"),
}
"""The empty value of each container, and a template for two items."""
RECORD_HEADS = {
    "model": "class {name}(BaseModel, {generic}):",
    "closed model": "class {name}(BaseModel, {generic}extra='forbid'):",
    "dataclass": "@dataclasses.dataclass(kw_only=True)\nclass {name}({generic}):",
    "pydantic dataclass": "@pydantic.dataclasses.dataclass(kw_only=True)\nclass {name}({generic}):",
    "struct": "class {name}(Struct, {generic}kw_only=True):",
    "closed struct": "class {name}(Struct, {generic}kw_only=True, forbid_unknown_fields=True):",
    "array struct": "class {name}(Struct, {generic}kw_only=True, array_like=True):",
    "sparse struct": "class {name}(Struct, {generic}kw_only=True, omit_defaults=True):",
    "tagged struct": "class {name}(Struct, {generic}kw_only=True, tag=True):",
}


class Shape:
    def parts(self):
        return []

    def defaults(self):
        return self.values()[:2]

    def walk(self):
        """Yield the shapes that this one uses, and then the shape itself."""
        for part in self.parts():
            yield from part.walk()
        yield self


@dataclass(eq=False)
class Scalar(Shape):
    name: str

    def annotation(self):
        return self.name

    def values(self):
        return SCALARS[self.name]


@dataclass(eq=False)
class Choice(Shape):
    words: list[str]

    def annotation(self):
        return f"Literal{self.words}"

    def values(self):
        return [repr(word) for word in sorted(self.words)]


@dataclass(eq=False)
class Container(Shape):
    template: str
    item: Shape

    def parts(self):
        return [self.item]

    def annotation(self):
        return self.template.format(self.item.annotation())

    def values(self):
        return self._filled(self.item.values())

    def defaults(self):
        return self._filled(self.item.defaults())

    def _filled(self, items):
        empty, pair = CONTAINERS[self.template]
        return [empty, *(pair.format(items[i], items[i - 1]) for i in range(0, len(items), 2))]


@dataclass(eq=False)
class Union(Shape):
    members: list[Shape]

    def parts(self):
        return self.members

    def annotation(self):
        return " | ".join(member.annotation() for member in self.members)

    def values(self):
        return [value for member in self.members for value in member.values()]

    def defaults(self):
        return sorted(value for member in self.members for value in member.defaults())


@dataclass(eq=False)
class Variable(Shape):
    """A type variable, with the shape that it is bound to."""

    name: str
    argument: Shape

    def parts(self):
        return [self.argument]

    def annotation(self):
        return self.name

    def values(self):
        return self.argument.values()

    def defaults(self):
        return []


@dataclass(eq=False)
class Enumeration(Shape):
    """An enum or a flag. A dotted name, such as `Group1.Status`, lets several classes have the same name."""

    name: str
    base: str
    members: dict[str, str]

    def annotation(self):
        return self.name

    def values(self):
        members = [f"{self.name}.{member}" for member in sorted(self.members)]
        if "Flag" in self.base:
            return [f"{self.name}(0)", *members, " | ".join(members)]
        return members

    def definition(self):
        group, _, name = self.name.rpartition(".")
        lines = [f"class {name}(enum.{self.base}):"]
        lines += [f"    {member} = {value}" for member, value in self.members.items()]
        if group:
            return "\n    ".join([f"class {group}:", *lines])
        return "\n".join(lines)


@dataclass(eq=False)
class Slot(Shape):
    """A field, a parameter or a result."""

    name: str
    shape: Shape
    nullable: bool = False
    default_index: int | None = None
    sent_as: str = ""

    def parts(self):
        return [self.shape]

    def annotation(self):
        if self.nullable:
            return f"Optional[{self.shape.annotation()}]"
        return self.shape.annotation()

    def values(self):
        return [*self.shape.values(), "None"] if self.nullable else self.shape.values()

    def defaults(self):
        return [*self.shape.defaults(), "None"] if self.nullable else self.shape.defaults()

    @property
    def default(self):
        if self.default_index is None or not self.defaults():
            return None
        return cycled(self.defaults(), self.default_index)


@dataclass(eq=False)
class Record(Shape):
    name: str
    style: str
    slots: list[Slot] = field(default_factory=list)
    variable: Variable | None = None
    tag: str = ""

    def parts(self):
        return [self.variable, *self.slots] if self.variable else self.slots

    def annotation(self):
        if self.variable:
            return f"{self.name}[{self.variable.argument.annotation()}]"
        return self.name

    def values(self):
        name = self.name
        if self.variable and "model" in self.style:
            argument = self.variable.argument
            if isinstance(argument, Variable):
                argument = argument.argument
            name += f"[{argument.annotation()}]"
        return [f"{name}({row})" for row in argument_lists(self.slots)]

    def defaults(self):
        return []

    def definition(self):
        generic = f"Generic[{self.variable.name}], " if self.variable else ""
        lines = [self._head().format(name=self.name, generic=generic)]
        if self.tag:
            lines.append(f"kind: Literal[{self.tag!r}] = {self.tag!r}")
        lines += [f"{slot.name}: {slot.annotation()}{self._assignment(slot)}" for slot in self.slots]
        return "\n    ".join(lines)

    def _head(self):
        return RECORD_HEADS[self.style]

    def _assignment(self, slot):
        options = [f"name={slot.sent_as!r}"] if slot.sent_as else []
        if slot.default and slot.default.startswith(("[", "{")) and "model" not in self.style:
            factory = {"[]": "list", "{}": "dict"}.get(slot.default, f"lambda: {slot.default}")
            options.append(f"default_factory={factory}")
        elif slot.default and options:
            options.append(f"default={slot.default}")
        if options:
            library = "msgspec" if "struct" in self.style else "dataclasses"
            return f" = {library}.field({', '.join(options)})"
        return f" = {slot.default}" if slot.default else ""


class Error(Record):
    """A declared error."""

    def _head(self):
        return "class {name}(rpcfw.ServiceError):\n    _: dataclasses.KW_ONLY"


@dataclass(eq=False)
class Reference(Shape):
    """A reference to an object whose only method returns a value. As a parameter, it is a callback."""

    name: str
    services: list[str]
    """The declared services. The reference uses the last one."""
    content: Shape

    def parts(self):
        return [self.content]

    def annotation(self):
        return f"rpcfw.Ref[{self.name}]"

    def values(self):
        return [f"Box({value})" for value in self.content.values()]

    def defaults(self):
        return []

    def definition(self):
        blocks = []
        for service in self.services:
            name = self.name if service == self.services[-1] else f"Earlier{self.name}"
            blocks.append(
                f"@rpcfw.service({service!r})\nclass {name}(Protocol):\n"
                f"    async def read(self) -> {self.content.annotation()}: ..."
            )
        return "\n\n".join(blocks)


def cycled(items, index):
    return items[index % len(items)]


def argument_lists(slots):
    """Return keyword arguments that use every value of every slot. The last ones omit the slots with defaults."""
    columns = {slot.name: slot.values() for slot in slots}
    rows = []
    for row in range(max(map(len, columns.values()), default=0)):
        # Neighbours of the same type get different values, so that a swap shows.
        staggered = enumerate(columns, row)
        rows.append([f"{name}={cycled(columns[name], index)}" for index, name in staggered])
    rows.append([f"{slot.name}={columns[slot.name][-1]}" for slot in slots if not slot.default])
    return [", ".join(row) for row in rows]
