"""`Walker`, the base of every conversion that follows a value's declared type.

A type is given as a `Node`; see `rpcfw._core.tree`. A walker visits the type once, and returns a function that is then
applied to many values. `same` is the identity function, which means that there is nothing to convert.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import ClassVar

from rpcfw._core.codec.common.errors import PlacedError, mismatch
from rpcfw._core.codec.common.functions import Convert, at, on_first_use, same, then
from rpcfw._core.codec.common.iterables import Reiterable, keep_items
from rpcfw._core.codec.common.marks import PREFIX
from rpcfw._core.tree import Entries, Items, Node, Positions, Record, TypedField, Union
from rpcfw._core.tree.built_ins import SCALARS, items_of
from rpcfw._core.tree.members import selector_of
from rpcfw._core.tree.traits import is_iterable


class Walker:
    """Builds functions that copy a value and convert some of its parts. The functions raise PlacedError.

    A subclass selects the parts in `of`, and calls `inside` for the collections, unions and classes that contain
    them. Equal walkers share their functions, so a subclass with options should be a frozen Struct.
    """

    __slots__ = ()

    rejects_objects: ClassVar[bool] = False
    """Whether `unfit` rejects all values except scalars. Passing an unknown object on could leak its fields."""

    def of(self, node: Node) -> Convert:
        """Return the function for a type: `same`, a conversion, or the result of `inside`."""
        raise NotImplementedError

    def inside(self, node: Node) -> Convert:
        """Return a function that converts the items, fields or members of a type."""
        node = node.bare
        if self not in node.cache:
            node.cache[self] = on_first_use(lambda: self._build(node))  # the type may be recursive
        convert: Convert = node.cache[self]
        return convert

    def _build(self, node: Node) -> Convert:
        match node:
            case Union():
                return self.union(node)
            case Record() if node.holds(is_iterable):
                return then(keep_items, self.record(node))
            case Record():
                return self.record(node)
            case Entries():
                return self.entries(node)
            case Items():
                return self.items(node)
            case Positions():
                return self.positions([self.of(child) for child in node.children], self.container(tuple))
        return same

    def container(self, declared: type) -> type:
        """Return the class of the copy of a list, set or tuple."""
        return list

    def key(self, node: Node) -> Convert:
        """Return the function for the keys of a dict."""
        return same

    def field(self, owner: Record, field: TypedField) -> Convert:
        """Return the function for a field of a class."""
        return self.of(field.node)

    def unfit(self, expected: str, value: object) -> object:
        """Handle a value that lacks the declared structure, such as a number for a list.

        Return it or raise an error.
        """
        if self.rejects_objects and type(value) not in SCALARS:
            raise mismatch(expected, value)
        return value

    def record(self, node: Record) -> Convert:
        """Return the function for a class, whose data is a dict or a list."""
        converters = [self.field(node, field) for field in node.fields]
        # A pydantic `RootModel` is sent as its only field.
        if node.shape.is_wrapper:
            return converters[0]
        if node.shape.layout == "array":
            # The tag of an array-like Struct precedes its fields.
            return self.positions([same, *converters] if node.shape.tag else converters, list)
        steps = {
            key: convert
            for field, convert in zip(node.fields, converters, strict=True)
            for key in self.keys_of(field)
            if convert is not same
        }

        def convert_fields(value: object) -> object:
            # Any value other than a dict, such as an instance of the class, is returned without a call to `unfit`. The
            # walkers that set `rejects_objects` override `record`, and filter the fields of objects themselves.
            if not isinstance(value, dict):
                return value
            return value | {key: at(f".{key}", steps[key], value[key]) for key in steps if key in value}

        return convert_fields

    def keys_of(self, field: TypedField) -> Iterable[str]:
        """Return the keys under which a field can appear in a dict."""
        return (*field.aliases, field.name)

    def union(self, node: Union) -> Convert:
        """Return the function for a union."""
        select = selector_of(node, PREFIX).select
        converters = [self.of(member) for member in node.members]

        def convert_member(value: object) -> object:
            place = select(value)
            if place is None:
                return self.unfit("one of the types in the union", value)
            return converters[place](value)

        return convert_member

    def items(self, node: Items) -> Convert:
        """Return the function for a list, a set or a tuple of any length."""
        convert = self.of(node.item)
        container = self.container(Reiterable if is_iterable(node) else node.container)

        def convert_items(value: object) -> object:
            items = value if type(value) is list else items_of(value)
            if items is None:
                return self.unfit("a list", value)
            converted: list[object] = []
            try:
                converted.extend(map(convert, items))
            except PlacedError as error:
                # `extend` keeps the items before the error, so their number is the index of the invalid one.
                raise error.within(f"[{len(converted)}]") from None
            return converted if container is list else container(converted)

        return convert_items

    def positions(
        self, converters: Sequence[Convert], container: Callable[[Iterable[object]], object]
    ) -> Convert:
        """Return the function for a tuple of a fixed length, or for the data of an array-like class."""

        def convert_positions(value: object) -> object:
            items = items_of(value)
            if items is None or len(items) > len(converters):
                return self.unfit(f"{len(converters)} values", value)
            return container(at(f"[{place}]", converters[place], item) for place, item in enumerate(items))

        return convert_positions

    def entries(self, node: Entries) -> Convert:
        """Return the function for a dict."""
        convert_key = self.key(node.key)
        convert = self.of(node.value)

        def convert_entries(value: object) -> object:
            if not isinstance(value, Mapping):
                return self.unfit("a dict", value)
            converted = {}
            for key, part in [*value.items()]:  # another thread may resize it
                try:
                    converted[convert_key(key)] = convert(part)
                except PlacedError as error:
                    raise error.within(f"[{key!r}]") from None
            return converted

        return convert_entries
