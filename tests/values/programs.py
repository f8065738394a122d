"""Generates the source text of a module with random types and a service, and the examples that use it."""

from __future__ import annotations

import dataclasses
import itertools
import random
import sys
import types
from typing import NamedTuple

from tests.values.samples import FORMS, LEAVES, Sampler, forms_of
from tests.values.shapes import PYDANTIC, RECORDS, SETS, Member, Shape

EXAMPLES_PER_PROGRAM = 4
# Every third program contains the next of these, so that even a short run has each unusual kind of field.
FEATURES = ["exclude=True", " = 'auto'", " = NOT_GIVEN", "table=False", "Iterable[", "dict[Union["]
SERVICE = """
class Failed{number}(rpcfw.ServiceError):
    payload: Payload

@rpcfw.service("program{number}.Values")
class Values:
    async def argument(self, payload: Payload) -> None:
        mailbox.received.append(payload)
    async def upload(self, payload: AsyncIterator[Payload]) -> None:
        mailbox.received += [item async for item in payload]
    async def result(self) -> Payload:
        return mailbox.outgoing
    def commit(self, session: None = rpcfw.Depends(session)) -> Payload:
        return mailbox.outgoing
    async def download(self) -> AsyncIterator[Payload]:
        yield mailbox.outgoing
    @rpcfw.method(raises=[Failed{number}])
    async def error(self) -> None:
        raise Failed{number}(mailbox.outgoing)
"""
OPTIONS = {
    "dataclass": ["slots=True", "frozen=True", "kw_only=True"],
    "model": ['extra="allow"|extra="forbid"', "strict=True", "from_attributes=True", "populate_by_name=True"],
    "pydantic dataclass": ["frozen=True", "kw_only=True", "strict=True", "populate_by_name=True"],
    "struct": ['rename="upper"', "tag=True", "array_like=True|omit_defaults=True", "frozen=True"],
}
CONFIG = {"strict=True", "populate_by_name=True"}
BASES = {"model": "BaseModel", "struct": "Struct", "typed dict": "TypedDict", "named tuple": "NamedTuple"}
VALIDATED = ("model", "pydantic dataclass")
KEYS = ["str", "str", "str", "int", "int", "UUID", "date", "Role", "Level", "bool"]
KEY_UNIONS = [["int", "str"], ["str", "None"], ["str", "bool"], ["int", "str", "None"], ["int", "UUID"]]
SET_ITEMS = ["int", "str", "UUID", "date", "Role", "bytes"]
SERIALIZED = ["int", "str", "float", "Decimal", "date", "datetime", "UUID", "Role"]
# A union has at most one member of each group, so that JSON can distinguish them.
UNION_GROUPS = [["int", "float", "Level"], ["bool"], ["str", "date", "UUID", "Role", "datetime", "Decimal"]]
# The members of these unions have the same encoding.
RIVALS = [
    ["str", "UUID"],
    ["date", "datetime"],
    ["str", "date"],
    ["Decimal", "UUID"],
    ["str", "Role"],
    ["int", "Level"],
    ["int", "str", "UUID"],
]
VALIDATORS = ("before", "after", "wrap")


class Scope(NamedTuple):
    depth: int  # the remaining levels of nesting
    in_model: bool = False
    modes: tuple[str, ...] = (*VALIDATORS, "serializer")  # the hooks that may appear
    may_be_strict: bool = True
    in_serialized: bool = False
    in_strict: bool = False
    is_pydantic_field: bool = False  # the innermost class is a pydantic class

    def below(self, hooks=(), *, is_strict=False):
        # pydantic itself cannot validate JSON strictly once a before or wrap validator has received it.
        return self._replace(
            modes=tuple(mode for mode in self.modes if not (is_strict and mode in ("before", "wrap"))),
            in_serialized=self.in_serialized or "serializer" in map(_mode, hooks),
            in_strict=self.in_strict or is_strict,
            may_be_strict=self.may_be_strict
            and not any(name.startswith(("before", "wrap")) for name in hooks),
        )


@dataclasses.dataclass
class Example:
    number: int
    program: Program
    form: str
    definitions: str
    expected: str
    sent: str

    def source(self):
        sent = "expected" if self.sent == self.expected else self.sent
        return f"{self.program.types}{self.definitions}expected = {self.expected}\nsent = {sent}\n"


class Program:
    def __init__(self, seed, number):
        self.seed, self.number = seed, number
        self._rng = random.Random(f"{seed} program {number}")
        self._draw_types()
        if number % 3 == 0:
            feature = FEATURES[number // 3 % len(FEATURES)]
            while (
                feature not in self.types or len(self._classes) > 3
            ):  # a larger type may hide it in every value
                self._draw_types()
        self.service = SERVICE.format(number=number)
        self.module = types.ModuleType(f"program{number}")

    def load(self):
        """Execute the program. Raises InterfaceError if rpcfw rejects its types."""
        sys.modules[self.module.__name__] = self.module  # forward references are resolved there
        self.execute(f"from tests.values.prelude import *\n{self.types}")
        for field in (field for part in self.shape.parts() for field in part.fields if field.default):
            field.default_repr = repr(eval(field.default, vars(self.module)))
        self.execute(self.service)

    def execute(self, source):
        exec(compile(source, self.module.__name__, "exec", dont_inherit=True), vars(self.module))

    def example(self, number):
        rng = random.Random(f"{self.seed} example {number}")
        forms = [form for form in FORMS if any(form in forms_of(part) for part in self.shape.parts())]
        weights = [{"unrelated": 1, "row": 6, "bare generic": 6}.get(form, 3) for form in forms]
        sampler = Sampler(rng, rng.choices(["instance", *forms], [8, *weights])[0])
        expected, sent = sampler.draw(self.shape)
        form = "instance" if sent == expected else sampler.form
        if sent != expected and (form == "instance" or (form == "unrelated" and "Unrelated" not in sent)):
            form = "int for Decimal"
        return Example(number, self, form, "".join(sampler.subclasses.values()), expected, sent)

    def _draw_types(self):
        self._ids, self._classes = itertools.count(1), []
        scope = Scope(self._rng.choice([1, 1, 1, 2, 2, 3]))
        self.shape = self._rows(scope) if self._rng.random() < 0.15 else self._shape(scope, records=0.7)
        self.types = "".join(self._classes) + f"Payload = {self.shape.text}\n"

    def _shape(self, scope, records=0.35):
        rng, inner = self._rng, scope._replace(depth=scope.depth - 1)
        if scope.modes and rng.random() < 0.1:
            shape = self._hooked(scope, records)
            name = shape.hooks[0]
            note = f"{_mode(name).title()}Validator(hook('{name}'))"
            if _mode(name) == "serializer":
                note = f"PlainSerializer(hook('{name}'), return_type={shape.text})"
            shape.text = f"Annotated[{shape.text}, {note}]"
            return shape
        if scope.depth > 0 and rng.random() < records:
            kinds = ["model"] * 6 + ["dataclass"] * 3 + ["typed dict", "named tuple", "root model"]
            kinds += ["pydantic dataclass"] * 3 + ["table"] * 2
            return self._record(rng.choice(kinds + ["struct"] * 3 * (not scope.in_model)), inner)
        if scope.in_model and rng.random() < 0.02:
            return Shape("Any", "Optional[object]")
        if scope.in_model and not scope.in_strict and scope.depth >= 0 and rng.random() < 0.1:
            return self._iterable(scope)
        if scope.is_pydantic_field and scope.depth >= 0 and rng.random() < 0.1:
            return self._dict_with_key_union(scope)
        if scope.depth < 0 or rng.random() < 0.55:
            return _leaf(rng.choice([*LEAVES, "int", "int", "Decimal", "Decimal", "datetime"]))
        kind = rng.choice(
            ["optional", "list"] * 3 + ["dict", "union", "untagged"] * 2 + ["tuple", "pair", *SETS]
        )
        if kind == "untagged":
            return self._untagged(scope)
        if kind == "union":
            return self._union(scope)
        item = _leaf(rng.choice(SET_ITEMS)) if kind in SETS else self._shape(rng.choice([scope, inner]))
        if kind == "optional":
            is_nullable = any(part.kind in ("optional", "Any") for part in item.parts(stop=RECORDS))
            return item if is_nullable else Shape(kind, f"Optional[{item.text}]", [item])
        if kind in ("dict", "pair"):
            first = _leaf(rng.choice(KEYS)) if kind == "dict" else self._shape(inner)
            return Shape(kind, f"{kind.replace('pair', 'tuple')}[{first.text}, {item.text}]", [first, item])
        return Shape(kind, f"{kind}[{item.text}{', ...' * (kind == 'tuple')}]", [item])

    def _rows(self, scope):
        """Return a list of one class, which the sender converts in one step."""
        kind = self._rng.choice(["model", "model", "model", "dataclass", "pydantic dataclass", "table"])
        return _list_of(self._record(kind, scope._replace(depth=scope.depth - 1)))

    def _iterable(self, scope):
        # pydantic validates an item when it is read, so its hooks would run on the reader's side.
        # By then, the item is no longer JSON, which a strict model would require.
        item = self._shape(scope._replace(modes=(), may_be_strict=False), records=0.6)
        shape = Shape("iterable", f"Iterable[{item.text}]", [item])
        if self._rng.random() < 0.2 and not item.contains("Any"):
            return Shape("union", f"Union[str, {shape.text}]", [_leaf("str"), shape])
        return shape

    def _dict_with_key_union(self, scope):
        # A strict class may reject the JSON text of a number, unless the key can be a string.
        members = self._rng.choice([each for each in KEY_UNIONS if "str" in each or not scope.in_strict])
        key = Shape("key union", f"Union[{', '.join(members)}]", [*map(_leaf, members)])
        item = self._shape(scope)
        return Shape("dict", f"dict[{key.text}, {item.text}]", [key, item])

    def _untagged(self, scope):
        rng = self._rng
        family = rng.choice(["scalars", "lists"] + ["distinct", "twins", "dict"] * (scope.depth >= 0))
        if family == "scalars":
            members = [*map(_leaf, rng.choice(RIVALS))]
        elif family == "lists":
            members = [_list_of(_leaf(kind)) for kind in rng.choice([["int", "str"], *RIVALS])]
            if "after" in scope.modes and rng.random() < 0.3:
                item, name = members[0].items[0], f"after{next(self._ids)}"
                text = f"Annotated[{item.text}, AfterValidator(hook('{name}'))]"
                members[0] = _list_of(Shape("hooked", text, [item], hooks=[name]))
        else:
            members = self._rival_classes(family, scope)
        rng.shuffle(members)
        if rng.random() < 0.15:
            members.append(_leaf("bool"))
        shape = Shape("untagged", f"Union[{', '.join(member.text for member in members)}]", members)
        shape.options = {family}
        return Shape("optional", f"Optional[{shape.text}]", [shape]) if rng.random() < 0.25 else shape

    def _rival_classes(self, family, scope):
        """Return two members that are both sent as maps, or as lists of maps."""
        rng = self._rng
        # pydantic may call the serializer of a member more than once.
        modes = tuple(mode for mode in scope.modes if mode != "serializer")
        inner = scope._replace(depth=scope.depth - 1, modes=modes)
        kinds = ["model"] * 3 + ["pydantic dataclass"] + ["typed dict", "dataclass"] * scope.in_model
        first = self._record("model" if family == "twins" else rng.choice(kinds), inner, is_rival=True)
        if family == "dict" and first.kind != "typed dict":
            return [first, Shape("dict", "dict[str, int]", [_leaf("str"), _leaf("int")])]
        if family == "twins":
            second = dataclasses.replace(first, text=f"Twin{first.name}")
            self._classes.append(self._classes[-1].replace(first.name, second.name))
        else:
            second = self._record(rng.choice(["model", "model", first.kind]), inner, is_rival=True)
        return [_list_of(first), _list_of(second)] if rng.random() < 0.3 else [first, second]

    def _hooked(self, scope, records=0.35):
        name = f"{self._rng.choice(scope.modes)}{next(self._ids)}"
        if _mode(name) == "serializer":
            item = _leaf(self._rng.choice(SERIALIZED))
        else:
            item = self._shape(scope.below([name]), records)
        return Shape("hooked", item.text, [item], hooks=[name])

    def _union(self, scope):
        rng = self._rng
        # pydantic cannot distinguish the last leaf of a group, nor most leaves after a before or wrap validator.
        count = 1 if not scope.may_be_strict else -1 if scope.in_model else None
        groups = [group[:count] or group for group in rng.sample(UNION_GROUPS, 2)]
        members = [_leaf(rng.choice(group)) for group in groups]
        if scope.depth > 0 and rng.random() < 0.7:
            # pydantic may try each member more than once, so members have no hooks.
            inner = scope._replace(depth=scope.depth - 1, modes=())
            kind = rng.choice(["dataclass", *VALIDATED] + ["struct"] * (not scope.in_model))
            tags = rng.choice(
                [["Kind.CARD", "Kind.CASH"], ["Level.LOW", "Level.HIGH"], [None] * 2, [None] * 2]
            )
            members[rng.choice([0, 0, 1]) :] = []
            members += [self._record(kind, inner, is_member=True, tag=tag) for tag in tags]
        elif rng.random() < 0.3:
            members.append(_list_of(_leaf("int")))
        return Shape("union", f"Union[{', '.join(member.text for member in members)}]", members)

    def _record(self, kind, scope, *, is_member=False, is_rival=False, tag=None):
        rng, is_model = self._rng, kind in PYDANTIC
        in_union = is_member or is_rival
        name = f"{kind.title().replace(' ', '')}{self.number}x{next(self._ids)}"
        shape = Shape(kind, name)
        shape.options = {rng.choice(text.split("|")) for text in OPTIONS.get(kind, ()) if rng.random() < 0.3}
        shape.options -= set() if scope.may_be_strict else {"strict=True"}
        if kind == "model" and not in_union and rng.random() < 0.15:
            shape.options = {"table=False", "from_attributes=True"}
        if is_member and kind == "struct":
            shape.options = shape.options - {"array_like=True"} | {"tag=True"}
        scope = scope.below(is_strict="strict=True" in shape.options)
        may_exclude = not scope.in_serialized  # an outer serializer would drop the field from an argument
        extends_table = "table=False" in shape.options
        if extends_table:  # pydantic passes Python objects to SQLModel's constructor, even from JSON
            scope = scope._replace(may_be_strict=False)
        # That constructor also runs model validators a second time.
        elif scope.modes and kind in (*VALIDATED, "dataclass", "struct") and rng.random() < 0.25:
            shape.hooks = [f"{rng.choice(scope.modes) if is_model else 'post_init'}{next(self._ids)}"]
        scope = scope.below(shape.hooks)._replace(
            in_model=scope.in_model or is_model, is_pydantic_field=is_model
        )
        if kind == "root model":
            shape.fields = [Member("root", self._shape(scope), "root", "root")]
            self._classes.append(f"class {name}(RootModel[{shape.fields[0].shape.text}]):\n    pass\n")
            return shape
        methods = [_class_hook(hook) for hook in shape.hooks]
        annotations = {}
        is_generic = not in_union and kind not in ("table", "pydantic dataclass") and rng.random() < 0.15
        is_generic = is_generic and not extends_table
        for index in range(rng.choice([1, 1, 2, 2, 3, 4])):
            is_decorated = (
                kind in VALIDATED and scope.modes and rng.random() < 0.2 and not (is_generic and index == 0)
            )
            field = self._field(shape, self._hooked(scope) if is_decorated else self._shape(scope))
            if is_decorated:
                methods.append(_field_hook(field))
                field.shape.options.add(f"method of a {kind}")
            if index == 0 and is_generic:
                shape.text, annotations[field] = f"{name}[{field.shape.text}]", "T"
            elif rng.random() < 0.55 and not (in_union and index == 0):
                self._add_default(kind, field)
                if kind == "model":
                    self._vary_model_field(field, scope, may_exclude=may_exclude)
        if is_member and (kind == "model" or (tag and kind != "struct")):
            self._field(shape, _leaf(f"Literal[{tag or repr(name)}]"), "kind")
        if kind == "table":
            key = self._field(shape, Shape("optional", "Optional[int]", [_leaf("int")]), "id")
            key.presence, key.default = "constant", "None"
        # pydantic itself runs the model validators and serializers of a nested recursive model twice.
        may_recurse = not (
            kind in ("named tuple", "table") or is_generic or in_union or (is_model and shape.hooks)
        )
        if may_recurse and rng.random() < 0.12:
            collection, text, default = rng.choice([("list", "list", "[]"), ("optional", "Optional", "None")])
            field = self._field(shape, Shape(collection, f"{text}['{name}']", [shape]))
            field.presence, field.default = (
                ("not required", "") if kind == "typed dict" else ("constant", default)
            )
        if kind in (*VALIDATED, "dataclass", "struct") and rng.random() < 0.1:
            self._field(shape, _leaf("int")).presence = "varying"
        if kind in VALIDATED and rng.random() < 0.12:
            shape.options.add("computed")
            methods.append("@computed_field\n    @property\n    def computed(self) -> int: return 42")
        # To a dataclass, a `Field` with an alias looks like a default.
        shape.fields.sort(key=lambda field: (field.presence != "required", field.read_as != field.name))
        lines = [
            _declaration(kind, field, annotations.get(field, field.shape.text)) for field in shape.fields
        ]
        if extends_table:
            self._add_table_base(shape)
        self._classes.append(
            _header(shape, is_generic) + "".join(f"    {line}\n" for line in lines + methods)
        )
        return shape

    def _add_table_base(self, model):
        table = Shape("table", f"TableOf{model.name}")
        key = self._field(table, _leaf("int"), "id")
        self._classes.append(f"{_header(table, False)}    {_declaration('table', key, 'int')}\n")
        self._classes.append("configure_mappers()\n")  # until then, the inherited attribute cannot be read
        model.fields.insert(0, key)

    def _vary_model_field(self, field, scope, *, may_exclude):
        """Sometimes exclude a field that has a default, or give it a default of another type."""
        has_serializer = any(_mode(name) == "serializer" for name in field.shape.all_hooks())
        if scope.in_serialized and field.shape.contains("Base64Bytes"):
            has_serializer = True  # pydantic's own, which only accepts bytes
        if not has_serializer and self._rng.random() < 0.4:
            field.default = self._rng.choice(_mistyped_defaults(field.shape, scope))
            field.presence = "constant"
            field.has_mistyped_default = True
        if may_exclude and field.default:
            field.is_excluded = self._rng.random() < 0.35

    def _field(self, owner, shape, name=None):
        if owner.kind == "table" and shape.unhooked.kind == "root model":  # any column may be None
            shape = Shape("optional", f"Optional[{shape.text}]", [shape])
        field = Member(name := name or f"f{next(self._ids)}", shape, name, name)
        if 'rename="upper"' in owner.options:
            field.read_as = field.written_as = name.upper()
        elif owner.kind in (*VALIDATED, "struct") and name != "kind" and self._rng.random() < 0.15:
            field.read_as = field.written_as = f"{name}Alias"
            if owner.kind in VALIDATED and self._rng.random() < 0.3:
                field.written_as = f"{name}Out"
        owner.fields.append(field)
        return field

    def _add_default(self, kind, field):
        if kind == "typed dict":
            field.presence = "not required"
            return
        if any(part.fields and part.contains("iterable") for part in field.shape.parts()):
            return  # the default could hold an iterator, which can be neither copied nor compared
        field.default = Sampler(self._rng, is_ordinary=True, depth=2).draw(field.shape)[0]
        if field.shape.kind == "Decimal" and self._rng.random() < 0.15:
            field.default = "0"
        is_mutable = field.default != "None" and field.shape.contains(
            *RECORDS, "list", "iterable", "set", "dict", "Any"
        )
        needs_factory = is_mutable and (kind != "model" or field.shape.contains("table"))
        needs_factory = needs_factory or self._rng.random() < 0.15
        is_empty = field.default in ("[]", "{}")
        field.presence = "factory" if needs_factory and not is_empty and kind != "named tuple" else "constant"


def _leaf(kind):
    return Shape(kind, kind)


def _list_of(item):
    return Shape("list", f"list[{item.text}]", [item])


def _mistyped_defaults(shape, scope):
    """Return the defaults that the sender does not mistake for the contents of a class or a tuple."""
    parts = shape.parts(stop=(*RECORDS, "list", "dict", "iterable"))
    defaults = ["None", "None", "'auto'"]
    if not scope.in_serialized:  # a sentinel in the output of a model serializer is rejected
        defaults += ["NOT_GIVEN"] * 2
    if any(part.kind == "SecretStr" for part in parts):
        return ["None"]  # any other default would be masked
    if any(part.kind == "Access" for part in parts):
        return ["None"]  # gRPC rejects any other default for a flag
    if not any(part.kind in (*RECORDS, "pair") for part in parts):
        defaults += ["[]", "{}"]
    return defaults


def _mode(hook):
    return hook.rstrip("0123456789")


def _header(shape, is_generic):
    options = sorted(shape.options - {"computed"})
    generic = ["Generic[T]"] * is_generic
    if shape.kind == "dataclass":
        return f"@dataclass({', '.join(options)})\nclass {shape.name}({''.join(generic)}):\n".replace(
            "()", ""
        )
    if shape.kind == "pydantic dataclass":
        config = f"config=ConfigDict({', '.join(option for option in options if option in CONFIG)})"
        arguments = [config, *(option for option in options if option not in CONFIG)]
        return f"@pydantic_dataclass({', '.join(arguments)})\nclass {shape.name}:\n"
    if shape.kind == "table":  # with its own metadata, so that a program can be loaded again
        return f"class {shape.name}(SQLModel, table=True):\n    metadata = sqlmodel.MetaData()\n"
    if "table=False" in options:
        return (
            f"class {shape.name}(TableOf{shape.name}, table=False):\n    model_config = dict(table=False)\n"
        )
    return f"class {shape.name}({', '.join([BASES[shape.kind], *generic, *options])}):\n"


def _declaration(kind, field, annotation):
    if field.presence == "not required":
        return f"{field.name}: NotRequired[{annotation}]"
    arguments = []
    if field.presence == "varying":
        arguments = ["default_factory=next_serial"]
    elif field.presence == "factory":
        factory = "unrecorded(lambda: {})" if field.shape.contains(*RECORDS) else "lambda: {}"
        arguments = [f"default_factory={factory.format(field.default)}"]
    elif field.default in ("[]", "{}") and kind != "named tuple" and not field.has_mistyped_default:
        arguments = [f"default_factory={'list' if field.default == '[]' else 'dict'}"]
    elif field.default:
        arguments = [f"default={field.default}"]
    if field.read_as != field.written_as:
        arguments += [f"validation_alias='{field.read_as}'", f"serialization_alias='{field.written_as}'"]
    elif field.read_as.endswith("Alias"):
        arguments.append(f"{'alias' if kind in VALIDATED else 'name'}='{field.read_as}'")
    if field.is_excluded:
        arguments.append("exclude=True")
    if kind == "table":
        arguments.append("primary_key=True" if field.name == "id" else "sa_type=sqlmodel.JSON")
    if arguments in ([], [f"default={field.default}"]):
        return f"{field.name}: {annotation}" + f" = {field.default}" * len(arguments)
    functions = {"table": "sqlmodel.Field", "struct": "msgspec.field", "dataclass": "dataclasses.field"}
    return f"{field.name}: {annotation} = {functions.get(kind, 'Field')}({', '.join(arguments)})"


def _class_hook(name):
    mode = _mode(name)
    if mode == "post_init":
        return f"def __post_init__(self): seen('{name}', self)"
    if mode == "after":
        return f"@model_validator(mode='after')\n    def {name}(self): return seen('{name}', self)"
    if mode == "serializer":
        method = f"def {name}(self, handler): return handler(seen('{name}', self))"
        return f"@model_serializer(mode='wrap')\n    {method}"
    return _validator(f"@model_validator(mode='{mode}')", name)


def _field_hook(field):
    name, text = field.shape.hooks[0], field.shape.text
    if _mode(name) == "serializer":
        method = f"def {name}(self, value) -> {text}: return seen('{name}', value)"
        return f"@field_serializer('{field.name}')\n    {method}"
    return _validator(f"@field_validator('{field.name}', mode='{_mode(name)}')", name)


def _validator(decorator, name):
    if _mode(name) == "wrap":
        method = f"def {name}(cls, value, handler): return handler(seen('{name}', value))"
    else:
        method = f"def {name}(cls, value): return seen('{name}', value)"
    return f"{decorator}\n    @classmethod\n    {method}"
