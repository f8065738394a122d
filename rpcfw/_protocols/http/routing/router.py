"""Finds the operation for the verb and path of a request."""

import re
from collections.abc import Iterable, Iterator
from urllib.parse import unquote

from rpcfw._core.interface.http_mapping import PARAMETER, path_pattern, path_shape, precedence
from rpcfw._protocols.http.errors import HttpError
from rpcfw._protocols.http.operation import HttpOperation
from rpcfw.errors import InterfaceError


def without_inherited_routes(operations: list[HttpOperation]) -> list[HttpOperation]:
    """Leave out the routes of a base service that a derived service of the same object also has."""

    def route_of(operation: HttpOperation) -> tuple[str, str]:
        return operation.verb, path_shape(operation.path.template)

    routes = {(each.method.path, route_of(each)) for each in operations}
    return [
        each
        for each in operations
        if not any((derived.path, route_of(each)) in routes for derived in each.method.inherited.extensions)
    ]


class OperationRouter:
    """Finds the operation for a request. A literal path segment takes precedence over a parameter.

    Raises:
        InterfaceError: Two operations have the same verb and path.
    """

    def __init__(self, operations: Iterable[HttpOperation]) -> None:
        self._literal: dict[str, dict[str, HttpOperation]] = {}
        templates: dict[str, dict[str, HttpOperation]] = {}
        for operation in without_inherited_routes([*operations]):
            # A shape is a path without the names of its parameters, so routes that match the same requests share one.
            shape = path_shape(operation.path.template)
            by_verb = (templates if "{" in shape else self._literal).setdefault(shape, {})
            other = by_verb.setdefault(operation.verb, operation)
            # One method may declare the same route twice, in which case the first applies.
            if other.method is not operation.method:
                raise InterfaceError(
                    f"{other.method.path} and {operation.method.path} both have the route "
                    f"{operation.verb} {operation.path.template}; change one of them"
                )

        def rank(shape: str) -> tuple[bool, object]:
            """Return the sort key. A .proto route with a custom verb (``/{name}:cancel``) precedes ``/{name}``."""
            has_custom_verb = re.search(r":[^/{}]+$", shape) and any(
                each.rule for each in templates[shape].values()
            )
            return not has_custom_verb, precedence(shape)

        shapes = sorted(templates, key=rank)
        self._templates = [(path_pattern(shape), templates[shape]) for shape in shapes]
        # `/files/{name:path}` can also match `/files/`, with an empty `name`. Append the patterns that allow empty
        # values last, so that every other matching route takes precedence.
        for shape in shapes:
            if by_verb := {verb: each for verb, each in templates[shape].items() if _allows_empty(each)}:
                self._templates.append((path_pattern(shape, allows_empty=True), by_verb))

    def find(self, verb: str, path: str) -> tuple[HttpOperation | None, tuple[str, ...]]:
        """Return the operation for a request and the values of its path parameters, or None if there is none.

        Raises:
            HttpError: The path is not valid UTF-8.
        """
        verb = "GET" if verb == "HEAD" else verb
        if path in self._literal and verb in self._literal[path]:
            return self._literal[path][verb], ()
        if "%" not in path:  # a faster form of the loop below, for a path that needs no decoding
            for pattern, by_verb in self._templates:
                if verb in by_verb and (found := pattern.fullmatch(path)):
                    return by_verb[verb], found.groups()
            return None, ()
        for by_verb, values in self._matches(path):
            if verb in by_verb:
                return by_verb[verb], values
        return None, ()

    def at(self, path: str) -> list[HttpOperation]:
        """Return the operations for all verbs at a path."""
        return [operation for by_verb, _ in self._matches(path) for operation in by_verb.values()]

    def _matches(self, path: str) -> Iterator[tuple[dict[str, HttpOperation], tuple[str, ...]]]:
        if "%" in path:  # decode everything except the characters that would change how the path is split
            try:
                segments = [unquote(segment, errors="strict") for segment in path.split("/")]
            except UnicodeDecodeError:
                raise HttpError(400, "the path is not valid percent-encoded UTF-8") from None
            path = "/".join(segment.replace("%", "%25").replace("/", "%2F") for segment in segments)
        if path in self._literal:
            yield self._literal[path], ()
        for pattern, by_verb in self._templates:
            if found := pattern.fullmatch(path):
                yield by_verb, tuple(map(unquote, found.groups()))


def _allows_empty(operation: HttpOperation) -> bool:
    """Return whether the ``{name:path}`` parameters of a route also match an empty path.

    A route that changes data must ask for that with a default, or ``DELETE /files/`` would name the whole directory.
    """
    written = zip(operation.path.parameters, PARAMETER.findall(operation.path.template), strict=True)
    paths = [parameter for parameter, (_, is_path) in written if is_path]
    # `operation.rule` is set if an `HttpRule` in a .proto file declared the route. A .proto route never matches an
    # empty value, even for GET.
    if not paths or operation.rule:
        return False
    return operation.verb == "GET" or all(each.default == "" for each in paths)
