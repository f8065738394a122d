"""Reads ``google.api.http`` annotations as `HttpRule` markers, and maps those to operations.

A variable of a rule can span several segments, as in ``/v1/{name=shelves/*/books/*}``, which the router does not
support. So each wildcard becomes a path parameter of its own, and `path_fields` joins their values again.
"""

import dataclasses
import functools
import re
from collections.abc import Iterator, Sequence
from typing import Any, Final

from rpcfw._core.interface import MethodSpec, Parameter
from rpcfw._core.tree import PydanticClass, Record, node_of
from rpcfw._protocols.http.json_types import members_of, url_style
from rpcfw._protocols.http.operation import HttpOperation
from rpcfw._protocols.http.parts.body import RequestBody
from rpcfw._protocols.http.parts.path import PathTemplate
from rpcfw._protocols.http.parts.query import QueryParameters
from rpcfw._protocols.http.parts.result import ResultFormat
from rpcfw._protocols.http.routing.routes import Route
from rpcfw.errors import InterfaceError

VARIABLE: Final = re.compile(r"\{([\w.]+)(?:=([^{}?#%\s]+))?\}|\*\*?")
"""Matches a variable or an unnamed wildcard in the path template of an `HttpRule`."""
MAX_QUERY_DEPTH: Final = 3
"""The maximum number of parts in the name of a query parameter, such as ``filter.author.name``."""
WRAPPERS: Final = "google/protobuf/wrappers.proto"
SCALAR_FILES: Final = (WRAPPERS, "google/protobuf/timestamp.proto", "google/protobuf/duration.proto")
"""The files whose messages JSON writes as a single value, so that they can appear in a URL."""
_WILDCARD: Final = re.compile(r"\*\*?")


class HttpRule(Route):
    """A REST route from a ``google.api.http`` annotation. It binds to the fields of the method's request message.

    The path uses the annotation's syntax, as in ``/v1/{book.name=shelves/*/books/*}``. `body` is ``"*"`` for the whole
    message, or the name of a field. The remaining fields are read from the query string. `response_body` names a field
    of the result to send in place of the whole message.
    """

    response_body: str = ""

    def __post_init__(self) -> None:
        if not self.path.startswith("/") or re.search(r"[{}?#%\s]", VARIABLE.sub("", self.path)):
            raise InterfaceError(f"invalid path template {self.path!r}")

    def __repr__(self) -> str:
        return f"@rpcfw.grpc.HttpRule({self.verb!r}, {self.path!r})"

    def _operation(self, method: MethodSpec, proto_json: bool) -> HttpOperation:
        return _rule_operation(method, self, proto_json)


def bindings_of(method: Any) -> list[Any]:
    """Return the ``google.api.HttpRule`` messages of a `MethodDescriptor`."""
    from google.api import annotations_pb2
    from google.protobuf.descriptor_pb2 import MethodOptions

    # Parse the options again. If they were parsed before `annotations_pb2` was imported, the rule is an unknown field.
    options: Any = MethodOptions.FromString(method.GetOptions().SerializeToString())
    first = options.Extensions[annotations_pb2.http]
    return [first, *first.additional_bindings] if options.HasExtension(annotations_pb2.http) else []


def rule_of(method: Any, binding: Any) -> HttpRule:
    """Return the route for one of a method's bindings, with the original field names. Raises InterfaceError."""
    verb = binding.WhichOneof("pattern")
    request = method.input_type
    if verb in (None, "custom"):
        raise InterfaceError("only get, put, post, delete and patch are supported")
    if request.file.package == "google.protobuf" and request.name != "Empty":
        raise InterfaceError(f"{request.full_name} is not supported as the request")
    path = getattr(binding, verb)
    rule = HttpRule(verb.upper(), path, body=binding.body, response_body=binding.response_body)
    _check_bodies(rule, method.client_streaming)
    for name, pattern, _ in _variables(path):
        field = _descriptor_at(request, name)
        is_compound = field.message_type and field.message_type.file.name not in SCALAR_FILES
        if field.is_repeated or is_compound or (pattern != "*" and field.type != field.TYPE_STRING):
            raise InterfaceError(f"the type of {name} cannot be used in a path")
    # These lookups raise InterfaceError if the field does not exist.
    if body_field := binding.body.strip("*"):
        _descriptor_at(request, body_field)
    if rule.response_body:
        _descriptor_at(method.output_type, rule.response_body)
    return rule


def _check_bodies(rule: HttpRule, is_stream: bool) -> None:
    if is_stream and (rule.body != "*" or VARIABLE.search(rule.path)):
        raise InterfaceError('a client stream requires the body "*" and a path without variables')
    if "." in rule.response_body:
        raise InterfaceError(f"the response_body {rule.response_body} is not a top-level field")


def _descriptor_at(message: Any, path: str) -> Any:
    name, _, rest = path.partition(".")
    field = message.file.package != "google.protobuf" and message.fields_by_name.get(name)
    if not field or (rest and (field.is_repeated or not field.message_type)):
        raise InterfaceError(f"{message.full_name} has no field {path} that a route can use")
    return _descriptor_at(field.message_type, rest) if rest else field


@functools.lru_cache(maxsize=4096)
def _variables(path: str) -> list[tuple[str, str, int]]:
    """Return the field and the pattern of each variable, and the number of wildcards before it."""
    variables = []
    count = 0
    for name, pattern in VARIABLE.findall(path):
        if name:
            variables.append((name, pattern or "*", count))
        count += len(_WILDCARD.findall(pattern or "*"))
    return variables


def path_fields(rule: HttpRule, values: Sequence[Any]) -> Iterator[tuple[str, Any]]:
    """Yield the field and the value of each variable. A slash within one segment of a resource name stays encoded."""
    for name, pattern, start in _variables(rule.path):
        pairs = zip(_WILDCARD.findall(pattern), values[start:], strict=False)
        # For example, the pattern "shelves/*/books/*" and the values ("1", "2") result in "shelves/1/books/2".
        parts = (value.replace("/", "%2F") if wildcard == "*" else value for wildcard, value in pairs)
        yield name, values[start] if pattern == "*" else _WILDCARD.sub("{}", pattern).format(*parts)


def _rule_operation(method: MethodSpec, rule: HttpRule, proto_json: bool) -> HttpOperation:
    """Return an operation whose parameters are the fields of the method's only parameter."""
    request = method.parameters[0] if len(method.parameters) == 1 else None
    is_dataclass = request is not None and _dataclass(request.type) is not None
    if request is None or not (is_dataclass or hasattr(node_of(request.type).inner, "DESCRIPTOR")):
        raise InterfaceError("it requires a single parameter that is a message")
    _check_bodies(rule, request.is_stream)
    is_proto = proto_json or not is_dataclass  # a `_pb2` class always uses protobuf's JSON
    in_path = list[Parameter]()

    def parameter(name: str, declared: Any, wildcard: str) -> str:
        """Add a path parameter, and return its placeholder for the router's template."""
        name = name.replace(".", "_")
        in_path.append(Parameter(f"{name}_{len(in_path) + 1}" if wildcard else name, declared))
        converter = ":path" if wildcard == "**" else ""
        return "{" + in_path[-1].name + converter + "}"

    def expand(found: re.Match[str]) -> str:
        """Return the router's template for a variable or an unnamed wildcard."""
        name = found[1]
        pattern = found[2] or "*"
        if name is None:
            return parameter("segment", str, found[0])
        declared = str if is_proto else _field_at(request.type, name).type
        if pattern == "*":
            return parameter(name, members_of(declared)[0], "")
        return _WILDCARD.sub(lambda wildcard: parameter(name, str, wildcard[0]), pattern)

    template = VARIABLE.sub(expand, rule.path)
    field = _field_at(method.result, rule.response_body) if rule.response_body and not is_proto else None
    operation = HttpOperation(
        method,
        rule.verb,
        PathTemplate(template, in_path),
        stream=method.stream_parameter,
        result=ResultFormat(rule.status, field=field),
        is_rest=True,
        rule=rule,
        is_proto=is_proto,
    )
    if is_proto or request.is_stream:
        return operation
    in_body: tuple[Parameter, ...] = ()
    in_query: tuple[Parameter, ...] = ()
    if rule.body == "*":
        in_body = (dataclasses.replace(request, default=request.type()),)
    else:
        if rule.body:
            in_body = (_field_at(request.type, rule.body),)
        bound = {rule.body, *(name for name, *_ in _variables(rule.path))}
        in_query = tuple(_query_fields(request.type, "", bound))

    def bind(values: tuple[Any, ...]) -> Any:
        """Build the request message from the values of the body, the path and the query string, in that order."""
        message = values[0] if rule.body == "*" else request.type()
        if in_body and rule.body != "*":
            assign(message, in_body[0].name, values[0])
        values = values[len(in_body) :]
        for name, value in path_fields(rule, values):
            assign(message, name, value)
        for field, value in zip(in_query, values[len(in_path) :], strict=True):
            # An omitted parameter has its default. Assigning that would create the nested messages that contain it.
            if value != field.default:
                assign(message, field.name, value)
        return message

    body = RequestBody(in_body, is_whole=bool(in_body))
    return dataclasses.replace(operation, query=QueryParameters(in_query), body=body, bind=bind)


def _field_at(declared: Any, path: str) -> Parameter:
    field = Parameter(path, declared)
    for name in path.split("."):
        if not (found := [each for each in _fields(field.type) if each.name == name]):
            raise InterfaceError(f"the message has no field {path!r}")
        field = found[0]
    return dataclasses.replace(field, name=path)


def _dataclass(declared: object) -> Record | None:
    """Return the node of a standard dataclass, or None for any other type."""
    node = node_of(declared)
    # Requests are built by assigning their fields, which would skip validators, so pydantic classes are excluded. The
    # annotation must also be the bare class: `Book`, but not `Annotated[Book, ...]` or an alias.
    if isinstance(node, PydanticClass) or node.declared is not node.cls:
        return None
    return node if isinstance(node, Record) and node.class_kind == "dataclass" else None


def _fields(declared: Any) -> list[Parameter]:
    """Return the fields of a dataclass, such as `Book` or `Book | None`, or an empty list for any other type.

    Every field must have a default, because the defaults are read from an instance created without arguments.
    """
    message = _dataclass(next(iter(members_of(declared)), object))
    if message is None:
        return []
    empty = message.cls()
    return [Parameter(field.name, field.type, getattr(empty, field.name)) for field in message.fields]


def _query_fields(declared: Any, prefix: str, bound: set[Any]) -> Iterator[Parameter]:
    """Yield the scalar and repeated scalar fields of a message and its nested messages, named by their paths."""
    for field in _fields(declared):
        name = prefix + field.name
        if name in bound:
            continue
        if url_style(field.type) != "json" or members_of(field.type) == [bytes]:
            yield dataclasses.replace(field, name=name)
        elif name.count(".") + 1 < MAX_QUERY_DEPTH:
            yield from _query_fields(field.type, f"{name}.", bound)


def assign(message: Any, path: str, value: Any) -> None:
    """Set a nested field, and create the messages that contain it if needed."""
    setattr(create_parents(message, path), path.rpartition(".")[2], value)


def create_parents(message: Any, path: str) -> Any:
    """Return the message that contains a nested field, creating it if needed."""
    for name in path.split(".")[:-1]:
        if getattr(message, name) is None:
            declared = next(field.type for field in _fields(type(message)) if field.name == name)
            setattr(message, name, members_of(declared)[0]())
        message = getattr(message, name)
    return message
