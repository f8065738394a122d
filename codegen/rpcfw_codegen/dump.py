"""Prints the schemas of a module, package or directory as JSON: `python -m rpcfw_codegen.dump TARGET`.

`rpcfw check` runs this in a subprocess, because one interpreter cannot import two versions of the same module.
"""

from __future__ import annotations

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
from typing import Any, Final

from rpcfw._core.hints import is_protocol
from rpcfw._core.interface import Schema, ServiceSpec
from rpcfw._core.interface.contract import contract_schema
from rpcfw._core.interface.declare import spec_of, specs_of
from rpcfw._core.interface.dependencies import dependencies_of, dependency_of, parameters_of
from rpcfw._core.interface.describer import Describer
from rpcfw._core.interface.guards import checks_of
from rpcfw._core.interface.implementation import implemented_class_spec
from rpcfw._core.interface.markers import SERVICE_ATTRIBUTE, guards_in
from rpcfw._core.interface.schema_file import document_of
from rpcfw._core.text.module_files import locate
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

_NOT_PRODUCT: Final = {"conftest", "noxfile", "setup", "test", "tests"}


def services_in(text: str, directory: Path) -> list[Schema]:
    """Return the schemas of the services in a module, package or directory, sorted by name.

    Args:
        text: A module name, a file path, a package directory, or a directory of modules and packages.
        directory: The base directory for module names and relative paths.
    """
    unread: list[str] = []
    modules = [*_modules(text, directory, unread)]
    classes = [cls for module in modules for _, cls in classes_in(module, module.__name__, set())]
    found: dict[str, ServiceSpec] = {}
    for spec in filter(None, map(own_spec, classes)):
        cls, other = spec.interface, found.setdefault(spec.name, spec).interface
        if other in cls.__mro__:
            found[spec.name] = spec
        elif cls not in other.__mro__:
            raise CodegenError(
                f"{text}: {_name(other)} and {_name(cls)} both declare the service {spec.name!r}; rename one of the "
                "services"
            )
    own = {*found}
    found = {spec.name: spec for cls in classes for spec in _served_by(cls)} | found  # imported interfaces
    if not found:
        raise CodegenError(
            f"{text} declares no interface; specify a module or directory that contains a class "
            "decorated with @rpcfw.service"
        )
    pending, by_reference = [*found.values()], set[str]()
    while pending:
        for spec in _referenced(pending.pop()):
            pending += [] if spec.name in found else [found.setdefault(spec.name, spec)]
            by_reference.add(spec.name)
    visible = {each for module in modules for each in vars(module).values() if issubclass(type(each), type)}
    foreign = [
        _name(cls) for cls in visible - {base for cls in classes for base in cls.__mro__} if _served_by(cls)
    ]
    schemas: list[Schema] = []
    for name, spec in sorted(found.items()):
        schema, skipped = _implemented(spec, classes, is_reference=name in by_reference)
        skipped += [each for each in foreign if not each.startswith("rpcfw.")]
        extra = {"skipped": sorted(skipped), "imported": bool(own) and name not in own}
        extra["unread"] = [] if schema["declared"] else unread  # the class that was found may be a fake
        schemas.append(
            {**schema, **protobuf_schema(spec), **{key: each for key, each in extra.items() if each}}
        )
    return schemas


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


def _implemented(spec: ServiceSpec, classes: list[type], *, is_reference: bool) -> tuple[Schema, list[str]]:
    """Return the schema of a service with the declarations of its implementation, and the classes that differ from it.

    If there is no such class, or several that disagree, "implementations" lists them and only the interface counts.
    """
    nominal = [
        cls
        for cls in classes
        if any(
            each.name == spec.name and spec.interface in each.interface.__mro__ for each in _served_by(cls)
        )
    ]
    similar = [cls for cls in classes if is_reference and _has_methods(cls, spec)]
    bases = {base for cls in nominal + similar for base in cls.__mro__[1:]}
    specs = {cls: implemented_class_spec(spec, cls) for cls in nominal if cls not in bases}
    for cls in nominal + similar:
        # A base class may be incomplete, and a similar one unrelated.
        with contextlib.suppress(InterfaceError):
            own = implemented_class_spec(spec, cls)
            if cls in nominal or _markers(own) != _markers(spec):  # equal names alone may be a coincidence
                specs[cls] = own
    plain, schemas = _schema(spec, spec.interface), {cls: _schema(each, cls) for cls, each in specs.items()}
    kept = [marker for cls in specs.keys() - bases for marker in _markers(specs[cls])]
    # A base class counts if a subclass replaces one of its markers, perhaps only for a demo.
    served = [
        cls
        for cls in nominal or similar
        if cls in specs and (cls not in bases or any(each not in kept for each in _markers(specs[cls])))
    ]
    declaring = [schemas[cls] for cls in served if schemas[cls] != plain]  # a fake usually declares nothing
    chosen = plain if spec.interface in served or not declaring else declaring[0]
    if not (served or similar) or any(each != chosen for each in declaring):
        return {**plain, "implementations": [*map(_name, served)]}, []
    declared = {name: each for name, each in plain["methods"].items() if each != chosen["methods"][name]}
    skipped = [_name(cls) for cls, each in schemas.items() if each != chosen and cls is not spec.interface]
    return {**chosen, "declared": declared}, skipped


def _has_methods(cls: type, spec: ServiceSpec) -> bool:
    """Return whether the instances of a class that is not a service can be passed as references to one."""
    found = {callable(getattr(cls, each.attribute, None)) for each in spec.methods.values()}
    return found == {True} and not hasattr(cls, SERVICE_ATTRIBUTE) and cls not in spec.interface.__mro__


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
    return [check.func.__self__ for check in checks if hasattr(check, "func")]  # a guard is not a rule


def _served_by(cls: type) -> list[ServiceSpec]:
    """Return the services that an instance of a class implements."""
    if is_protocol(cls) or inspect.isabstract(cls):
        return []
    return specs_of(cls) if hasattr(cls, SERVICE_ATTRIBUTE) else []


def _markers(spec: ServiceSpec) -> list[tuple[str, object]]:
    markers = ((name, each) for name, method in spec.methods.items() for each in method.markers)
    return [
        (name, each) for name, each in markers if each.schema_name == "access" or hasattr(each, "_contract")
    ]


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


def as_json(services: list[Schema]) -> str:
    """Serialize schemas in the format that `rpcfw check` reads."""
    text = json.dumps(document_of(services), indent=2, ensure_ascii=False) + "\n"
    return text.encode(errors="backslashreplace").decode()  # escapes lone surrogates


def main() -> None:
    """Print the schemas or an error as JSON. Output from imported modules is redirected to stderr."""
    output = os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)  # also for C libraries and child processes
    try:
        document = as_json(services_in(sys.argv[1], Path.cwd()))
    except (CodegenError, InterfaceError) as error:
        document = json.dumps({"error": str(error)})
    with output:
        output.write(document.encode())  # UTF-8 in any locale
    atexit._run_exitfuncs()
    os._exit(0)  # a normal exit would wait for the threads that the modules started


if __name__ == "__main__":
    main()
