"""Generates the source code of a stub module, including its imports, constants and classes.

The body is generated twice, because name conflicts can be resolved only once all names are known (see `names`).
"""

import contextlib
from collections.abc import Iterator, Sequence

from rpcfw._core.interface.declare import RESERVED
from rpcfw._core.interface.spec import MethodSpec
from rpcfw._core.tree import Reference, node_of
from rpcfw.errors import InterfaceError
from rpcfw_codegen.aliases import AliasFinder
from rpcfw_codegen.classes import Constants, ServiceClasses
from rpcfw_codegen.discover import Interface
from rpcfw_codegen.docstrings import docstring
from rpcfw_codegen.errors import CodegenError
from rpcfw_codegen.import_paths import has_original_name
from rpcfw_codegen.layout import INDENT, Bracket, SourceLayout, subscript, text_width
from rpcfw_codegen.names import Names, Place, export_order
from rpcfw_codegen.predicates import Predicate, predicate_lines

_ADVICE_IF_STALE = (
    "except (ImportError, AttributeError, IndexError) as error:",
    '    error.add_note("Interface changed? Run `rpcfw gen`.")',
    "    raise",
)
"""A stub may refer to a class, an enum member or a parameter that is gone. Importing any stub runs this handler."""


def module_text(
    interfaces: Sequence[Interface],
    predicates: Sequence[Predicate],
    command: str,
    place: Place,
    layout: SourceLayout,
) -> str:
    """Return the generated source code for the interfaces that one module declares."""
    home = interfaces[0].module
    check_class_names(interfaces)
    names = Names(place, lambda origin: has_original_name(home, origin))
    constants = _constants(interfaces)
    # The first pass only records the names that the body needs.
    _body(interfaces, predicates, names, constants, layout)
    in_predicates = {name for predicate in predicates for name in (predicate.name, "error")}
    names.settle(_reserved(interfaces, constants) | in_predicates)
    body = _body(interfaces, predicates, names, _constants(interfaces), layout)
    head = _heading(home, command)
    lines = [*head, "", "from __future__ import annotations", "", *names.imports(layout), "", *body]
    return "\n".join(lines) + "\n"


def package_text(target: str, exports: dict[str, list[str]], command: str, layout: SourceLayout) -> str:
    """Generate the output package's ``__init__``, which re-exports every class and type guard.

    Args:
        target: The source module or package.
        exports: The names to export from each generated module.
        command: The command that regenerates the files.
        layout: The line length settings.
    """
    # The imports are relative, so the name of the package does not matter.
    here = Names(Place("here"))
    for module, classes in exports.items():
        for name in classes:
            here.refer(f"here.{module}", name)
    here.settle(())
    everything = export_order(name for classes in exports.values() for name in classes)
    listed = Bracket(
        "", "[", tuple(f'"{name}"' for name in everything), "]", comma_if_single=False, is_literal=True
    )
    lines = [
        *_heading(target, command),
        "",
        "try:",
        *here.imports(layout, INDENT),
        *_ADVICE_IF_STALE,
        "",
        *layout.lines(listed, before="__all__ = "),
    ]
    return "\n".join(lines) + "\n"


def _heading(source: str, command: str) -> list[str]:
    title = f"Client stubs and server skeletons of `{source}`; edit the interface, not this file."
    return docstring(f"{title}\n\nMade by `{command}`.", 0)


def _body(
    interfaces: Sequence[Interface],
    predicates: Sequence[Predicate],
    names: Names,
    constants: Constants,
    layout: SourceLayout,
) -> list[str]:
    # Classes come first, because they determine which default values need a constant.
    classes: list[str] = []
    referenced = {cls for interface in interfaces for cls in _referenced_by(interface)}
    alias_finder = AliasFinder()
    for interface in interfaces:
        is_referenced = interface.spec.interface in referenced
        classes += ServiceClasses(interface, names, constants, layout, alias_finder, is_referenced).lines()
    guards = [text for predicate in predicates for text in predicate_lines(predicate, names, layout)]
    return [*_specs(interfaces, names, constants, layout), *classes, *guards]


def _referenced_by(interface: Interface) -> Iterator[type]:
    """Yield the interfaces that a service passes by reference, including those inside messages."""
    for method in interface.spec.methods.values():
        for hint in (method.result, *(parameter.type for parameter in method.parameters)):
            node = node_of(hint)
            if not node.holds(Reference):
                continue
            for reference in (part.cls for part in node.walk() if isinstance(part, Reference)):
                with contextlib.suppress(InterfaceError):  # a name that only type checkers can resolve
                    yield reference.interface


def _specs(
    interfaces: Sequence[Interface], names: Names, constants: Constants, layout: SourceLayout
) -> Iterator[str]:
    for interface in interfaces:
        service = constants.service(interface)
        yield f"{service} = {names.refer('rpcfw')}.spec_of({names.refer(interface.module, interface.qualname)})"
        for method in interface.spec.methods.values():
            name = constants.method(interface, method)
            yield from _assignment(name, f"{service}.methods", f'"{method.name}"', "", layout)
            for index, default in constants.defaults(interface, method):
                yield from _assignment(default, f"{name}.parameters", str(index), ".default", layout)


def _assignment(name: str, holder: str, key: str, attribute: str, layout: SourceLayout) -> list[str]:
    """Return the source lines of the assignment ``name = holder[key].attribute``.

    The value is wrapped in parentheses if the first line would otherwise be too long.
    """
    value = subscript(holder, [key])
    lines = layout.lines(value, before=f"{name} = ", after=attribute)
    if text_width(lines[0]) <= layout.width:
        return lines
    return [f"{name} = (", *layout.lines(value, INDENT, after=attribute), ")"]


def _constants(interfaces: Sequence[Interface]) -> Constants:
    parameters = {p.name for i in interfaces for m in i.spec.methods.values() for p in m.parameters}
    classes = {name for interface in interfaces for name in class_names(interface)}
    return Constants(interfaces, parameters | classes)


def _reserved(interfaces: Sequence[Interface], constants: Constants) -> set[str]:
    """Return the class, constant and method names that would conflict with an import in the generated module."""
    methods: set[MethodSpec] = {
        method for interface in interfaces for method in interface.spec.methods.values()
    }
    classes = {name for interface in interfaces for name in class_names(interface)}
    return classes | {method.attribute for method in methods} | constants.all() | {*RESERVED}


def class_names(interface: Interface) -> list[str]:
    """Return the names of the classes generated for an interface."""
    endings = ("Stub", "BlockingStub", "Skeleton") if interface.is_contract else ("Stub", "BlockingStub")
    return [f"{interface.name}{ending}" for ending in endings]


def check_class_names(interfaces: Sequence[Interface]) -> None:
    """Raise CodegenError if two interfaces in a module would generate the same class name."""
    owners: dict[str, Interface] = {}
    for interface in interfaces:
        for name in class_names(interface):
            other = owners.setdefault(name, interface)
            if other is not interface:
                raise CodegenError(
                    f"{interface.module}: {other.qualname} and {interface.qualname} would both generate a class "
                    f"{name}; rename one of them"
                )
