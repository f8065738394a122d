"""Imports on first use that are safe in threads, and inside ``mock.patch.dict(sys.modules)``.

rpcfw imports most of its modules on first use. If that happens in a test that patches `sys.modules`, the end of the
patch removes them again. A later import would then create a second copy of each class, and break `isinstance`.

Modules in `_RELOADED_PREFIXES` are reloaded with their optional library.
"""

import importlib
import sys
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

_KEPT_PACKAGES = sys.stdlib_module_names | {"rpcfw", "msgpack", "msgspec", "orjson", "httptools", "ngh2"}
_KEPT_PREFIXES = ("google.protobuf", "google._upb")
# These modules use libraries that are not kept, such as pydantic. If the application imports such a library again, they
# must be imported again too, so that both use the same copy.
_RELOADED_PREFIXES = (
    "rpcfw._protocols.http.schemas.pydantic_schema",
    "rpcfw._protocols.http.failures.invalid_fields",
    "rpcfw.auth.jwks",
    "rpcfw.auth.jwt_tokens",
    "rpcfw.auth.keys",
    "rpcfw.config",
    "rpcfw.registry.redis",
    "rpcfw.registry.zeroconf",
    "rpcfw.registry.zookeeper",
    "rpcfw.telemetry.opentelemetry_metrics",
    "rpcfw.telemetry.page",
    "rpcfw.telemetry.prometheus",
    "rpcfw.telemetry.tracing",
    "rpcfw.transactions.sqlalchemy",
)


def import_module(path: str) -> ModuleType:
    """Import a module after its packages. Python locks the module first, which can deadlock with another thread."""
    if package := path.rpartition(".")[0]:
        import_module(package)
    return importlib.import_module(path)


def _is_kept(name: str) -> bool:
    """Return whether `ModuleKeeper` restores the module with this name."""
    if name.startswith(_RELOADED_PREFIXES):
        return False
    # "google" is the namespace package that contains protobuf. Its other libraries are not kept.
    return name.partition(".")[0] in _KEPT_PACKAGES or name == "google" or name.startswith(_KEPT_PREFIXES)


class ModuleKeeper:
    """An import hook that puts lazily loaded modules back if `sys.modules` was reset to an earlier state.

    The `rpcfw` package still refers to those modules, so running them again would duplicate their classes.
    """

    def __init__(self) -> None:
        self._paths: frozenset[str] = frozenset()  # the names that were passed to `keep`
        self._modules: dict[str, ModuleType] = {}

    def load(self, *paths: str) -> list[ModuleType]:
        """Import and return modules, and keep them."""
        modules = [*map(import_module, paths)]
        self.keep(*paths)
        return modules

    def keep(self, *paths: str) -> None:
        """Keep imported modules and the libraries that they use. Public modules call this as their last statement."""
        if not self._paths.issuperset(paths):
            for name, module in sys.modules.copy().items():
                if _is_kept(name) and type(module) is ModuleType and module.__spec__:
                    self._modules[name] = module
            self._paths = self._paths.union(paths)
            if self not in sys.meta_path:
                sys.meta_path.insert(0, self)

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        """Restore the kept modules if they were removed, unless `rpcfw` itself was removed too."""
        are_still_imported = self._paths <= sys.modules.keys()
        if are_still_imported or sys.modules.get("rpcfw") is not self._modules.get("rpcfw"):
            return None
        # Leave `name` itself to `exec_module`. If a module appears in `sys.modules` during `find_spec`, Python uses
        # that module's original spec instead of the one returned here, and runs the module's code again.
        for other in self._modules.keys() - {name}:
            sys.modules.setdefault(other, self._modules[other])
        loader: Any = self
        # `target` is only set by `importlib.reload`, which must really run the module.
        return ModuleSpec(name, loader) if name in self._modules and target is None else None

    def create_module(self, spec: ModuleSpec) -> None:
        """Let Python create an empty module."""

    def exec_module(self, module: ModuleType) -> None:
        """Replace the empty module with the kept one."""
        sys.modules[module.__name__] = self._modules[module.__name__]


_keeper = ModuleKeeper()
