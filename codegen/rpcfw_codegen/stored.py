"""Describes and compares the types that replicated services, saga steps and topics store.

`rpcfw._core.stored_types` has the rules. No data is at hand here, so every field is assumed to have stored values.
"""

import sys
from collections.abc import Iterator
from types import ModuleType
from typing import Any

import msgspec

from rpcfw._core.hints import UnresolvedAnnotation
from rpcfw._core.hints.shape import if_loaded
from rpcfw._core.interface import Change, Schema, ServiceSpec, spec_of
from rpcfw._core.interface.versions.compatibility import changes_of
from rpcfw._core.interface.versions.drift import Drift, Level
from rpcfw._core.stored_types import Layout, fields_of, former_fields, layouts_of, moved_numbers, types_in
from rpcfw._core.tree import Choice, Node, Record, node_of


class StoredClass(msgspec.Struct, omit_defaults=True):
    """An enum or a class. `fields` has the keys of the classes in each field, including the `private` attributes."""

    name: str
    numbers: dict[str, int] = {}
    fields: dict[str, list[str]] = {}
    private: list[str] = []
    former: list[str] = []
    is_service: bool = False
    is_tuple: bool = False


class StoredTypes(msgspec.Struct, omit_defaults=True):
    """The entry "stored" of a schema file. `places` has the keys of the classes in each attribute, topic and so on."""

    places: dict[str, list[str]] = {}
    classes: dict[str, StoredClass] = {}


class StoredDescriber:
    """Collects stored types in `types`, and the names of the modules that define them in `modules`."""

    def __init__(self) -> None:
        self.types = StoredTypes()
        self.modules: set[str] = set()
        self._keys: dict[tuple[Node, bool], str] = {}

    def add_topics(self, owner: ModuleType | type) -> None:
        """Add the topics that a module or class has as attributes, or in a dict, list or tuple."""
        for value in [*vars(owner).values()]:
            if type(value) is dict:
                value = [*value.values()]
            candidates: Any = value if type(value) in (list, tuple) else [value]
            for each in candidates:
                if issubclass(type(each), if_loaded("rpcfw.transactions", "Topic")):
                    self._add(f"topic {each.name}", each.type)

    def add_steps(self, spec: ServiceSpec, schema: Schema) -> None:
        """Add the parameters and results of a service's steps."""
        for name, method in spec.methods.items():
            step = schema["methods"][name].get("step")
            if step and step["kind"] != "inbox":
                for each in method.parameters:
                    self._add(f"{spec.name}.{name}.{each.name}", each.type)
                self._add(f"{spec.name}.{name}.return", method.result)

    def add_replicated(self, cls: type) -> None:
        """Add the attributes of a class and the parameters of its commands, if it is replicated."""
        if "rpcfw.raft" not in sys.modules:
            return
        from rpcfw.raft.services.declaration import is_read, is_replicated, state_of

        if not is_replicated(cls):
            return
        spec = spec_of(cls)
        key, described = self._new_class(cls)
        described.is_service = True
        self.types.places[spec.name] = [key]
        for name, declared in state_of(cls).items():
            described.fields[name] = []
            self._add(f"{spec.name}.{name}", declared, is_state=True)
        for name, method in spec.methods.items():
            if not is_read(cls, method):
                for each in method.parameters:
                    self._add(f"{spec.name}.{name}.{each.name}", each.type)

    def _add(self, place: str, declared: object, *, is_state: bool = False) -> None:
        for key in self._keys_in(declared, is_state):
            if key not in self.types.places.setdefault(place, []):
                self.types.places[place].append(key)

    def _keys_in(self, declared: object, is_state: bool) -> list[str]:
        """Return the keys of the outermost classes and enums in a type."""
        try:
            layouts_of(declared)
        except UnresolvedAnnotation:  # such a value is not stored
            return []
        keys = []
        nodes = [node_of(declared)]
        for node in nodes:  # also visits the nodes that the loop appends
            is_class = not node.shape.is_wrapper if isinstance(node, Record) else fields_of(node)
            if is_class or (isinstance(node, Choice) and not node.is_literal):
                keys.append(self._keys.get((node.bare, is_state)) or self._describe(node, is_state))
            else:
                nodes += [each for each in types_in(node) if each not in nodes]
        return keys

    def _describe(self, node: Node, is_state: bool) -> str:
        key, described = self._new_class(node.cls)
        self._keys[node.bare, is_state] = key
        if layouts := layouts_of(node.declared):
            described.numbers = layouts[0].numbers
        fields = {each.name: each.node.declared for each in fields_of(node)}
        if is_state:
            from rpcfw.raft.services.private_attributes.declarations import private_hints, private_names

            described.private = [*private_names(node.cls)]
            for name in described.private:
                default = node.cls.__private_attributes__[name].default
                fields[name] = private_hints(node.cls).get(name) or type(default)
        described.fields = {name: self._keys_in(each, is_state) for name, each in fields.items()}
        return key

    def _new_class(self, cls: type) -> tuple[str, StoredClass]:
        key = cls.__name__
        while key in self.types.classes:
            key += "'"
        former = former_fields(cls)
        self.types.classes[key] = StoredClass(cls.__name__, former=former, is_tuple=issubclass(cls, tuple))
        self.modules.add(cls.__module__)
        return key, self.types.classes[key]


def stored_changes(old_entry: Schema, new_entry: Schema) -> list[Change]:
    """List the changes between the entries "stored" of two schema files that can stop data from loading."""
    old, new = msgspec.convert([old_entry, new_entry], list[StoredTypes])
    found = []
    for place in (each for each in old.places if each in new.places):
        drifts = [*_moved(_layouts(old, place), _layouts(new, place)), *_dropped(old, new, place)]
        found += [(place, drift) for drift in drifts]
    return changes_of(found)


def _layouts(types: StoredTypes, place: str) -> list[Layout]:
    keys = [*types.places[place]]
    for key in keys:  # also visits the keys that the loop appends
        for inner in types.classes[key].fields.values():
            keys += [each for each in inner if each not in keys]
    return [Layout(types.classes[key].name, {}, types.classes[key].numbers) for key in keys]


def _moved(stored: list[Layout], current: list[Layout]) -> Iterator[Drift]:
    for layout, message in moved_numbers(stored, current):
        text = f"{message}. Restore the numbers {layout.numbers}, and add members or fields at the end"
        yield Drift(layout.name, "stored number changed", text, at_least="breaking")


def _dropped(old: StoredTypes, new: StoredTypes, place: str) -> Iterator[Drift]:
    """Follow the fields that both versions have, and report those that only the old one has."""
    pairs = _pairs(old, old.places[place], new, new.places[place])
    for was, now in pairs:  # also visits the pairs that the loop appends
        # A field that is stored by position is read under its new name.
        names = {number: name for name, number in now.numbers.items()}
        for name, keys in was.fields.items():
            successor = name if name in now.fields else names.get(was.numbers.get(name, -1), name)
            if successor in now.fields:
                pairs += [pair for pair in _pairs(old, keys, new, now.fields[successor]) if pair not in pairs]
            else:
                yield from _removal(was, now, name)


def _removal(was: StoredClass, now: StoredClass, name: str) -> Iterator[Drift]:
    # An attribute of a service or a private attribute may be removed, unless it seems to have been renamed.
    if (now.is_service or name in was.private) and now.fields.keys() <= was.fields.keys():
        return
    text = "the field was removed or renamed, so data with a value for it does not load; keep it"
    level: Level = "breaking"
    if name in was.private:
        text = "a member does not start if a new name could hold its values; remove it in a later deploy"
        level = "warning"
    elif not now.is_tuple:  # a NamedTuple cannot be decoded from more items than it has fields
        if name in now.former:
            return
        listed = (*now.former, name)
        text += f". If a validator reads it, or to drop it, add `__former_fields__ = {listed}` to the class"
    yield Drift(f"{now.name}.{name}", "stored field removed", text, at_least=level)


def _pairs(
    old: StoredTypes, old_keys: list[str], new: StoredTypes, new_keys: list[str]
) -> list[tuple[StoredClass, StoredClass]]:
    """Pair classes by name, and the remaining ones that have fields in order."""
    before = {old.classes[key].name: old.classes[key] for key in old_keys}
    after = {new.classes[key].name: new.classes[key] for key in new_keys}
    gone = [each for name, each in before.items() if each.fields and name not in after]
    added = [each for name, each in after.items() if each.fields and name not in before]
    return [(before[name], after[name]) for name in before if name in after] + [
        *zip(gone, added, strict=False)
    ]
