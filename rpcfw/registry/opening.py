"""Opens a registry by its URL. The module of a kind of registry is imported when its scheme is first used.

Another distribution adds a scheme by an entry point in the group ``rpcfw.registries``: its name is the scheme, its
object a callable that takes the URL and returns a registry. No entry point can replace a built-in scheme or that of an
endpoint.
"""

from __future__ import annotations

import importlib
from collections.abc import Callable, Mapping, Sequence
from types import MappingProxyType
from typing import TYPE_CHECKING

from rpcfw._core.endpoint import SCHEMES, plain_url, without_password
from rpcfw.registry.policy import Registry

if TYPE_CHECKING:
    from importlib.metadata import EntryPoint, EntryPoints

Opener = Callable[[str], Registry]
"""Takes the whole URL; raises ValueError that names what is wrong with it."""

GROUP = "rpcfw.registries"
"""The group of entry points."""
BUILT_IN: Mapping[str, str] = MappingProxyType(
    {
        "dns": "rpcfw.registry.dns:DnsRegistry",
        "etcd": "rpcfw.registry.etcd:EtcdRegistry",
        "file": "rpcfw.registry.file:FileRegistry",
        "redis": "rpcfw.registry.redis:RedisRegistry",
        "rediss": "rpcfw.registry.redis:RedisRegistry",
        "static": "rpcfw.registry.static:StaticRegistry",
        "zeroconf": "rpcfw.registry.zeroconf:ZeroconfRegistry",
    }
)
"""Scheme: module and class, whose ``from_url`` opens it."""


def open_registry(
    registry: str | Registry, *, openers: Mapping[str, Opener] = MappingProxyType({})
) -> Registry:
    """Open a registry by its URL. An object is returned as it is.

    Args:
        registry: such as ``zeroconf://``, ``etcd://10.0.0.5:2379``, ``file:///etc/shop/services.toml``.
        openers: further schemes, each with the function that opens its URLs; they take precedence over all others.

    Raises:
        ValueError: no registry has this scheme, or the URL is wrong; the message lists the known schemes.
        ImportError: an optional library is not installed; the message has the command. Or an entry point of another
            distribution cannot be loaded; the message names it.
    """
    if not isinstance(registry, str):
        return registry
    registry = plain_url(registry)
    scheme = _scheme(registry)
    opener = openers.get(scheme) or _built_in(scheme) or _installed(scheme)
    if opener is not None:
        return opener(registry)
    known = registry_schemes(openers=openers)
    schemes = ", ".join(f"{scheme}://" for scheme in known)
    message = f"{without_password(registry)!r} is not a registry: start it with one of {schemes}"
    if (near := near_scheme(registry, known)) and scheme not in SCHEMES:
        message += f"; did you mean {near}://?"
    if scheme in SCHEMES:
        message += f"; {scheme}:// is where one server is"
    elif scheme == "memory":
        message += (
            "; one in memory is made as an object, MemoryRegistry(store), and shares its store with others"
        )
    raise ValueError(message)


def is_registry_url(text: object, *, openers: Mapping[str, Opener] = MappingProxyType({})) -> bool:
    """Whether `open_registry` knows this URL's scheme. False for the URL of an endpoint, and for any other text."""
    if not isinstance(text, str) or "://" not in text:
        return False
    scheme = _scheme(text)
    if scheme in SCHEMES:
        return False
    return scheme in openers or scheme in BUILT_IN or any(entry.name == scheme for entry in _entry_points())


def registry_schemes(*, openers: Mapping[str, Opener] = MappingProxyType({})) -> list[str]:
    """All schemes that `open_registry` knows, sorted."""
    installed = {entry.name for entry in _entry_points()} - set(SCHEMES)
    return sorted({*openers, *BUILT_IN, *installed})


def near_scheme(url: str, schemes: Sequence[str]) -> str:
    """The known scheme that is closest to a URL's, for "did you mean"; empty when none is close."""
    import difflib

    return next(iter(difflib.get_close_matches(_scheme(url), schemes, n=1)), "")


def _scheme(url: str) -> str:
    return plain_url(url).partition("://")[0] if "://" in url else ""


def _built_in(scheme: str) -> Opener | None:
    where = BUILT_IN.get(scheme)
    if where is None:
        return None
    module, _, name = where.partition(":")
    opener: Opener = getattr(importlib.import_module(module), name).from_url
    return opener


def _installed(scheme: str) -> Opener | None:
    for entry in _entry_points():
        if entry.name == scheme and scheme not in SCHEMES:
            return _loaded(entry)
    return None


def _loaded(entry: EntryPoint) -> Opener:
    """Load an entry point. Its errors name it, so that nobody looks for the bug in rpcfw or in the URL."""
    brought_by = f" of {entry.dist.name}" if entry.dist is not None else ""
    named = f"{entry.name}:// is opened by {entry.value!r}, an entry point{brought_by} in {GROUP}"
    try:
        load: Opener = entry.load()
    except Exception as error:
        raise ImportError(f"{named}, which cannot be loaded: {_reason(error)}") from error

    def opener(url: str) -> Registry:
        try:
            return load(url)
        except ValueError:
            raise  # it is about the URL; see `Opener`
        except ImportError as error:
            raise ImportError(f"{named}, which lacks something: {_reason(error)}", name=error.name) from error
        except Exception as error:
            raise ValueError(f"{named}, which failed: {_reason(error)}") from error

    return opener


def _reason(error: Exception) -> str:
    said = str(error)
    return said if said and isinstance(error, ImportError) else f"{type(error).__name__}: {said}".rstrip(": ")


def _entry_points() -> EntryPoints:
    from importlib.metadata import entry_points  # takes 10 ms, so only when needed

    return entry_points(group=GROUP)
