"""Chooses the imported names in a generated module and builds its import statements.

Generation takes two passes. The first pass records the required names, `settle` resolves conflicts between them, and
the second pass uses the result. Imports are relative within the source's top-level package and absolute elsewhere, in
the order of ruff's isort rules.
"""

import dataclasses
import sys
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import NamedTuple

from rpcfw_codegen.layout import SourceLayout, text_width

_IMPORT_WIDTH = 88
"""ruff's default line length. With a greater one, ruff also accepts a wrapped import, because of its trailing comma."""


class Origin(NamedTuple):
    """The import location of an object. If `name` is empty, the object is the module itself."""

    module: str
    name: str


@dataclasses.dataclass(frozen=True, slots=True)
class Place:
    """The location of a generated module in the package hierarchy.

    Attributes:
        package: The containing package, or empty if it cannot be imported from the source root.
        roots: Directories whose modules are sorted as first-party imports.
    """

    package: str
    roots: tuple[Path, ...] = ()

    def spell(self, module: str) -> str:
        """Return the relative or absolute module name to use in an import, such as ``..contract``."""
        own, other = self.package.split("."), module.split(".")
        if not self.package or own[0] != other[0]:
            return module
        shared = 0
        while shared < min(len(own), len(other)) and own[shared] == other[shared]:
            shared += 1
        return "." * (len(own) - shared + 1) + ".".join(other[shared:])

    def section(self, spelled: str) -> int:
        """Return the isort section number: standard library, third party, first party or local."""
        top = spelled.split(".", 1)[0]
        if not top:
            return 3
        if top in sys.stdlib_module_names:
            return 0
        first_party = any((root / top).is_dir() or (root / f"{top}.py").is_file() for root in self.roots)
        return 2 if first_party else 1


class Names:
    """Tracks the imports of a generated module and resolves name conflicts between them.

    Args:
        place: The location of the generated module.
        is_known: Returns whether the source module imports an object without renaming it. Such objects keep their
            name if there is a conflict.
    """

    def __init__(self, place: Place, is_known: Callable[[Origin], bool] = lambda _: False) -> None:
        self._is_known = is_known
        self._place = place
        self._local_names: dict[Origin, str] = {}  # the name of each import in the generated module
        self._settled = False

    def refer(self, module: str, name: str = "") -> str:
        """Record that an object must be imported, and return the name to use for it in generated code."""
        first, dot, rest = name.partition(".")
        # `settle` has removed the built-ins that a generated name hides. They are written as in `builtins.list`.
        if module == "builtins" and self._settled and Origin(module, first) not in self._local_names:
            return f"{self._local_names[Origin('builtins', '')]}.{name}"
        origin = Origin(module, first)
        if not self._settled:
            self._local_names.setdefault(origin, first or module)
        return f"{self._local_names[origin]}{dot}{rest}"

    def add_alias(self, module: str, name: str, alias: str) -> None:
        """Import an object under a name that the caller has chosen. Use this instead of `refer` and `settle`."""
        self._local_names[Origin(module, name)] = alias

    def settle(self, reserved: Iterable[str]) -> None:
        """Assign a unique name to each recorded import, avoiding the names in `reserved`."""
        taken = set(reserved)
        wanted = sorted(self._local_names, key=self._precedence)
        self._local_names = {}
        shadowed = [origin for origin in wanted if origin.module == "builtins" and origin.name in taken]
        if shadowed:
            wanted = [Origin("builtins", ""), *(origin for origin in wanted if origin not in shadowed)]
        for origin in wanted:
            name = origin.name or origin.module
            while name in taken:
                name = _alias(origin) if name == (origin.name or origin.module) else f"{name}_"
            taken.add(name)
            self._local_names[origin] = name
        self._settled = True

    def _precedence(self, origin: Origin) -> tuple[int, Origin]:
        """Return a sort key. If two imports have the same name, the first one keeps it."""
        if not origin.name:
            return 0, origin
        if origin.module == "builtins":
            return 1, origin
        return (2 if self._is_known(origin) else 3), origin

    def imports(self, layout: SourceLayout, indent: int = 0) -> list[str]:
        """Return the lines of the import block, without the ``__future__`` import."""
        width = min(layout.width, _IMPORT_WIDTH) - indent
        # The statements of each isort section, each as a sort key and its lines.
        sections: dict[int, list[tuple[tuple[object, ...], list[str]]]] = {}
        members: dict[str, list[str]] = {}
        for (module, name), called in self._local_names.items():
            if not name:
                statement = f"import {module}" + (f" as {called}" if called != module else "")
                section = sections.setdefault(self._place.section(module), [])
                section.append(((0, _natural(module)), [statement]))
            elif called != name:
                self._add_import(sections, width, module, [name], f" as {called}")
            elif module != "builtins":
                members.setdefault(module, []).append(name)
        for module, names in members.items():
            self._add_import(sections, width, module, sorted(names, key=_member_order), "")
        blocks = [
            [" " * indent + text for _, lines in sorted(sections[number]) for text in lines]
            for number in sorted(sections)
        ]
        return [text for block in blocks for text in ["", *block]][1:]

    def _add_import(
        self,
        sections: dict[int, list[tuple[tuple[object, ...], list[str]]]],
        width: int,
        module: str,
        names: list[str],
        alias: str,
    ) -> None:
        spelled = self._place.spell(module)
        bare = spelled.lstrip(".")
        statement = f"from {spelled} import "
        lines = [f"{statement}{', '.join(names)}{alias}"]
        if text_width(lines[0]) > width:
            lines = [f"{statement}(", *(f"    {name}{alias}," for name in names), ")"]
        # `from` imports follow plain ones, whose keys start with 0. Those with more leading dots come first.
        order = (1, len(bare) - len(spelled), _natural(bare), bare, _member_order(names[0]))
        sections.setdefault(self._place.section(spelled), []).append((order, lines))


def export_order(names: Iterable[str]) -> list[str]:
    """Sort names in the order that Ruff expects in imports and in ``__all__``."""
    return sorted(names, key=_member_order)


def _alias(origin: Origin) -> str:
    tail = origin.module.rpartition(".")[2].strip("_")
    if origin.name[:1].isupper():
        return "".join(word[:1].upper() + word[1:] for word in tail.split("_")) + origin.name
    return f"{tail}_{origin.name}" if origin.name else f"{tail}_"


def _member_order(name: str) -> tuple[int, tuple[tuple[int, int, str], ...], str]:
    """Return a sort key that puts constants first, then classes, and then other names."""
    if len(name) > 1 and name.isupper():
        kind = 0
    elif name[:1].isupper():
        kind = 1
    else:
        kind = 2
    return kind, _natural(name), name


def _natural(name: str) -> tuple[tuple[int, int, str], ...]:
    """Return a case-insensitive sort key that puts ``b2`` before ``b10``."""
    parts: list[tuple[int, int, str]] = []
    digits = ""
    # The extra character ends a trailing number, and is removed below.
    for character in f"{name.lower()}\0":
        if character.isdigit():
            digits += character
            continue
        if digits:
            parts.append((0, int(digits), ""))
            digits = ""
        parts.append((1, 0, character))
    return tuple(parts[:-1])
