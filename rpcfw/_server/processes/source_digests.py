"""Detects that a pool process would import other code for a service than its server did.

A pool process imports modules from disk when it starts, which can be after a deployment has replaced the files.
"""

import functools
import hashlib
import sys
from pathlib import Path
from typing import Any, NamedTuple


class ModuleDigest(NamedTuple):
    """A module's file, and the digest of its content when the server was created."""

    module: str
    path: str
    digest: bytes


_imported: dict[ModuleDigest, bytes] = {}
"""The digest of the version of each module that this pool process uses."""


def sources_of(service: object) -> tuple[ModuleDigest, ...]:
    """Return the modules that define a service's class and its base classes."""
    cls: Any = type(service)
    return _sources(cls)


@functools.cache
def _sources(cls: type) -> tuple[ModuleDigest, ...]:
    paths = {
        base.__module__: getattr(sys.modules.get(base.__module__), "__file__", None) for base in cls.__mro__
    }
    return tuple(ModuleDigest(module, path, _digest(path)) for module, path in paths.items() if path)


def changed_module(sources: tuple[ModuleDigest, ...]) -> str:
    """Return the name of the first module that differs in this process, or an empty string."""
    for source in sources:
        found = _imported.get(source) or _digest(source.path)
        # Later changes to a file do not affect an imported module, so remember its digest. A module whose digest
        # matches counts as imported, because the process is about to import it.
        if found == source.digest or source.module in sys.modules:
            _imported[source] = found
        if found != source.digest:
            return source.module
    return ""


def _digest(path: str) -> bytes:
    try:
        return hashlib.sha256(Path(path).read_bytes()).digest()
    except OSError:  # such as a module in a zip file
        return b""
