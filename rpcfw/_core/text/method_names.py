"""The spellings of a method's name that rpcfw prints, and therefore accepts from users."""

import functools
import re
from collections.abc import Collection, Iterable

_OPERATION_SUFFIXES = ("", "_get", "_post", "_put", "_patch", "_delete")


def pascal_case(name: str) -> str:
    """Convert a name such as ``get_order`` or ``Page[Order]`` to ``GetOrder`` or ``PageOrder``."""
    return "".join(word[0].upper() + word[1:] for word in re.findall(r"[A-Za-z0-9]+", name))


def snake_case(name: str) -> str:
    """Convert a name such as ``GetHTTPStatus`` to ``get_http_status``."""
    words = re.sub(r"(?<=[a-z0-9])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])", "_", name)
    return "_".join(re.findall(r"[A-Za-z0-9]+", words)).lower()


def spellings(service: str, method: str) -> set[str]:
    """Return the full names of a method: with a dot, as a path, as in gRPC, and as an OpenAPI operationId.

    Two methods can share a gRPC name or an operationId. Use `find_method` to select exactly one.
    """
    operation = re.sub(r"\W", "_", f"{service}/{method}")
    names = (
        _joined(service, method)
        | _joined(service, pascal_case(method))
        | _joined(service, snake_case(method))
    )
    return names | {operation + suffix for suffix in _OPERATION_SUFFIXES}


def find_method(name: str, paths: Iterable[str]) -> str | None:
    """Return the path, such as ``shop.Orders/get``, that a name refers to, or None. A declared name has priority.

    Raises:
        ValueError: The name refers to several of the paths.
    """
    found = sorted({path for path in paths if name in spellings(*path.rsplit("/", 1))})
    found = [path for path in found if name in _joined(*path.rsplit("/", 1))] or found
    if len(found) > 1:
        raise ValueError(f"the method name {name!r} is ambiguous; use {' or '.join(found)}")
    return found[0] if found else None


def declared_name(service: str, name: str, methods: Collection[str]) -> str:
    """Return the method in `methods` that a short or full name refers to, or `name` if there is not exactly one."""
    if name in methods:
        return name
    typed = {name, f"{service}/{name}"}
    found = [one for one in methods if name in _joined(service, one)]
    # `spellings` converts the declared name. Also convert the user's name, so that `get_a_b` finds `GetAB`.
    found = found or [one for one in methods if typed & spellings(service, one) or one == pascal_case(name)]
    return found[0] if len(found) == 1 else name


@functools.lru_cache(maxsize=4096)
def selectors(service: str, method: str) -> tuple[str, ...]:
    """Return the names that select a method, by priority: its path, its other spellings, and its service."""
    path = f"{service}/{method}"
    excluded = {path}
    if service[:1].isupper() and method[:1].islower():
        # ``Shop.Search`` could be the gRPC name of ``Shop/search``, but it more likely means the service ``Search`` in
        # the package ``Shop``.
        excluded.add(f"{service}.{pascal_case(method)}")
    # Sorting makes the priority the same in every process. The reverse order puts lowercase first, so
    # ``shop.Orders.get`` takes priority over the gRPC spelling ``shop.Orders.Get``.
    return path, *sorted(spellings(service, method) - excluded, reverse=True), service


def _joined(service: str, method: str) -> set[str]:
    return {f"{service}.{method}", f"{service}/{method}", f"/{service}/{method}"}
