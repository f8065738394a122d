"""Compares the REST routes of two versions. The services of a server share its paths, so all of them are considered."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from rpcfw._core.interface import Change, Schema, compare
from rpcfw._core.interface.http_mapping import path_pattern, path_shape, precedence
from rpcfw._core.interface.versions.compatibility import comparable
from rpcfw._core.interface.versions.drift import Level
from rpcfw_codegen.methods import method_changes

_Found = Iterator[tuple[str, Level, str]]
_ANY: Final = "{}"
"""Stands for an arbitrary segment in an example of a path."""


class _Route(NamedTuple):
    owner: str
    """The service and the method, joined by a dot."""
    shape: str
    """The verb and the path, without the names of its parameters."""
    service: Schema
    method: Schema
    entry: Schema

    def __str__(self) -> str:
        return f"{self.entry['verb']} {self.entry['path']}"

    def covers(self, other: _Route) -> bool:
        """Return whether this route matches every request that another route matches."""
        return other.shape in (self.shape, self.shape.replace("{*}", _ANY))


def route_changes(name: str, before: Mapping[str, Schema], after: Mapping[str, Schema]) -> Iterator[Change]:
    """Yield the changes to the routes of one service, given all schemas of both versions by name."""
    pairs = [comparable(before[each], after[each]) for each in before if each in after]
    pairs = [pair for pair in pairs if all(each.get("full_contract") for each in pair)]
    old = _routes([was for was, _ in pairs])
    new = _routes([*(now for _, now in pairs), *(after[each] for each in after if each not in before)])
    known = {route[:2] for route in old}
    added = [route for route in new if route[:2] not in known]
    for was in (each for each in old if each.service["service"] == name):
        kept = [each for each in new if each.owner == was.owner]
        for kind, level, text in (*_successor(was, [*kept, *added]), *_shadows(was, added)):
            yield Change(was.owner, kind, level == "breaking", f"{was.owner}: {text}", level == "warning")
    for now in added:
        if now.service["service"] == name and now.method["name"] in before.get(name, {}).get("methods", ()):
            yield Change(now.owner, "route added", False, f"{now.owner}: the route {now} was added")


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
    before, after = ({each["name"] for each in route.method["parameters"]} for route in (was, now))
    had, has = (" ".join(route.entry["sources"].values()) for route in (was, now))
    whole = [
        each["type"]
        for each in was.method["parameters"]
        if was.entry["sources"].get(each["name"]) == "the whole body"
    ]
    is_object = all(
        one["kind"] in ("ref", "map", "null") for each in whole for one in each.get("members", [each])
    )
    if "body" in had and "body" not in has and ("query" in has or not is_object) and before - after:
        yield "body removed", "breaking", f"{was} now rejects requests with a body; keep the parameter"
    for name, source in was.entry["sources"].items():
        if (_query_format(was, name), _query_format(now, name)) == ("text", "json"):
            yield (
                "query format changed",
                "breaking",
                f"{was} now expects JSON in {name!r}; add a new parameter",
            )
        # The removal of a parameter, or of a request message's field, is reported with the wire format.
        is_removed = name in before - after or source == "the query string"
        if (place := now.entry["sources"].get(name, source if is_removed else "elsewhere")) != source:
            text = f"{was} read {name!r} from {source}, and now from {place}"
            yield "parameter moved", "breaking", f"{text}; restore its location, or use a new route"


def _query_format(route: _Route, name: str) -> str:
    """Return "text" or "json" for a query parameter, or an empty string for a number or any other parameter."""
    declared = next((each["type"] for each in route.method["parameters"] if each["name"] == name), None)
    if declared is None or not route.entry["sources"].get(name, "").startswith("the query string"):
        return ""
    kinds = [each["kind"] for each in declared.get("members", [declared]) if each["kind"] != "null"]
    if {*kinds} & {"array", "set", "tuple"}:
        return "text" if kinds in (["array"], ["set"]) or name in route.method.get("fastapi", ()) else "json"
    return "json" if {*kinds} & {"ref", "map"} else "" if {*kinds} <= {"int", "float"} else "text"


def _as_seen_over_http(route: _Route) -> _Route:
    """Return a route as the only method of an unnamed service, without the names that callers do not send."""
    sources = route.entry["sources"]
    names = {
        name: each
        for name, each in sources.items()
        if each not in ("the query string", "a key of the body", "a form field")
    }
    parameters = [
        {**each, "name": names.get(each["name"], each["name"])} for each in route.method["parameters"]
    ]
    method = {**route.method, "parameters": parameters}
    service = {**route.service, "service": "", "methods": {"": method}, "declared": {}}
    entry = {**route.entry, "sources": {names.get(name, name): each for name, each in sources.items()}}
    return route._replace(service=service, method=method, entry=entry)


def _shadows(was: _Route, added: list[_Route]) -> _Found:
    """Report the new routes of other methods that take some of the valid requests of a route."""
    types = {was.entry["sources"].get(each["name"]): each["type"] for each in was.method["parameters"]}
    for now in added:
        if now.owner == was.owner or precedence(now.shape) >= precedence(was.shape):
            continue
        ours, theirs = (each.shape.replace("{*}", _ANY).split("/") for each in (was, now))
        shared = [a if b == _ANY else b for a, b in zip(ours, theirs, strict=False)]
        example = "/".join([*shared, *max(ours, theirs, key=len)[len(shared) :]])
        found = path_pattern(now.shape).fullmatch(example) and path_pattern(was.shape).fullmatch(example)
        if found and all(
            _may_accept(types.get(f"path parameter {n}", {}), text)
            for n, text in enumerate(found.groups(), 1)
        ):
            is_certain = now.service["service"] == was.service["service"] and not "".join(
                found.groups()
            ).strip("{}/")
            text = f"{now} of {now.owner} now takes some requests for {was}; use another path if callers send them"
            yield "route shadowed", "breaking" if is_certain else "warning", text


def _may_accept(declared: Schema, text: str) -> bool:
    """Return whether the text of a path parameter may be valid for a type."""
    if declared.get("kind") == "enum":
        return text in (_ANY, *map(str, declared["values"]))
    return declared.get("kind") not in ("int", "uuid", "date") or bool(re.fullmatch(r"\{\}|[\d-]+", text))
