"""Prints the schemas of a module, package or directory as JSON: `python -m rpcfw_codegen.dump TARGET`.

`rpcfw check` runs this in a subprocess, because one interpreter cannot import two versions of the same module.
"""

from __future__ import annotations

import contextlib
import json
import pkgutil
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from rpcfw._core.interface import Schema, service_schema
from rpcfw._core.interface.schema_file import document_of
from rpcfw._core.text.module_files import locate
from rpcfw.errors import InterfaceError
from rpcfw_codegen.discover import (
    Interface,
    SourceModule,
    importing_from,
    interfaces_of,
    modules_of,
    namespaces_in,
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
    found: dict[str, Interface] = {}
    for interface in _interfaces(text, directory):
        other = found.setdefault(interface.spec.name, interface)
        if other is not interface:
            raise CodegenError(
                f"{text}: {other.module}.{other.qualname} and {interface.module}.{interface.qualname} both declare the "
                f"service {interface.spec.name!r}; rename one of the services"
            )
    if not found:
        raise CodegenError(
            f"{text} declares no interface; specify a module or directory that contains a class "
            "decorated with @rpcfw.service"
        )
    return [
        {**service_schema(found[name].spec), **protobuf_schema(found[name].spec)} for name in sorted(found)
    ]


def _interfaces(text: str, directory: Path) -> Iterator[Interface]:
    folder = directory / text
    is_folder = folder.is_dir() and not (folder / "__init__.py").is_file()
    is_root = is_folder and not locate(folder).name
    targets = _targets_in(folder.resolve()) if is_root else [source_module(text, directory)]
    for target in targets:
        with importing_from(target.root):
            for module in modules_of(target, tolerant=is_folder):
                yield from interfaces_of(module)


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
    return json.dumps(document_of(services), indent=2, ensure_ascii=False) + "\n"


def main() -> None:
    """Print the schemas or an error as JSON. Output from imported modules is redirected to stderr."""
    try:
        with contextlib.redirect_stdout(sys.stderr):
            document = as_json(services_in(sys.argv[1], Path.cwd()))
    except (CodegenError, InterfaceError) as error:
        document = json.dumps({"error": str(error)})
    sys.stdout.buffer.write(document.encode())  # UTF-8 in any locale


if __name__ == "__main__":
    main()
