"""Imports a module or package and finds the interfaces that it declares.

An interface belongs to the module that defines it, not to modules that import it. Import errors are ignored only
for modules that have no decorated classes other than dataclasses.
"""

import ast
import contextlib
import dataclasses
import importlib
import importlib.util
import inspect
import pkgutil
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

from rpcfw._core.hints import is_protocol
from rpcfw._core.interface.declare import spec_of
from rpcfw._core.interface.spec import MethodSpec, ServiceSpec
from rpcfw._core.text.module_files import is_path, locate, root_of
from rpcfw.errors import InterfaceError
from rpcfw_codegen.errors import CodegenError
from rpcfw_codegen.proto.lock_files import is_lock


@dataclasses.dataclass(frozen=True, slots=True)
class SourceModule:
    """The dotted name of a module or package, and the directory from which to import it."""

    module: str
    root: Path


@dataclasses.dataclass(frozen=True, slots=True)
class Interface:
    """A service interface found in a module, with its module name and qualified class name."""

    spec: ServiceSpec
    module: str
    qualname: str

    @property
    def name(self) -> str:
        return self.qualname.rpartition(".")[2]

    @property
    def is_contract(self) -> bool:
        """Whether the interface is a Protocol or an abstract class rather than a concrete implementation."""
        return is_protocol(self.spec.interface) or inspect.isabstract(self.spec.interface)

    def function(self, method: MethodSpec) -> Any:
        """Return the undecorated Python function that defines an RPC method."""
        declared = inspect.getattr_static(self.spec.interface, method.attribute)
        return inspect.unwrap(getattr(declared, "__func__", declared))


def require_source(text: str, directory: Path) -> None:
    """Raise CodegenError if the target of `rpcfw gen` is a schema file or the address of a server."""
    is_address = re.search(r"://|:\d+$", text) is not None
    # ``shop.json`` may also be the name of a module.
    is_file = is_path(text) or (directory / text).is_file()
    if is_address or (is_file and text.lower().endswith((".json", ".yaml", ".yml"))):
        raise CodegenError(
            "cannot generate code from a schema file or a running server. There are two ways to get a typed "
            "client without the server's source:\n"
            "  1. Share the interface module, which needs no implementation, and call `client.stub(Interface)`.\n"
            "  2. Export a .proto file in the server's project with `rpcfw gen MODULE --lang proto -o protos`,\n"
            "     run `rpcfw gen --from-proto FILE.proto -o api` in yours, and connect over gRPC."
        )


def source_module(text: str, directory: Path) -> SourceModule:
    """Resolve a module name or path, such as ``shop.contract``, ``shop/contract.py`` or ``shop/``.

    Raises CodegenError if `text` is neither a dotted name nor the path of a module or package.
    """
    path = directory / text
    if is_path(text):
        if not path.exists():
            raise CodegenError(
                f"no file or folder {text!r} in {directory}; specify a module (shop.contract) or its path"
            )
        name, root = locate(path)
        if not name:
            raise CodegenError(
                f"the folder {text!r} is not a package because it has no __init__.py; specify one of its modules"
            )
        return SourceModule(name, root)
    if not all(part.isidentifier() for part in text.split(".")):
        raise CodegenError(f"{text!r} is neither a module name (shop.contract) nor a path (shop/contract.py)")
    return SourceModule(text, _root_of(text, directory.resolve()))


def _root_of(name: str, directory: Path) -> Path:
    """Return the directory from which a module is imported, searching the project and the installed packages."""
    root = root_of(name, directory)
    with importing_from(root):
        spec = importlib.util.find_spec(name.partition(".")[0])
    if spec is None:
        return root
    # A namespace package may consist of several folders.
    places = [Path(place).resolve().parent for place in spec.submodule_search_locations or ()]
    if spec.has_location and spec.origin and not places:
        return Path(spec.origin).resolve().parent
    fallback = places[0] if places else root
    return next((place for place in places if _is_module(place.joinpath(*name.split(".")))), fallback)


def _is_module(path: Path) -> bool:
    return path.is_dir() or path.with_suffix(".py").is_file()


@contextlib.contextmanager
def importing_from(root: Path) -> Iterator[None]:
    """Temporarily add a directory to the front of `sys.path`, if it is not already listed."""
    importlib.invalidate_caches()
    if str(root) in sys.path:
        yield
        return
    sys.path.insert(0, str(root))
    try:
        yield
    finally:
        with contextlib.suppress(ValueError):
            sys.path.remove(str(root))


def modules_of(
    target: SourceModule, leave_out: str = "", *, tolerant: bool = False, skipped: list[str] | None = None
) -> list[ModuleType]:
    """Import a module, or all modules of a package, and return them sorted by name.

    Args:
        target: The module or package to import.
        leave_out: A subpackage to skip.
        tolerant: Skip the target itself if it fails to import and declares no interface.
        skipped: Receives the names of `__main__` modules, and of those that are skipped because they fail to import.

    Raises:
        CodegenError: If a module cannot be found or imported.
        InterfaceError: If an interface is invalid.
    """
    skipped = [] if skipped is None else skipped
    top = target.module.split(".")[0]
    if top not in sys.modules and importlib.util.find_spec(top) is None:
        raise CodegenError(
            f"no module named {top!r} in {target.root} or the installed packages; run the command in the "
            "directory that contains it, or specify its path"
        )
    try:
        module = _imported(target.module)
    except CodegenError:
        if tolerant and not _may_declare(target.module):
            skipped.append(target.module)
            return []
        raise
    _check_place(module, target)
    below = _modules_below(module, leave_out, skipped) if hasattr(module, "__path__") else ()
    return [module, *below]


def _check_place(module: ModuleType, target: SourceModule) -> None:
    """Raise CodegenError if the requested module is shadowed by another module with the same name."""
    path = target.root.joinpath(*target.module.split("."))
    expected = next((p for p in (path / "__init__.py", path.with_suffix(".py")) if p.is_file()), None)
    actual = Path(module.__file__).resolve() if module.__file__ else None
    if expected is not None and actual != expected.resolve():
        raise CodegenError(
            f"{expected} is shadowed by {actual or 'a built-in module'}, which is also named {target.module}; "
            "rename your module"
        )


def _modules_below(package: ModuleType, leave_out: str, skipped: list[str]) -> Iterator[ModuleType]:
    prefix = f"{package.__name__}."
    names = {info.name for info in pkgutil.iter_modules(package.__path__, prefix)}
    if package.__file__ is None:  # a namespace package may contain nested namespace packages
        names |= {
            f"{prefix}{folder.name}" for place in package.__path__ for folder in namespaces_in(Path(place))
        }
    for name in sorted(names):
        if name.endswith(".__main__"):  # importing it could run the program
            skipped.append(name)
            continue
        if name == leave_out or is_lock(name):
            continue
        try:
            module = _imported(name)
        except CodegenError:
            if _may_declare(name):
                raise
            skipped.append(name)
            continue
        yield module
        if hasattr(module, "__path__"):
            yield from _modules_below(module, leave_out, skipped)


def namespaces_in(folder: Path) -> list[Path]:
    """Return the namespace packages in a directory: subdirectories with modules but no ``__init__.py``."""
    return [
        inner
        for inner in sorted(folder.iterdir())
        if inner.name.isidentifier()
        and inner.is_dir()
        and not (inner / "__init__.py").exists()
        and any(inner.rglob("*.py"))
        and locate(inner).name
    ]


def _imported(name: str) -> ModuleType:
    try:
        return importlib.import_module(name)
    except InterfaceError:
        raise  # the message already includes the class, the method and the fix
    except (Exception, SystemExit) as error:
        if isinstance(error, ModuleNotFoundError) and error.name and f"{name}.".startswith(f"{error.name}."):
            raise CodegenError(f"no module named {error.name!r}; check the name {name!r}") from None
        raise CodegenError(
            f"failed to import {name} ({type(error).__name__}: {error}); fix the error, or specify only the "
            "modules that declare interfaces"
        ) from error


def _may_declare(name: str) -> bool:
    """Return whether a module might declare an interface, based on the class decorators in its source code."""
    spec = importlib.util.find_spec(name)
    if spec is None or spec.origin is None or not spec.origin.endswith(".py"):
        return False
    try:
        tree = ast.parse(Path(spec.origin).read_bytes())
    except SyntaxError:
        return True
    decorators = (d for node in ast.walk(tree) if isinstance(node, ast.ClassDef) for d in node.decorator_list)
    return any("dataclass" not in ast.unparse(decorator) for decorator in decorators)


def interfaces_of(module: ModuleType) -> list[Interface]:
    """Return the services declared in a module, in declaration order."""
    found = []
    for name, cls in classes_in(module, module.__name__, set()):
        if (spec := own_spec(cls)) is None:
            continue
        if "<locals>" in cls.__qualname__:
            owner = cls.__qualname__.split(".<locals>")[0]
            raise CodegenError(
                f"the interface {module.__name__}.{name} is declared inside the function {owner}(), so generated code "
                "cannot import it; move it to module level"
            )
        found.append(Interface(spec, module.__name__, name))
    return found


def classes_in(owner: object, module: str, seen: set[type]) -> Iterator[tuple[str, type]]:
    """Yield the classes that a module defines in itself or in one of its classes, with their dotted names."""
    for name, value in list(vars(owner).items()):
        if isinstance(value, type) and value.__module__ == module and value not in seen:
            seen.add(value)
            yield name, value
            yield from ((f"{name}.{inner}", cls) for inner, cls in classes_in(value, module, seen))


def own_spec(cls: type) -> ServiceSpec | None:
    """Return the `ServiceSpec` declared on a class itself, or None if there is none or it is inherited."""
    try:
        spec = spec_of(cls)
    except TypeError:
        return None
    return spec if spec.interface is cls else None
