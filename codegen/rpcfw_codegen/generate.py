"""Generates the content of all output files for `rpcfw gen`. The `files` module writes them to disk."""

import dataclasses
import json
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

from rpcfw_codegen.discover import (
    Interface,
    SourceModule,
    importing_from,
    interfaces_of,
    modules_of,
    require_source,
    source_module,
)
from rpcfw_codegen.emit import class_names, module_text, package_text
from rpcfw_codegen.errors import CodegenError
from rpcfw_codegen.import_stubs import stub_imports
from rpcfw_codegen.layout import SourceLayout
from rpcfw_codegen.names import Place
from rpcfw_codegen.predicates import predicates_of
from rpcfw_codegen.proto import require_protobuf

DEFAULT_WIDTH: Final = 110
_PROJECT_MARKS = ("pyproject.toml", "setup.py", "setup.cfg", ".git")


@dataclasses.dataclass(frozen=True, slots=True)
class GeneratedFile:
    """A generated file.

    Attributes:
        path: The destination path.
        text: The file's content.
        command: The command that regenerates the file, as shown in its docstring.
        leftovers: Outdated files of the same command, which `write` deletes.
    """

    path: Path
    text: str
    command: str
    leftovers: tuple[Path, ...] = ()


def generate(
    target: str, output: Path, *, width: int = DEFAULT_WIDTH, directory: Path | None = None
) -> list[GeneratedFile]:
    """Generate client stubs and server skeletons for all interfaces in a module or package.

    Each source module produces a file of the same name in `output`, whose ``__init__`` re-exports all classes. Pass the
    result to `write` to save it.

    Args:
        target: A module name or path, such as ``shop``, ``shop.contract`` or ``shop/contract.py``.
        output: A directory that contains only generated files.
        width: The maximum line length, as for `ruff format --line-length`.
        directory: The base directory for module names and relative paths. Defaults to the current directory.

    Raises:
        CodegenError: If the target cannot be imported or the output directory cannot be used.
        InterfaceError: If an interface is invalid.
    """
    directory = (directory or Path.cwd()).resolve()
    output = directory / output
    require_source(target, directory)
    read = source_module(target, directory)
    package = _package_of(read, output)
    project = project_of(output)
    command = _command(read, output, project or read.root, width)
    place = Place(package, (project, project / "src") if project else (read.root,))
    layout = SourceLayout(width)
    with importing_from(read.root), stub_imports(package):
        sources = _sources(read, package)
        stems = _stems(read.module, list(sources))
        predicates = predicates_of(sources)
        files = [
            GeneratedFile(
                output / f"{stems[module]}.py",
                module_text(interfaces, predicates[module], command, place, layout),
                command,
            )
            for module, interfaces in sources.items()
        ]
    exports = _exports(read.module, {stems[module]: interfaces for module, interfaces in sources.items()})
    # Several modules can have a type guard for the same error, and the package exports one of them.
    for name, stem in {each.name: stems[module] for module in sources for each in predicates[module]}.items():
        exports[stem].append(name)
    init = package_text(read.module, exports, command, layout)
    return [GeneratedFile(output / "__init__.py", init, command), *files]


def generate_openapi(
    target: str, output: Path, describe: Callable[..., dict[str, Any]]
) -> list[GeneratedFile]:
    """Generate ``openapi.json`` for all interfaces in a module or package. Pass the result to `write` to save it.

    Args:
        target: A module name or path, relative to the current directory.
        output: The directory for the file.
        describe: Takes the interface classes and returns their OpenAPI document.

    Raises:
        CodegenError: If the target cannot be imported.
        InterfaceError: If an interface or a route is invalid.
    """
    directory = Path.cwd().resolve()
    output = directory / output
    require_source(target, directory)
    read = source_module(target, directory)
    command = f"{_command(read, output, project_of(output) or read.root, DEFAULT_WIDTH)} --lang openapi"
    with importing_from(read.root):
        document = describe(
            *(each.spec.interface for found in _sources(read, leave_out="").values() for each in found)
        )
    text = json.dumps({"x-generated-by": command, **document}, indent=2, ensure_ascii=False)
    return [GeneratedFile(output / "openapi.json", f"{text}\n", command)]


def generate_proto(target: str, output: Path) -> list[GeneratedFile]:
    """Generate a .proto file for each protobuf package in a module or package, and the lock files of its modules.

    Args:
        target: A module name or path, relative to the current directory.
        output: The directory for the .proto files.

    Raises:
        CodegenError: If the target cannot be imported.
        InterfaceError: If an interface is invalid, or protobuf cannot represent it.
    """
    require_protobuf()
    from rpcfw_codegen.proto.export import proto_files
    from rpcfw_codegen.proto.leftovers import leftover_protos

    directory = Path.cwd().resolve()
    output = directory / output
    require_source(target, directory)
    read = source_module(target, directory)
    command = f"{_command(read, output, project_of(output) or read.root, DEFAULT_WIDTH)} --lang proto"
    with importing_from(read.root):
        services = [each.spec for found in _sources(read, leave_out="").values() for each in found]
        texts = proto_files(services, output, command)
    leftovers = tuple(leftover_protos(output, command, texts))
    return [GeneratedFile(path, text, command, leftovers) for path, text in texts.items()]


def generate_from_proto(
    sources: Sequence[Path], output: Path, includes: Sequence[Path] = ()
) -> tuple[list[GeneratedFile], list[str]]:
    """Generate interfaces and dataclasses for .proto files, and for the imported files whose types they use.

    Args:
        sources: The .proto files.
        output: The package directory for the generated modules.
        includes: The directories in which to look for imports.

    Returns:
        The files, and warnings about the options that do not take effect, such as validation rules.

    Raises:
        CodegenError: If a file cannot be read or compiled.
    """
    require_protobuf("grpc_tools")
    require_protobuf("google.api")
    from rpcfw_codegen.proto.leftovers import PACKAGE_TEXT, leftover_modules, source_folders
    from rpcfw_codegen.proto.modules import python_modules
    from rpcfw_codegen.proto.protoc import compile_files, import_roots

    options = [*map(str, sources), *(f"-I {each}" for each in includes)]
    command = f"rpcfw gen --from-proto {' '.join(options)} -o {output}"
    roots = import_roots(sources, includes)
    if any(path.is_absolute() for path in (*sources, *includes)):
        # The path to a folder outside the project may differ between machines, so modules do not record it.
        project = project_of(output) or Path.cwd().resolve()
        roots = [root for root in roots if root.is_relative_to(project)]
    folders = source_folders(roots, output)
    texts, warnings = python_modules(*compile_files(sources, includes), folders)
    leftovers = tuple(leftover_modules(output, folders, {output / path for path in texts}))
    packages = sorted({output / parent / "__init__.py" for path in texts for parent in path.parents})
    files = [GeneratedFile(output / path, text, command, leftovers) for path, text in texts.items()]
    files += [GeneratedFile(path, PACKAGE_TEXT, command) for path in packages if not path.exists()]
    return files, warnings


def _sources(target: SourceModule, leave_out: str) -> dict[str, list[Interface]]:
    """Return the interfaces of each module that has any. Raises CodegenError if there are none."""
    found = {module.__name__: interfaces_of(module) for module in modules_of(target, leave_out)}
    if not any(found.values()):
        raise CodegenError(
            f"{target.module} declares no interface; decorate a class with @rpcfw.service, or specify a "
            "different module"
        )
    return {module: interfaces for module, interfaces in found.items() if interfaces}


def _package_of(target: SourceModule, output: Path) -> str:
    """Return the dotted name of the output package, or an empty string if it is outside the import root."""
    output = output.resolve()
    inside = output.is_relative_to(target.root)
    parts = output.relative_to(target.root).parts if inside else (output.name,)
    package = ".".join(parts)
    if not parts or f"{target.module}.".startswith(f"{package}."):
        raise CodegenError(
            f"the output folder {output} contains the source modules; use a separate folder for generated "
            f"files, such as {output / 'stubs'}"
        )
    wrong = next((part for part in parts if not part.isidentifier()), None)
    if wrong is not None:
        raise CodegenError(
            f"{wrong!r} is not a valid package name, so {output} could not be imported; use letters, digits and _"
        )
    return package if inside else ""


def project_of(output: Path) -> Path | None:
    """Return the nearest parent of the output directory that looks like a project root."""
    return next(
        (p for p in output.resolve().parents if any((p / mark).exists() for mark in _PROJECT_MARKS)), None
    )


def _command(target: SourceModule, output: Path, base: Path, width: int) -> str:
    """Return the `rpcfw gen` command that regenerates the files when run in the directory `base`."""
    output = output.resolve()
    path = output.relative_to(base).as_posix() if output.is_relative_to(base) else output.name
    option = "" if width == DEFAULT_WIDTH else f" --width {width}"
    source = target.module
    is_installed = "site-packages" in target.root.parts
    if target.root != base and target.root.is_relative_to(base) and not is_installed:
        # From `base`, the module is not importable by name, so name its path, such as src/shop/contract.py.
        file = target.root.joinpath(*target.module.split("."))
        source = (file if file.is_dir() else file.with_suffix(".py")).relative_to(base).as_posix()
    return f"rpcfw gen {source} -o {path}{option}"


def _stems(target: str, modules: list[str]) -> dict[str, str]:
    """Map each source module to the name of its generated module.

    For example, ``shop.orders.contract`` in the package ``shop`` becomes ``orders_contract``.
    """
    stems: dict[str, str] = {}
    for module in modules:
        stem = (
            module.removeprefix(f"{target}.").replace(".", "_")
            if module != target
            else module.rpartition(".")[2]
        )
        if stem in stems.values():
            other = next(name for name, taken in stems.items() if taken == stem)
            raise CodegenError(
                f"{other} and {module} would both generate {stem}.py; generate one of them separately, "
                "into its own folder"
            )
        stems[module] = stem
    return stems


def _exports(target: str, interfaces: dict[str, list[Interface]]) -> dict[str, list[str]]:
    exports = {
        stem: [name for interface in found for name in class_names(interface)]
        for stem, found in interfaces.items()
    }
    owners: dict[str, str] = {}
    for stem, names in exports.items():
        for name in names:
            if owners.setdefault(name, stem) != stem:
                raise CodegenError(
                    f"{target} has an interface {name.removesuffix('Stub')} in both {owners[name]} and "
                    f"{stem}, so the generated class names would conflict; rename one interface, or generate "
                    "each module into its own folder"
                )
    return exports
