"""Maps methods to HTTP operations: a verb, a path, and the part of the request that holds each parameter.

The router and the OpenAPI document are both built from these operations.
"""

from __future__ import annotations

import dataclasses
import functools
import re
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final, Literal

from rpcfw._core.hints.shape import Field, Shape
from rpcfw._core.interface import Marker, MethodSpec, Parameter, Schema
from rpcfw._core.interface.http_mapping import PARAMETER
from rpcfw._core.method_codec import codec_of
from rpcfw._core.tree import (
    Anything,
    Custom,
    Entries,
    Foreign,
    Items,
    Node,
    Positions,
    PydanticClass,
    Record,
    Scalar,
    Union,
    node_of,
)
from rpcfw._core.tree.classes import reads_input
from rpcfw._core.tree.traits import is_encoded, takes_input
from rpcfw._protocols.http.context import File, Query
from rpcfw._protocols.http.encodings import parse_content_type
from rpcfw._protocols.http.fastapi_parameters import alias_of, check_parameters, marker_of, with_default
from rpcfw.errors import InterfaceError

Form = Literal["value", "list", "json"]
"""How a parameter appears in a URL: as one value, as a repeated query parameter, or as JSON text."""

WITHOUT_BODY: Final = (204, 205, 304)
SKIPPED_ROUTES: Final = "_rpcfw_skipped_routes"
"""The attribute of a ``_pb2`` service's method that explains its unsupported routes. They only matter to `Http`."""


class Route(Marker):
    """The REST route of a method. Create one with `get`, `post`, `put`, `patch` or `delete`.

    Attributes:
        verb: The HTTP method.
        path: The path template, such as ``/orders/{order_id}``.
        status: The status of a successful response.
        body: The parameter that the request body holds, ``"*"`` for an object with all parameters that are not in the
            path, ``""`` for no body, or None to decide by the parameter types.
        form: Whether the body is an HTML form.
        other_statuses: The statuses that the method can pass to `set_response`, for the OpenAPI document.
        media_type: The type of the response, such as ``text/csv``. The method's `str` or `bytes` are the raw body.
        event_id: The field of a stream's items that is the ID of their server-sent events, or a function of the item.
        event_name: The field that is the name of those events, or a function of the item.
    """

    verb: str
    path: str
    status: int = 200
    body: str | None = None
    form: bool = False
    other_statuses: Sequence[int] = ()
    media_type: str = ""
    event_id: str | Callable[[Any], object] = ""
    event_name: str | Callable[[Any], object] = ""
    _is_enforced = True

    def __post_init__(self) -> None:
        where = f"@rpcfw.http.{self.verb.lower()}"
        if not isinstance(self.path, str):
            raise InterfaceError(f'{where} requires a path, as in {where}("/orders")')
        if not self.path.startswith("/") or re.search(r"[{}?#%\s]", PARAMETER.sub("", self.path)):
            raise InterfaceError(
                f"invalid path in {where}({self.path!r}); it must start with '/', must not have a query string, "
                "and can contain parameters of the form {name} or {name:path}"
            )
        where, others = f"{where}({self.path!r})", self.other_statuses
        if not isinstance(self.status, int) or not 200 <= self.status <= 399:
            raise InterfaceError(f"{where}: status must be from 200 to 399, got {self.status!r}")
        if not isinstance(others, Sequence) or not all(each in range(200, 600) for each in others):
            raise InterfaceError(
                f"{where}: other_statuses must list statuses from 200 to 599, got {others!r}"
            )
        object.__setattr__(self, "other_statuses", tuple(map(int, others)))
        if not re.fullmatch(r"([\w.+-]+/[\w.+-]+( *;[ -~]*[!-~])?)?", str(self.media_type), re.ASCII):
            raise InterfaceError(
                f"{where}: expected a media_type such as 'text/csv', got {self.media_type!r}"
            )
        if self.media_type.startswith("text/") and not parse_content_type(self.media_type)[1]:
            object.__setattr__(self, "media_type", f"{self.media_type}; charset=utf-8")

    def __repr__(self) -> str:
        return f"@rpcfw.http.{self.verb.lower()}({self.path!r})"

    def _operation(self, method: MethodSpec, proto_json: bool) -> Operation:
        return _with_response(_with_aliases(_rest_operation(method, self), self), self)

    def _contract(self, method: MethodSpec) -> Schema:
        """Return the schema entry for all routes of a method, with the location of each parameter."""
        try:
            operations = [] if codec_of(method).has_references else [*operations_of(method)]
        except InterfaceError:  # a server without HTTP accepts invalid routes
            return {}
        routes = []
        for route in (each for each in operations if each.is_rest):
            body = "the whole body" if route.is_whole_body else "a key of the body"
            sources = {each.name: f"path parameter {n}" for n, each in enumerate(route.in_path, 1)}
            sources |= {each.name: "the query string" for each in route.in_query}
            sources |= {model.name: "a query parameter per field"} if (model := query_model(route)) else {}
            if route.form:
                body = "a form field per field" if query_model(route.form) else "a form field"
                sources |= {route.stream.name: body} if route.stream else {}
            sources |= {each.name: body for each in route.in_body}
            for alias in route.aliases.keys() & sources.keys():
                if sources[alias] in ("the query string", "a key of the body", "a form field"):
                    sources[alias] += f" as {alias!r}"
            sources = {route.aliases.get(name, name): source for name, source in sources.items()}
            entry = {"verb": route.verb, "path": route.path, "status": int(route.status), "sources": sources}
            routes.append(entry | ({"media_type": route.media_type} if route.media_type else {}))
        return {"routes": routes}


@dataclasses.dataclass(frozen=True, slots=True, eq=False)
class Operation:
    """One way to call a method over HTTP.

    Attributes:
        path: The path template.
        status: The status of a successful response.
        in_path: The parameters in the path.
        in_query: The parameters in the query string.
        in_body: The parameters in the body, not including a client stream.
        is_whole_body: Whether the body is the value of the only parameter in `in_body`, instead of an object.
        is_rest: Whether a decorator such as `get` declared this operation.
        embedded: The object that would be the whole body if there were no `Body` markers.
        bind: If the parameters are fields of a request message, a function that builds the message from their values:
            those in the body, then in the path, then in the query string.
        stream: The client stream.
        aliases: The Python name for each alias. The parameters of an operation have the names that requests use.
        form: If the body is a form, an operation that has its fields as query parameters, since both are read alike.
        is_form: Whether this is the `form` of another operation.
        events: The ``id`` and ``event`` lines of server-sent events, each with the field or function for its value.
        rule: The `HttpRule` that declared this operation.
        is_proto: Whether the rule uses protobuf's JSON. Descriptors then define the query string and the bodies.
        response: The field of the result that is sent in its place.
    """

    method: MethodSpec
    verb: str
    path: str
    status: int = 200
    in_path: tuple[Parameter, ...] = ()
    in_query: tuple[Parameter, ...] = ()
    in_body: tuple[Parameter, ...] = ()
    is_whole_body: bool = False
    is_rest: bool = False
    embedded: Parameter | None = None
    bind: Callable[[tuple[Any, ...]], Any] | None = None
    stream: Parameter | None = None
    aliases: Mapping[str, str] = dataclasses.field(default_factory=dict)
    form: Operation | None = None
    is_form: bool = False
    other_statuses: Sequence[int] = ()
    media_type: str = ""
    events: Sequence[tuple[str, Any]] = ()
    rule: Any = None
    is_proto: bool = False
    response: Parameter | None = None


def operations_of(method: MethodSpec, proto_json: bool = False) -> Iterator[Operation]:
    """Yield the REST operations of a method, and then ``POST /Service/method``. Raises InterfaceError if invalid."""
    check_parameters(
        method, has_body=any(isinstance(each, Route) and each.body != "" for each in method.markers)
    )
    yield from (each._operation(method, proto_json) for each in method.markers if isinstance(each, Route))
    given = tuple(with_default(parameter) for parameter in method.parameters if not parameter.is_stream)
    in_query, in_body = (given, ()) if method.kind.streams_in else ((), given)
    yield Operation(
        method, "POST", f"/{method.path}", in_query=in_query, in_body=in_body, stream=method.stream_parameter
    )


def _invalid(method: MethodSpec, route: Route, problem: str) -> InterfaceError:
    return InterfaceError(f"{method.path}: invalid route {route!r}: {problem}")


def _rest_operation(method: MethodSpec, route: Route) -> Operation:
    invalid = functools.partial(_invalid, method, route)
    rest = {each.name: with_default(each) for each in method.parameters if not each.is_stream}
    marked = {name: marker_of(parameter)[0] for name, parameter in rest.items()}
    available, in_path = ", ".join(rest) or "none", []
    for written, _ in PARAMETER.findall(route.path):
        name = next((name for name, each in rest.items() if alias_of(each) == written), written)
        if name not in rest:
            raise invalid(f"{{{name}}} is not a parameter, or appears twice; the parameters are: {available}")
        if form_of(rest[name].type) != "value":
            raise invalid(f"{name!r} must be a single value such as str or int to be used in the path")
        in_path.append(rest.pop(name))
    names: list[str] = []
    stream = method.stream_parameter
    is_form = route.form or any(marker_of(each)[0] == "Form" for each in method.parameters)
    is_form |= route.body is None and any(file_type(each.type) is File for each in rest.values())
    if is_form:
        if route.body is not None or (stream and not is_bytes(stream.type)):
            raise invalid("a form cannot be combined with get(), body= or a stream of anything but bytes")
        for name, parameter in rest.items():
            if marked[name] != "Query" and (route.form or marked[name] or form_of(parameter.type) != "value"):
                names.append(name)
    elif stream is not None:
        if route.body not in (None, stream.name):
            raise invalid(
                f"the request body is needed for the stream {stream.name!r}; use post() without body="
            )
    elif not route.body:
        for name, parameter in rest.items():
            by_default = route.body is None and form_of(parameter.type) != "value"
            if marked[name] == "Body" or (by_default and marked[name] != "Query"):
                names.append(name)
    elif route.body in ("*", *rest):
        names = [name for name in rest if route.body in ("*", name)]
    else:
        raise invalid(
            f"body={route.body!r} must be '*' or a parameter that is not in the path: {', '.join(rest)}"
        )
    in_body = tuple(rest.pop(name) for name in names)
    embeds = any(getattr(marker_of(each)[1], "embed", False) for each in in_body)
    is_whole = len(in_body) == 1 and not is_form and (route.body != "*" if route.body else not embeds)
    if is_whole and embeds:
        problem = f"parameter {route.body!r} is marked with Body(embed=True), but is the whole body"
        warnings.warn(f"{method.path}: {problem}; remove body= or embed=", stacklevel=1)
    parts = tuple(in_path), tuple(rest.values()), in_body
    for place, part in zip(("Path", "Query", "Form" if is_form else "Body"), parts, strict=True):
        for name in (each.name for each in part if marked[each.name] not in ("", place)):
            warnings.warn(
                f"{method.path}: parameter {name!r} is marked with {marked[name]}(), but {route!r} reads it from "
                f"the {place.lower()}; change the route or the marker",
                stacklevel=1,
            )
    compound = [each for each in in_body if form_of(each.type) != "value" and route.body != "*"]
    embedded = compound[0] if len(compound) == 1 and not (is_whole or item_type(compound[0].type)) else None
    form = Operation(method, route.verb, route.path, in_query=in_body, is_form=True) if is_form else None
    return Operation(
        method,
        route.verb,
        route.path,
        route.status,
        *parts,
        is_whole,
        True,
        embedded,
        stream=stream,
        form=form,
    )


def _with_aliases(operation: Operation, route: Route) -> Operation:
    """Return an operation whose parameters are named by their aliases."""
    method, names = operation.method, dict[str, str]()
    for each in method.parameters:
        if not isinstance(alias := alias_of(each), str) or names.setdefault(alias, each.name) != each.name:
            raise _invalid(
                method, route, f"{each.name!r} needs one name that no other parameter has, got {alias!r}"
            )
    for owner in filter(None, (operation, operation.form)):
        model = query_model(owner)
        for each in query_fields(owner) if model else ():
            if model and each not in owner.in_query and _ignores_alias(model, each):
                fix = "use pydantic.Field(alias=...) in a model, or msgspec.field(name=...) in a Struct"
                raise _invalid(method, route, f"an alias cannot rename the field {each.name!r}; {fix}")
            if model and owner.is_form and file_type(each.type) and _is_pydantic(model):
                raise _invalid(
                    method, route, f"the file {each.name!r} is in a pydantic model; make it a parameter"
                )

    def renamed(parameter: Any) -> Any:
        return parameter and dataclasses.replace(parameter, name=alias_of(parameter))

    in_body = tuple(map(renamed, operation.in_body))
    aliases = {alias: name for alias, name in names.items() if alias != name}
    return dataclasses.replace(
        operation,
        in_path=tuple(map(renamed, operation.in_path)),
        in_query=tuple(map(renamed, operation.in_query)),
        in_body=in_body,
        embedded=renamed(operation.embedded),
        stream=renamed(operation.stream),
        aliases=aliases,
        form=operation.form and dataclasses.replace(operation.form, in_query=in_body),
    )


def _is_pydantic(model: Parameter) -> bool:
    """Return whether pydantic validates the message of a query or a form."""
    return isinstance(message_nodes(model.type)[0], PydanticClass)


def _ignores_alias(model: Parameter, field: Parameter) -> bool:
    """Return whether a field's alias would be dropped. The codec rejects the requests that use one of FastAPI's."""
    marker = marker_of(field)[1]
    if marker is None:
        return not _is_pydantic(model) and alias_of(field) != field.name
    return isinstance(marker, Query) and bool(marker.alias)


def _with_response(operation: Operation, route: Route) -> Operation:
    """Return an operation with the options of its route that describe the response."""
    method, results = operation.method, members_of(operation.method.result)
    invalid = functools.partial(_invalid, method, route)
    if route.status in WITHOUT_BODY and (method.kind.streams_out or results):
        raise invalid(f"a response with status {route.status} has no body, so the method must return None")
    if route.media_type and not (results == [str] or all(map(is_bytes, results))):
        raise invalid("with media_type=, the method must return str, bytes or a stream of either")
    if results == [str] and parse_content_type(route.media_type)[1] not in ("", "utf-8"):
        raise invalid("text is sent as UTF-8; return bytes to use another charset")
    events = [each for each in (("id", route.event_id), ("event", route.event_name)) if each[1]]
    if events and (route.media_type or not method.kind.streams_out):
        raise invalid("event_id= and event_name= require a method that returns a stream, and no media_type=")
    fields = [[each.attribute for each in shape.fields] for shape in message_shapes(method.result)]
    for _, source in events:
        if not callable(source) and not (fields and all(source in each for each in fields)):
            raise invalid(f"the items have no field {source!r}; pass the name of a field, or a function")
    return dataclasses.replace(
        operation, other_statuses=route.other_statuses, media_type=route.media_type, events=events
    )


def json_members(node: Node) -> list[Node]:
    """Return the types other than None in which JSON writes a type. Only a union has more than one."""
    match node:
        case Foreign(wire=Node() as wire):
            return json_members(wire)
        case Custom():
            return json_members(node_of(node.conversion.json_type or Any))
        case Union():
            return [member for child in node.children for member in json_members(child)]
    return [*node.members]


def members_of(declared: object) -> list[Any]:
    """Return the annotations of `json_members`, without their metadata."""
    return [member.inner for member in json_members(node_of(declared))]


def message_nodes(declared: object) -> list[Record]:
    """Return the members of a type that are written as an object with named fields."""
    records = [member for member in json_members(node_of(declared)) if isinstance(member, Record)]
    return [each for each in records if each.shape.layout == "map" and not each.shape.is_wrapper]


def message_shapes(declared: object) -> list[Shape]:
    """Return the shapes of the members of a type that are written as an object with named fields."""
    return [message.shape for message in message_nodes(declared)]


def message_fields(declared: Any) -> dict[str, Field]:
    """Return the fields of the messages among the members of a type, by name and by alias."""
    fields = [field for shape in message_shapes(declared) for field in shape.fields]
    return {name: field for field in fields for name in (field.name, *field.aliases)}


def message_keys(declared: Any) -> set[str] | None:
    """Return the keys that the messages of a type read, or None if any key can be a part of its value."""
    shapes = message_shapes(declared)
    keys = {*message_fields(declared), *(shape.tag[0] for shape in shapes if shape.tag)}
    for info in (info for cls in _pydantic_classes(declared) for info in cls.__pydantic_fields__.values()):
        aliases = getattr(info.validation_alias, "choices", [info.validation_alias])
        keys.update(alias.path[0] for alias in aliases if hasattr(alias, "path"))
    return keys if shapes and not any(shape.allows_extra for shape in shapes) else None


def validates_input(declared: Any, field: str = "") -> bool:
    """Return whether a validator receives the unconverted input of a type, or of the given field of a model."""
    if any(map(takes_input, node_of(declared).members)):
        return True
    return any(reads_input(cls, field) for cls in _pydantic_classes(declared))


def _pydantic_classes(declared: object) -> list[Any]:
    """Return the members of a type that are pydantic models or pydantic dataclasses."""
    return [member.cls for member in json_members(node_of(declared)) if isinstance(member, PydanticClass)]


def query_model(operation: Operation) -> Parameter | None:
    """Return the message whose fields are in the query string or the form, as in FastAPI."""
    given = operation.in_query
    marked = (
        given[: len(given) == 1]
        if operation.is_form
        else [each for each in given if marker_of(each)[0] == "Query"]
    )
    found = [
        each
        for each in marked
        if form_of(each.type) == "json" and len(message_shapes(each.type)) == 1 and not file_type(each.type)
    ]
    if len(found) != 1 or any(
        each is not found[0] and each.name in message_fields(found[0].type) for each in given
    ):
        return None
    return found[0]


def query_fields(operation: Operation) -> Sequence[Parameter]:
    """Return the query parameters as callers see them, with a query model replaced by its fields."""
    if (model := query_model(operation)) is None:
        return operation.in_query
    fields = message_shapes(model.type)[0].fields
    flat = [Parameter((*each.aliases, each.name)[0], each.type, each.default) for each in fields]
    return [*flat, *(each for each in operation.in_query if each is not model)]


def file_type(declared: Any) -> Any:
    """Return `File` or the binary type if a type is an optional file or a list of files, or else None."""
    declared = item_type(declared) or declared
    members = [] if is_encoded(node_of(declared)) else members_of(declared)  # `Base64Bytes` is text
    return members[0] if len(members) == 1 and (members[0] is File or is_bytes(members[0])) else None


def form_of(declared: Any) -> Form:
    """Return how a value of a type is written in a URL."""
    node = node_of(declared)
    if _is_single(node) or is_encoded(node):  # such as `Json[...]`, which parses text
        return "value"
    item = item_type(declared)
    return "list" if item is not None and _is_single(node_of(item)) else "json"


def repeated_items(declared: object) -> list[Any]:
    """Return the item types of a sequence that is written as JSON in a URL, but that FastAPI reads as repeated."""
    if form_of(declared) != "json":
        return []
    for member in json_members(node_of(declared)):
        if isinstance(member, Items | Positions):
            items = [str if child.declared is Any else child.declared for child in member.children]
            return items if all(form_of(each) == "value" for each in items) else []
    return []


def item_type(declared: object) -> Any:
    """Return the item type of a list, set or variable-length tuple, or None for any other type."""
    match json_members(node_of(declared)):
        case [Items(arguments=[item, *_])]:
            return item
    return None


def accepts_array(stream: Parameter) -> bool:
    """Return whether a JSON array can hold a whole client stream, because it cannot be a single item."""
    members = json_members(node_of(stream.type))
    is_simple = all(_is_single(member) or message_nodes(member.inner) for member in members)
    return is_simple and not validates_input(stream.type)


def is_bytes(declared: object) -> bool:
    """Return whether a type is binary data."""
    return node_of(declared).inner in (bytes, bytearray, memoryview)


def _is_single(node: Node) -> bool:
    """Return whether JSON writes each value of a type as text, a number, a boolean or null."""
    for member in json_members(node):
        match member:
            case Record() | Items() | Positions() | Entries() | Anything() | Scalar(kind="bytes"):
                return False
    return True
