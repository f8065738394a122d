"""Checks and repairs a reply before a format writes it, so that every protocol delivers the same value.

An instance is not validated when a program assigns to it, so it can hold anything. A value is *as declared* if each of
its parts, down to the scalars, has its declared class. That is usually true, and `exact` tests it. Otherwise:

- Dicts, rows and subclasses become the declared classes.
- Scalars are converted, such as a `Decimal` in a `float` field. One that cannot be converted is left as it is.
- An object with fields is rejected where the type declares none. After ``post.author = account``, the caller would
  otherwise receive every field of the account.

A writer that tests each class as it writes may try a value first. It must leave any mismatch to the gate.
"""

import enum
import functools
import operator
from collections.abc import Mapping
from decimal import Decimal
from typing import Any

import msgspec

from rpcfw._core.codec.common.errors import PlacedError
from rpcfw._core.codec.common.functions import Convert, on_first_use, same, then
from rpcfw._core.codec.common.packing import keeps_fields_in_dict
from rpcfw._core.codec.common.walker import Walker
from rpcfw._core.codec.send.conform import Conformer, scalar_fixer
from rpcfw._core.codec.send.exact import (
    ENTRIES,
    Builder,
    Expected,
    Policy,
    Rule,
    Rules,
    expectation,
    fill_record,
    fill_slots,
    if_exact,
    is_exact,
    never,
)
from rpcfw._core.codec.send.msgpack import Reducer
from rpcfw._core.codec.send.numbers import columns_fixer, numbers_fixer
from rpcfw._core.codec.send.rows import page_converter, rows_converter
from rpcfw._core.codec.send.undeclared import (
    declared_rules,
    fill_on_first_use,
    is_collection,
    rule_of_built_in,
)
from rpcfw._core.hints.shape import class_kind_of
from rpcfw._core.tree import (
    Anything,
    Choice,
    Entries,
    Foreign,
    Items,
    Model,
    Node,
    PydanticClass,
    Record,
    Scalar,
    TypedField,
    Union,
    per_node,
)
from rpcfw._core.tree.classes import per_class
from rpcfw._core.tree.model_fields import fields_of_serializer_methods, writes_own_classes
from rpcfw._core.tree.traits import holds_messages, is_encoded, is_plain, is_secret, serializers_of


class Gate(Policy, msgspec.Struct, frozen=True):
    """Expects values that are as declared.

    Attributes:
        accepts_subclasses: Whether an instance of a subclass passes, because the writer only reads the declared fields.
    """

    accepts_subclasses: bool = False

    def before(self, node: Node, write: Convert, write_repaired: Convert | None = None) -> Convert:
        """Return a function that repairs a reply if necessary, and then writes it. The function raises PlacedError."""
        repair = on_first_use(lambda: then(Reducer().checker(node), self.of(node), write_repaired or write))
        return if_exact(self.expected(node), write, repair)

    def expected(self, node: Node) -> Expected:
        """Return what a whole reply must be like to pass."""
        expected = expectation(node, self)
        if expected is None:  # even `list[Any]` limits the class of the reply itself
            outermost = Reducer().expected(node)
            return None if outermost is None else dict.fromkeys(outermost)
        if not node.is_nullable and expected.get(type(None), never) is None:
            return expected | {type(None): never}  # the method probably lacks a `return`
        return expected

    def of(self, node: Node) -> Convert:
        """Return a function that repairs a part of a reply if necessary."""
        return self._repairer(node).of(node)

    def _repairer(self, node: Node) -> _Repairer:
        keeps_subclasses = self.accepts_subclasses or not node.holds(writes_own_classes)
        return _Repairer(validates=False, keeps_subclasses=keeps_subclasses, gate=self)

    def with_fields_first(self, node: Node, gated: Convert, write_repaired: Convert) -> Convert:
        """Repair a page at once if it fails outside its collections. Each test in `gated` would read all rows first."""
        if not (isinstance(node, Record) and node.holds(_is_list_or_dict)):
            return gated
        repair = on_first_use(
            lambda: then(Reducer().checker(node), self._repairer(node).always(node), write_repaired)
        )
        return if_exact(expectation(node, _OutsideCollections(self.accepts_subclasses)), gated, repair)

    def is_open(self, node: Node) -> bool:
        """Return whether any value of a type passes."""
        return any(isinstance(member, Anything) for member in node.members) or not node.holds(_is_checked)

    def is_stored(self, node: Record) -> bool:
        """Return whether to read `__dict__`, which is faster. A row whose columns are not loaded is then repaired."""
        return isinstance(node, Model) or keeps_fields_in_dict(node)

    def fill(self, rules: Rules, node: Node, builder: Builder) -> None:
        """Add the rules for a type."""
        match node:
            case Record():
                self._fill_record(rules, node, builder)
            case Entries():
                rules[dict] = (ENTRIES, (builder.of(node.key, self), builder.of(node.value, self)))
            case _:
                super().fill(rules, node, builder)
        if isinstance(node, Union):
            # A rule that a member has added on first use could replace the rule of another member.
            for member in node.members:
                rules |= declared_rules(builder.of(member, self) or {})
        if isinstance(node, Scalar | Choice) or node.is_nullable:  # the receiver decides about None
            rules[type(None)] = None
        fill_on_first_use(rules, functools.partial(self.rule_of_other, node, rules))

    def _fill_record(self, rules: Rules, node: Record, builder: Builder) -> None:
        def of(field: TypedField) -> Expected:
            expected = None if field.is_excluded else builder.of(field.node, self)
            if not expected:
                return expected
            if field.default is None and not field.node.is_nullable:  # as in `tags: list[str] = None`
                return expected | {type(None): None}
            # `total: Decimal = 0` is common, and only JSON and copies need a Decimal for it.
            if self == WITH_SUBCLASSES and Decimal in expected and type(field.default) in (int, float):
                is_default = functools.partial(operator.is_, field.default)
                return {type(field.default): is_default} | declared_rules(expected)
            return expected

        if not fill_slots(rules, node, of):
            fill_record(rules, node, of, is_stored=self.is_stored(node))

    def rule_of_other(self, node: Node, rules: Rules, cls: type) -> Rule:
        """Return the rule for a class that a type does not name."""
        for member in node.members or (node,):
            if isinstance(member, Record) and member.cls in cls.__mro__:
                return rules[member.cls] if self.accepts_subclasses else never
            # The values of a type such as `EmailStr` need not be instances of it.
            if isinstance(member, Foreign) and not node.holds(Scalar) and is_plain(node):
                return never if _has_fields(cls) or is_collection(cls) else None
        if is_collection(cls) and (node.holds(Record) or not self.accepts_subclasses):
            return never
        return rule_of_built_in(node, rules, cls)


EXACT_CLASSES = Gate()
WITH_SUBCLASSES = Gate(accepts_subclasses=True)


class _OutsideCollections(Gate, frozen=True):
    def is_open(self, node: Node) -> bool:
        return _is_list_or_dict(node) or super().is_open(node)


def _is_list_or_dict(node: Node) -> bool:
    return isinstance(node, Items | Entries)


def _is_checked(node: Node) -> bool:
    is_plain_foreign = isinstance(node, Foreign) and is_plain(node)
    return isinstance(node, Scalar | Choice | Record) or is_plain_foreign or is_secret(node)


@per_node
def with_declared_scalars(node: Node) -> Convert:
    """Return a function that converts the scalars in a copy of a reply, which could otherwise not be decoded again.

    It does not search for misplaced objects. The gate rejects those when the copy is sent.
    """
    convert = Conformer(validates=False, keeps_subclasses=True, fixes_scalars=True).of(node)
    return if_exact(expectation(node, EXACT_CLASSES), same, then(Reducer().checker(node), convert))


class _Repairer(Conformer, frozen=True, kw_only=True):
    """Converts the parts of a value that do not pass a gate, and shares the other parts with the original.

    Attributes:
        is_serialized: Whether a serializer receives the value, and so decides what is sent.
        in_model: Whether pydantic may write the value. It needs exactly the declared class of each collection.
    """

    gate: Gate
    fixes_scalars: bool = True
    is_serialized: bool = False
    in_model: bool = False

    def of(self, node: Node) -> Convert:
        if self.validates:
            return super().of(node)
        return if_exact(expectation(node, self.gate), same, self.always(node))

    def always(self, node: Node) -> Convert:
        """Return the function for a value that has failed the test. It tries the cheaper conversions first."""
        if not self.is_serialized and (serializers_of(node) or is_encoded(node)):
            return msgspec.structs.replace(self, is_serialized=True).always(node)
        convert = super().of(node)
        expected = expectation(node, self.gate)
        is_leaf = not any(member.children for member in node.members)
        if is_leaf and is_plain(node) and not self.is_serialized:
            return then(convert, if_exact(expected, same, _without_records))
        for step in reversed(self._cheaper_steps(node)):
            if step is not same:
                convert = then(step, if_exact(expected, same, convert))
        return convert

    def _cheaper_steps(self, node: Node) -> list[Convert]:
        if isinstance(node, Record):
            return [page_converter(node)]
        if self.in_model or self.is_serialized:
            return [rows_converter(node)] if isinstance(node, Items) else []
        if isinstance(node, Items) and node.holds(Record):
            return [rows_converter(node), columns_fixer(node.item, scalar_fixer)]
        return [numbers_fixer(node)]

    def record(self, node: Record) -> Convert:
        convert_fields = super().record(node)
        if node.class_kind == "typed dict":
            return convert_fields
        narrow = Conformer(validates=False, keeps_subclasses=self.keeps_subclasses).record(node)
        expected = expectation(node, self.gate)

        def repair(value: object) -> object:
            if type(value) is node.cls:
                return convert_fields(value)
            instance = narrow(value)
            return instance if is_exact(expected, instance) else convert_fields(instance)

        return repair

    def entries(self, node: Entries) -> Convert:
        convert = super().entries(node)
        if self.in_model or is_plain(node) or holds_messages(node):
            return convert
        # A dataclass or a model may take the place of a `dict[str, Any]`. Each format writes its fields.
        return lambda value: value if class_kind_of(type(value)) else convert(value)

    def items(self, node: Items) -> Convert:
        return Walker.items(self, node)  # `always` has tried to convert the rows together

    def field(self, owner: Record, field: TypedField) -> Convert:
        repairer = msgspec.structs.replace(
            self,
            is_serialized=self.is_serialized or field.name in fields_of_serializer_methods(owner),
            in_model=self.in_model or isinstance(owner, PydanticClass),
        )
        return Conformer.field(repairer, owner, field)


@per_class
def _has_fields(cls: type) -> bool:
    # A named tuple counts as a tuple. msgspec also writes the classes of attrs.
    is_record = class_kind_of(cls) or hasattr(cls, "__attrs_attrs__")
    return bool(is_record) and not issubclass(cls, tuple | enum.Enum)


def _without_records(value: Any) -> object:
    """Return a value that is in place of a scalar, or raise PlacedError if it is or contains an object with fields."""
    if _has_fields(type(value)):
        raise PlacedError(
            f"the declared type has no fields, but got {type(value).__name__}; use one of its attributes, "
            "or convert it to the declared type"
        )
    if is_collection(type(value)):
        for part in [*value.items()] if isinstance(value, Mapping) else [*value]:
            _without_records(part)
    return value
