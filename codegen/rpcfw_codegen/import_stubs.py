"""Placeholders for the generated package while its source modules are being imported.

Source modules may import their own stubs, which can be missing or stale. Inside `stub_imports`, the generated package
is replaced by modules that provide any attribute.
"""

import contextlib
import importlib.abc
import importlib.machinery
import sys
from collections.abc import Iterator
from types import ModuleType
from typing import Any


@contextlib.contextmanager
def stub_imports(package: str) -> Iterator[None]:
    """Temporarily replace `package` and its submodules with placeholder modules, unless it is already imported.

    Modules that used a placeholder are removed from `sys.modules` afterwards, so that the next import gets the real
    names.
    """
    if not package or package in sys.modules:
        yield
        return
    finder = _Finder(package)
    before = set(sys.modules)
    sys.meta_path.insert(0, finder)
    try:
        yield
    finally:
        sys.meta_path.remove(finder)
        new = set(sys.modules) - before
        users = _users_of_stubs(new)
        for name in new:
            # submodules are removed together with their package
            if any(f"{name}.".startswith(f"{user}.") for user in users):
                sys.modules.pop(name, None)
        parent, _, child = package.rpartition(".")
        if isinstance(getattr(sys.modules.get(parent), child, None), _StubModule):
            delattr(sys.modules[parent], child)


class _Anything(type):
    """Metaclass for placeholder classes, which accept any attribute access, subscript or constructor call."""

    def __getattr__(cls, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        return _anything(name)

    def __getitem__(cls, _: object) -> Any:
        return cls


def _anything(name: str) -> type:
    def accept(self: object, *_: object, **__: object) -> None:
        """Accept and ignore any constructor arguments."""

    return _Anything(name, (), {"__init__": accept, "__module__": __name__, "_rpcfw_import_stub": True})


class _StubModule(ModuleType):
    def __getattr__(self, name: str) -> Any:
        if name == "__all__":
            return ()
        if name.startswith("__"):
            raise AttributeError(name)
        return _anything(name)


class _Finder(importlib.abc.MetaPathFinder, importlib.abc.Loader):
    def __init__(self, package: str) -> None:
        self._package = package

    def find_spec(
        self, fullname: str, path: object = None, target: object = None
    ) -> importlib.machinery.ModuleSpec | None:
        if fullname == self._package or fullname.startswith(f"{self._package}."):
            return importlib.machinery.ModuleSpec(fullname, self, is_package=True)
        return None

    def create_module(self, spec: importlib.machinery.ModuleSpec) -> ModuleType:
        return _StubModule(spec.name)

    def exec_module(self, module: ModuleType) -> None:
        """Do nothing, because a placeholder module has no code to execute."""


def _users_of_stubs(modules: set[str]) -> list[str]:
    return [
        name
        for name in modules
        if isinstance(sys.modules[name], _StubModule)
        or any(
            isinstance(value, _StubModule)
            or (
                isinstance(value, type)
                and any("_rpcfw_import_stub" in vars(parent) for parent in value.__mro__)
            )
            for value in list(vars(sys.modules[name]).values())
        )
    ]
