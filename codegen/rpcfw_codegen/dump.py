"""Prints the schemas of a module, package or directory as JSON.

`rpcfw check` runs `main` in a subprocess, because one interpreter cannot import two versions of the same module.

Routes and access rules can be declared on the class that implements a service. No server runs here, so this module must
infer which class is served. Where that is uncertain, it adds entries to the schema, from which `rpcfw check` prints
notes.

These implementations are not compared:

- If one implementation adds declarations, its bases and the implementations that add none.
- A class that the module only imports.
- Classes in a package's `__main__.py`, or in a module that fails to import.
- A class that implements a `Ref` interface without inheriting from it. There is no note unless it has an access rule.
"""

import atexit
import contextlib
import functools
import inspect
import json
import os
import pkgutil
import sys
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from typing import Any, Final, TypedDict

import msgspec

from rpcfw._core.hints import UnresolvedAnnotation, is_protocol
from rpcfw._core.interface import MethodSpec, Schema, ServiceSpec
from rpcfw._core.interface.contract import contract_schema
from rpcfw._core.interface.declare import spec_of, specs_of
from rpcfw._core.interface.dependencies import dependencies_of, dependency_of, parameters_of
from rpcfw._core.interface.describer import Describer
from rpcfw._core.interface.guards import checks_of
from rpcfw._core.interface.implementation.combined import implemented_class_spec
from rpcfw._core.interface.markers import Guard, Marker, guards_in, is_service
from rpcfw._core.interface.spec import ContractMarker
from rpcfw._core.interface.versions.schema_file import document_of
from rpcfw._core.text.module_files import locate
from rpcfw._core.tree import Choice, Record, node_of
from rpcfw.errors import InterfaceError
from rpcfw_codegen.discover import (
    SourceModule,
    classes_in,
    importing_from,
    modules_of,
    namespaces_in,
    own_spec,
    source_module,
)
from rpcfw_codegen.errors import CodegenError
from rpcfw_codegen.proto.compatibility import protobuf_schema
from rpcfw_codegen.stored import StoredDescriber

_NOT_PRODUCT: Final = {"conftest", "noxfile", "setup", "test", "tests"}


class Sources(TypedDict):
    """The files from which a version was loaded. They depend on the machine, so schema files omit them.

    Attributes:
        target: The files of the requested module, package or directory.
        interfaces: The file that declares each service.
        types: The files of the services' base classes, messages, enums and errors, and of the stored types.
    """

    target: list[str]
    interfaces: dict[str, str]
    types: list[str]


def document_in(text: str, directory: Path) -> tuple[Schema, Sources]:
    """Return the contents of the schema file for a module, package or directory, and the files that declare them.

    Args:
        text: A module name, a file path, a package directory, or a directory of modules and packages.
        directory: The base directory for module names and relative paths.
    """
    unread: list[str] = []
    modules = [*_modules(text, directory, unread)]
    classes = [cls for module in modules for _, cls in classes_in(module, module.__name__, set())]
    declared = _declared_services(text, classes)
    implemented = {spec.name: spec for cls in classes for spec in _served_by(cls)}
    found = implemented | declared
    stored = StoredDescriber()
    for cls in classes:
        stored.add_replicated(cls)
        stored.add_topics(cls)
    for module in modules:
        stored.add_topics(module)
    if not (found or stored.types.places):
        raise CodegenError(
            f"{text} declares no interface; specify a module or directory that contains a class "
            "decorated with @rpcfw.service"
        )
    by_reference = _add_referenced(found)
    foreign = _imported_implementations(modules, classes)
    schemas: list[Schema] = []
    for name, spec in sorted(found.items()):
        chosen, skipped = _implemented(spec, classes, is_reference=name in by_reference)
        schema = {**chosen, **protobuf_schema(spec)}
        if skipped or foreign:
            schema["skipped"] = sorted([*skipped, *foreign])
        if declared and name not in declared:
            schema["imported"] = True
        # A class that adds nothing to the interface may be a test double. The real one may be in an unread module.
        if unread and not schema["declared"]:
            schema["unread"] = unread
        schemas.append(schema)
        stored.add_steps(spec, schema)
    return document_of(schemas, msgspec.to_builtins(stored.types)), _sources(modules, found, stored.modules)


def _sources(modules: list[ModuleType], services: dict[str, ServiceSpec], stored: set[str]) -> Sources:
    used = stored | {cls.__module__ for spec in services.values() for cls in _classes_of(spec)}
    return Sources(
        target=[file for module in modules if (file := _file_of(module.__name__))],
        interfaces={
            name: file for name, spec in services.items() if (file := _file_of(spec.interface.__module__))
        },
        types=[file for module in used if (file := _file_of(module))],
    )


def _classes_of(spec: ServiceSpec) -> Iterator[type]:
    """Yield an interface with its base classes, messages, enums and errors."""
    yield from spec.interface.__mro__
    for method in spec.methods.values():
        yield from method.raises
        for declared in (method.result, *(each.type for each in method.parameters)):
            with contextlib.suppress(UnresolvedAnnotation):
                yield from (
                    node.cls for node in node_of(declared).walk() if isinstance(node, Record | Choice)
                )


def _file_of(module: str) -> str | None:
    """Return the file of an imported module, unless it is part of Python, rpcfw or their typing libraries."""
    package = module.partition(".")[0]
    if package in sys.stdlib_module_names or package in ("rpcfw", "pydantic", "typing_extensions"):
        return None
    file = getattr(sys.modules.get(module), "__file__", None)
    return str(Path(file).resolve()) if file else None


def _declared_services(target: str, classes: list[type]) -> dict[str, ServiceSpec]:
    """Return the services that some classes declare, by name. A subclass replaces a base with the same name."""
    found: dict[str, ServiceSpec] = {}
    for spec in filter(None, map(own_spec, classes)):
        cls = spec.interface
        other = found.setdefault(spec.name, spec).interface
        if other in cls.__mro__:
            found[spec.name] = spec
        elif cls not in other.__mro__:
            raise CodegenError(
                f"{target}: {_name(other)} and {_name(cls)} both declare the service {spec.name!r}; rename one of the "
                "services"
            )
    return found


def _add_referenced(services: dict[str, ServiceSpec]) -> set[str]:
    """Add the services that are passed by reference, directly or indirectly, and return their names."""
    names: set[str] = set()
    pending = [*services.values()]
    while pending:
        for spec in _referenced(pending.pop()):
            names.add(spec.name)
            if spec.name not in services:
                services[spec.name] = spec
                pending.append(spec)
    return names


def _imported_implementations(modules: list[ModuleType], classes: list[type]) -> list[str]:
    """Return the names of the implementations that the modules import without subclassing them, except rpcfw's own."""
    visible = {each for module in modules for each in vars(module).values() if issubclass(type(each), type)}
    covered = {base for cls in classes for base in cls.__mro__}
    names = [_name(cls) for cls in visible - covered if _served_by(cls)]
    return [name for name in names if not name.startswith("rpcfw.")]


def _referenced(spec: ServiceSpec) -> Iterator[ServiceSpec]:
    """Yield the services that the methods of a service pass by reference."""
    describer = Describer({})
    for method in spec.methods.values():
        for declared in (method.result, *(each.type for each in method.parameters)):
            with contextlib.suppress(InterfaceError):
                describer.describe(declared)
    for reference in describer.references:
        with contextlib.suppress(InterfaceError):  # a name that only type checkers can resolve
            yield spec_of(reference.interface)


class _Implementations:
    """The classes that may implement one service.

    Attributes:
        nominal: The concrete classes that declare or inherit the service.
        structural: The classes that only have its methods, which is enough for an object that is passed by reference.
        specs: The spec of each plausible class, including that class's own declarations.
    """

    def __init__(self, spec: ServiceSpec, classes: list[type], *, is_reference: bool) -> None:
        self.nominal = [cls for cls in classes if _inherits(cls, spec)]
        self.structural = [cls for cls in classes if is_reference and _has_methods(cls, spec)]
        candidates = self.nominal + self.structural
        self._bases = {base for cls in candidates for base in cls.__mro__[1:]}
        # Errors in these classes propagate. Those of the others do not, because a base class may be incomplete, and a
        # structural match may be unrelated.
        self.specs = {
            cls: implemented_class_spec(spec, cls) for cls in self.nominal if cls not in self._bases
        }
        for cls in candidates:
            with contextlib.suppress(InterfaceError):
                own = implemented_class_spec(spec, cls)
                # Equal method names may be a coincidence, so a structural match must have markers of its own.
                if cls in self.nominal or _markers(own) != _markers(spec):
                    self.specs[cls] = own

    def served(self) -> list[type]:
        """Return the classes that a server may use.

        These are the ones without subclasses. A base class also counts if its subclasses replace one of its markers,
        because they may only exist for a demo or a test.
        """
        kept = [marker for cls in self.specs.keys() - self._bases for marker in _markers(self.specs[cls])]
        plausible = [cls for cls in self.nominal or self.structural if cls in self.specs]
        return [
            cls
            for cls in plausible
            if cls not in self._bases or any(each not in kept for each in _markers(self.specs[cls]))
        ]


def _implemented(spec: ServiceSpec, classes: list[type], *, is_reference: bool) -> tuple[Schema, list[str]]:
    """Return the schema of a service with the declarations of its implementation, and the classes that differ from it.

    If there is no such class, or several that disagree, "implementations" lists them and only the interface counts.
    """
    found = _Implementations(spec, classes, is_reference=is_reference)
    plain = _schema(spec, spec.interface)
    schemas = {cls: _schema(each, cls) for cls, each in found.specs.items()}
    served = found.served()
    # A test double usually adds nothing to the interface, so it does not count as disagreeing.
    declaring = [schemas[cls] for cls in served if schemas[cls] != plain]
    chosen = plain if spec.interface in served or not declaring else declaring[0]
    if not (served or found.structural) or any(each != chosen for each in declaring):
        return {**plain, "implementations": [*map(_name, served)]}, []
    declared = {name: each for name, each in plain["methods"].items() if each != chosen["methods"][name]}
    skipped = [_name(cls) for cls, each in schemas.items() if each != chosen and cls is not spec.interface]
    return {**chosen, "declared": declared}, skipped


def _inherits(cls: type, spec: ServiceSpec) -> bool:
    return any(
        each.name == spec.name and spec.interface in each.interface.__mro__ for each in _served_by(cls)
    )


def _has_methods(cls: type, spec: ServiceSpec) -> bool:
    """Return whether the instances of a class that is not a service can be passed as references to one."""
    found = {callable(getattr(cls, each.attribute, None)) for each in spec.methods.values()}
    return found == {True} and not is_service(cls) and cls not in spec.interface.__mro__


def _schema(spec: ServiceSpec, cls: type) -> Schema:
    """Return the full schema of a service, with the access rules of the providers that each method of a class runs."""
    schema = contract_schema(spec)
    members = {id(value): name for base in cls.__mro__ for name, value in vars(base).items()}
    for name, method in spec.methods.items():
        function: Any = getattr(cls, method.attribute, None)
        own = dependencies_of(function, [each.name for each in method.parameters])
        providers = [each.provider for _, each in (*own.items(), *method.inherited.dependencies)]
        providers += [each.provider for each in guards_in(method.markers)]
        rules: list[Any] = []
        for declared in providers:  # nested providers are appended
            # If the provider is a method of the service, the class may override it.
            provider = getattr(cls, members.get(id(declared), ""), declared)
            rules += _rules_of(provider) or _rules_of(declared)
            nested = (dependency_of(name, each) for each in parameters_of(provider).values())
            providers += [each.provider for each in nested if each and each.provider not in providers]
        if values := [each.described()["values"] for each in rules if not each.is_public]:
            schema["methods"][name]["provider_rules"] = values
    return schema


def _rules_of(provider: Any) -> list[Any]:
    """Return the access rules that a function, partial, class or callable object checks when it is called."""
    if type(provider) is functools.partial:
        return _rules_of(provider.func)
    called = provider.__init__ if issubclass(type(provider), type) else type(provider).__call__
    checks: list[Any] = checks_of(provider) or checks_of(called)
    # The check of an access rule is a partial of one of the rule's bound methods. That of a guard is a plain function.
    return [check.func.__self__ for check in checks if hasattr(check, "func")]


def _served_by(cls: type) -> list[ServiceSpec]:
    """Return the services that an instance of a class implements."""
    if is_protocol(cls) or inspect.isabstract(cls):
        return []
    return specs_of(cls) if is_service(cls) else []


def _markers(spec: ServiceSpec) -> list[tuple[str, object]]:
    """Return the markers that identify a served class, each after its method's name."""
    markers = ((method, each) for method in spec.methods.values() for each in method.markers)
    return [(method.name, each) for method, each in markers if _identifies_class(each, method)]


def _identifies_class(marker: Marker, method: MethodSpec) -> bool:
    # A subclass that only describes a tool differently is still the served class.
    if isinstance(marker, ContractMarker):
        return "tool" not in marker._contract(method)
    return isinstance(marker, Guard) or marker.schema_name == "access"


def _name(cls: type) -> str:
    return f"{cls.__module__}.{cls.__qualname__}"


def _modules(text: str, directory: Path, skipped: list[str]) -> Iterator[ModuleType]:
    folder = directory / text
    is_folder = folder.is_dir() and not (folder / "__init__.py").is_file()
    is_root = is_folder and not locate(folder).name
    targets = _targets_in(folder.resolve()) if is_root else [source_module(text, directory)]
    for target in targets:
        with importing_from(target.root):
            yield from modules_of(target, tolerant=is_folder, skipped=skipped)


def _targets_in(folder: Path) -> list[SourceModule]:
    modules = [info.name for info in pkgutil.iter_modules([str(folder)])]
    names = sorted([*modules, *(inner.name for inner in namespaces_in(folder))])
    return [
        SourceModule(name, folder)
        for name in names
        if name not in _NOT_PRODUCT and not name.startswith("test_")
    ]


def as_json(document: Schema) -> str:
    """Serialize the contents of a schema file."""
    text = json.dumps(document, indent=2, ensure_ascii=False) + "\n"
    return text.encode(errors="backslashreplace").decode()  # escapes lone surrogates


def main() -> None:
    """Print the schemas of the target in `sys.argv`, or an error, as JSON. Imported modules print to stderr."""
    output = os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)  # also for C libraries and child processes
    try:
        contents, sources = document_in(sys.argv[1], Path.cwd())
        document = json.dumps({**contents, "sources": sources})
    except (CodegenError, InterfaceError) as error:
        document = json.dumps({"error": str(error)})
    with output:
        output.write(document.encode())
    atexit._run_exitfuncs()
    os._exit(0)  # a normal exit would wait for the threads that the modules started
