"""Compares the REST routes of two versions. The services of a server share its paths, so all of them are considered.

A route's "sources" map each parameter to the part of the request that holds it. They are phrases such as "the whole
body" or "path parameter 1", which also appear in messages. `was` is an old route, and `now` is a new one.
"""

import re
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from rpcfw._core.interface import Change, Schema, compare
from rpcfw._core.interface.http_mapping import path_pattern, path_shape, precedence
from rpcfw._core.interface.versions.compatibility import comparable
from rpcfw._core.interface.versions.drift import Level
from rpcfw_codegen.methods import method_changes

_Found = Iterator[tuple[str, Level, str]]
"""The kind, severity and description of each change."""
_ANY: Final = "{}"
"""Stands for an arbitrary segment in an example of a path."""


class _Route(NamedTuple):
    owner: str
    """The service and the method, joined by a dot."""
    shape: str
    """The verb and the path, without the names of its parameters. ``{}`` is one segment, and ``{*}`` is several."""
    service: Schema
    method: Schema
    entry: Schema
    """The route's own schema, from the method's "routes"."""

    def __str__(self) -> str:
        return f"{self.entry['verb']} {self.entry['path']}"

    @property
    def sources(self) -> Mapping[str, str]:
        """The part of the request that holds each parameter."""
        sources: Mapping[str, str] = self.entry["sources"]
        return sources

    @property
    def types(self) -> dict[str, Schema]:
        """The type of each of the method's parameters."""
        return {each["name"]: each["type"] for each in self.method["parameters"]}

    def covers(self, other: _Route) -> bool:
        """Return whether this route matches every request that another route matches."""
        return other.shape in (self.shape, self.shape.replace("{*}", _ANY))


def route_changes(name: str, before: Mapping[str, Schema], after: Mapping[str, Schema]) -> Iterator[Change]:
    """Yield the changes to the routes of one service, given all schemas of both versions by name."""
    old, new = _comparable_routes(before, after)
    known = {(route.owner, route.shape) for route in old}
    added = [route for route in new if (route.owner, route.shape) not in known]
    for was in (each for each in old if each.service["service"] == name):
        kept = [each for each in new if each.owner == was.owner]
        for kind, level, text in (*_successor(was, [*kept, *added]), *_shadows(was, added)):
            yield Change(was.owner, kind, level == "breaking", f"{was.owner}: {text}", level == "warning")
    for now in added:
        if now.service["service"] == name and now.method["name"] in before.get(name, {}).get("methods", ()):
            yield Change(now.owner, "route added", False, f"{now.owner}: the route {now} was added")


def _comparable_routes(
    before: Mapping[str, Schema], after: Mapping[str, Schema]
) -> tuple[list[_Route], list[_Route]]:
    """Return the old and the new routes of the services whose versions both record them, and of added services."""
    pairs = [comparable(before[each], after[each]) for each in before if each in after]
    pairs = [pair for pair in pairs if all(each.get("full_contract") for each in pair)]
    added = [after[each] for each in after if each not in before]
    return _routes([was for was, _ in pairs]), _routes([now for _, now in pairs] + added)


def _routes(services: list[Schema]) -> list[_Route]:
    return [
        _Route(
            f"{service['service']}.{name}",
            f"{each['verb']} {path_shape(each['path'])}",
            service,
            method,
            each,
        )
        for service in services
        for name, method in service["methods"].items()
        for each in method.get("routes", ())
    ]


def _successor(was: _Route, candidates: list[_Route]) -> _Found:
    """Compare a route with the one that now receives its requests."""
    now = next((each for each in candidates if each.covers(was)), None)
    if now is None:
        yield "route removed", "breaking", f"{was} no longer calls it; keep the route beside any new one"
        return
    if (status := now.entry["status"]) != was.entry["status"]:
        yield (
            "status changed",
            "breaking",
            f"the status of {was} was {was.entry['status']} and is now {status}; keep the status",
        )
    if (media_type := now.entry.get("media_type", "JSON")) != was.entry.get("media_type", "JSON"):
        yield "media type changed", "breaking", f"{was} now responds with {media_type}; use a new route"
    if "cursor" in now.method and "cursor" not in was.method:
        text = f"{was} now sends events instead of JSON lines by default, and errors as the event 'failure'"
        yield "stream format changed", "breaking", f"{text}; add a new method with its own route"
    if now.owner != was.owner:
        was, now = _as_seen_over_http(was), _as_seen_over_http(now)
        changes = (*compare(was.service, now.service), *method_changes(was.service, now.service))
        problems = [each.kind for each in changes if each.breaking]
        advice = (
            f", which is incompatible ({', '.join(problems)})"
            if problems
            else "; check that it does the same"
        )
        yield "route moved", "breaking" if problems else "warning", f"{was} now calls {now.owner}{advice}"
    yield from _request_changes(was, now)


def _rejects_old_body(was: _Route, now: _Route) -> bool:
    """Return whether a route no longer reads a body, and cannot simply ignore the one that old callers send."""
    had, has = (" ".join(route.sources.values()) for route in (was, now))
    whole = [declared for name, declared in was.types.items() if was.sources.get(name) == "the whole body"]
    is_object = all(
        one["kind"] in ("ref", "map", "null") for each in whole for one in each.get("members", [each])
    )
    is_ignored = is_object and "query" not in has
    return "body" in had and "body" not in has and not is_ignored


def _request_changes(was: _Route, now: _Route) -> _Found:
    """Compare where two routes read their parameters, and in which format."""
    removed = was.types.keys() - now.types.keys()
    if _rejects_old_body(was, now) and removed:
        yield "body removed", "breaking", f"{was} now rejects requests with a body; keep the parameter"
    for name, source in was.sources.items():
        if (_query_format(was, name), _query_format(now, name)) == ("text", "json"):
            yield (
                "query format changed",
                "breaking",
                f"{was} now expects JSON in {name!r}; add a new parameter",
            )
        # The removal of a parameter, or of a request message's field, is reported with the wire format.
        is_removed = name in removed or source == "the query string"
        place = now.sources.get(name, source if is_removed else "elsewhere")
        if place != source:
            text = f"{was} read {name!r} from {source}, and now from {place}"
            yield "parameter moved", "breaking", f"{text}; restore its location, or use a new route"


def _query_format(route: _Route, name: str) -> str:
    """Return "text" or "json" for a query parameter, or an empty string for a number or any other parameter."""
    declared = route.types.get(name)
    if declared is None or not route.sources.get(name, "").startswith("the query string"):
        return ""
    kinds = [each["kind"] for each in declared.get("members", [declared]) if each["kind"] != "null"]
    if {*kinds} & {"array", "set", "tuple"}:
        # A plain list or set, or a collection with a FastAPI marker, is sent by repeating the parameter.
        return "text" if kinds in (["array"], ["set"]) or name in route.method.get("fastapi", ()) else "json"
    if {*kinds} & {"ref", "map"}:
        return "json"
    return "" if {*kinds} <= {"int", "float"} else "text"


def _as_seen_over_http(route: _Route) -> _Route:
    """Return a route as the only method of an unnamed service, without the names that callers do not send."""
    sources = route.sources
    names = {
        name: each
        for name, each in sources.items()
        if each not in ("the query string", "a key of the body", "a form field")
    }
    parameters = [
        {**each, "name": names.get(each["name"], each["name"])} for each in route.method["parameters"]
    ]
    method = {**route.method, "parameters": parameters}
    method.pop("tool", None)
    service = {**route.service, "service": "", "methods": {"": method}, "declared": {}}
    entry = {**route.entry, "sources": {names.get(name, name): each for name, each in sources.items()}}
    return route._replace(service=service, method=method, entry=entry)


def _shadows(was: _Route, added: list[_Route]) -> _Found:
    """Report the new routes of other methods that take some of the valid requests of a route."""
    types = {was.sources.get(each["name"]): each["type"] for each in was.method["parameters"]}
    for now in added:
        if now.owner == was.owner or precedence(now.shape) >= precedence(was.shape):
            continue
        # Build a path that may match both routes, by taking each literal segment from the route that has one.
        ours, theirs = (each.shape.replace("{*}", _ANY).split("/") for each in (was, now))
        shared = [a if b == _ANY else b for a, b in zip(ours, theirs, strict=False)]
        example = "/".join([*shared, *max(ours, theirs, key=len)[len(shared) :]])
        found = path_pattern(now.shape).fullmatch(example) and path_pattern(was.shape).fullmatch(example)
        if found and all(
            _may_accept(types.get(f"path parameter {n}", {}), text)
            for n, text in enumerate(found.groups(), 1)
        ):
            # The conflict is certain if the routes belong to one service, and any parameter values cause it.
            takes_any_value = not "".join(found.groups()).strip("{}/")
            is_certain = now.service["service"] == was.service["service"] and takes_any_value
            text = f"{now} of {now.owner} now takes some requests for {was}; use another path if callers send them"
            yield "route shadowed", "breaking" if is_certain else "warning", text


def _may_accept(declared: Schema, text: str) -> bool:
    """Return whether the text of a path parameter may be valid for a type."""
    if declared.get("kind") == "enum":
        return text in (_ANY, *map(str, declared["values"]))
    return declared.get("kind") not in ("int", "uuid", "date") or bool(re.fullmatch(r"\{\}|[\d-]+", text))
