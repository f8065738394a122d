"""Lists all invalid fields of a rejected request, for an error hook. Importing this module imports pydantic.

The decoders stop at the first error to limit their memory. If a request is small enough, pydantic validates it again,
so that the entries are those that FastAPI reports.
"""

import contextlib
import dataclasses
import itertools
import json
import re
import warnings
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final
from urllib.parse import parse_qs

import pydantic
from pydantic_core import to_jsonable_python

from rpcfw._core.codec.common.core_schemas import may_be_recursive, nested_schemas
from rpcfw._core.failures.public import public_view
from rpcfw._core.interface import REQUIRED, Parameter
from rpcfw._core.tree import Node, node_of, per_node
from rpcfw._core.tree.traits import holds_secrets
from rpcfw._protocols.http.context import File
from rpcfw._protocols.http.json_types import file_type, message_fields, url_style
from rpcfw._protocols.http.operation import HttpOperation
from rpcfw._protocols.http.parts.form import MAX_FORM_TEXT_BYTES
from rpcfw._protocols.http.parts.query import QueryParameters
from rpcfw.errors import RpcError

_Input = tuple[list[Any], Parameter, Any]
"""The location of a parameter, the parameter, and its unconverted value or `REQUIRED` if it is missing."""
_MAX_BYTES: Final = 256 * 1024
"""The size limit for JSON that is parsed again, and for all reported entries together."""
_MAX_COST: Final = 250_000
"""A value is not validated again if `_Weights.cost` exceeds this, because its errors could use too much memory."""
_MAX_FIELDS: Final = 1000
_MAX_INPUT_CHARACTERS: Final = 4096


def invalid_fields(
    error: RpcError,
    operation: HttpOperation,
    path: Sequence[str],
    query: str,
    body: bytes | Mapping[str, list[File]] | None,
) -> list[Any]:
    """Return the invalid fields of a request whose body is JSON, the parts of a form, or None for other formats."""
    texts = parse_qs(query, keep_blank_values=True)
    in_path = zip(operation.path.parameters, path, strict=True)
    inputs = [(["path", each.name], each, text) for each, text in in_path]
    found: list[Any] = []
    try:
        inputs += _from_texts("query", operation.query, texts)
        inputs += _from_body(operation, body)
    except json.JSONDecodeError as problem:
        entry = {"type": "json_invalid", "loc": ["body", problem.pos], "msg": "JSON decode error"}
        return [{**entry, "input": {}, "ctx": {"error": problem.msg}}]
    except ValueError, RecursionError:  # the decoder's own error describes this
        pass
    for each in inputs:
        with contextlib.suppress(Exception):  # pydantic does not support all types
            found += _errors(*each)
    sizes = itertools.accumulate(len(str(each)) for each in found)
    within_limit = [each for each, size in zip(found, sizes, strict=True) if size <= _MAX_BYTES]
    return within_limit or [_first_error(error, operation)]


def _from_body(operation: HttpOperation, body: bytes | Mapping[str, list[File]] | None) -> Iterator[_Input]:
    if isinstance(body, Mapping) and operation.form:
        files = {each.name for each in operation.form.fields if file_type(each.type)}
        # Only the presence of a file matters, so its data is not decoded.
        texts = {
            name: [
                "" if name in files else each.data[:MAX_FORM_TEXT_BYTES].decode(errors="replace")
                for each in parts
                if each.filename or each.data
            ]
            for name, parts in body.items()
        }
        yield from _from_texts("body", operation.form, {name: each for name, each in texts.items() if each})
    elif isinstance(body, bytes) and len(body) <= _MAX_BYTES:
        value = json.loads(body or b"null")
        for each in operation.in_body:
            if operation.body.is_whole:
                yield ["body"], each, REQUIRED if value is None else value
            else:
                given = value.get(each.name, REQUIRED) if isinstance(value, dict) else REQUIRED
                yield ["body", each.name], each, given


def _from_texts(place: str, part: QueryParameters, texts: dict[str, list[str]]) -> Iterator[_Input]:
    """Yield the inputs in a query string or a form. As in FastAPI, the last of several values for a scalar counts."""
    # "access_token" can hold a bearer token, which an error must not echo as part of a model's input.
    values: dict[str, Any] = {name: each[-1] for name, each in texts.items() if name != "access_token"}
    # The names that pydantic cannot validate: files, and text that is not the JSON that it should be.
    opaque = set[str]()
    model = part.model
    others = part.others
    fields = (
        [Parameter(name, each.type) for name, each in message_fields(model.type).items()] if model else []
    )
    for each in (each for each in (*others, *fields) if each.name in texts):
        values[each.name] = texts[each.name] if url_style(each.type) == "list" else texts[each.name][-1]
        if file_type(each.type):
            opaque.add(each.name)
        elif url_style(each.type) == "json":
            try:
                values[each.name] = json.loads(texts[each.name][-1][:_MAX_BYTES])
            except ValueError:
                opaque.add(each.name)
    for each in others:
        value = values.pop(each.name, REQUIRED)
        if each.name not in opaque:
            yield [place, each.name], each, value
    # The remaining values are the fields of the model. Without any, an optional model keeps its default.
    if model and not opaque and (values or model.default is REQUIRED):
        yield [place], model, values


def _errors(location: list[Any], parameter: Parameter, value: Any) -> Iterator[dict[str, Any]]:
    if value is REQUIRED:
        if parameter.default is REQUIRED:
            yield {"type": "missing", "loc": location, "msg": "Field required", "input": None}
        return
    node = node_of(parameter.type)
    adapter, weights = _adapter(node)
    if weights.cost(value) > _MAX_COST:
        return
    try:
        # FastAPI passes `from_attributes` too. It changes the error "model_type" to "model_attributes_type".
        adapter.validate_python(value, from_attributes=True)
    except pydantic.ValidationError as error:
        entries = error.errors(include_url=False, include_input=not holds_secrets(node))
        # Long inputs are omitted. Many errors can share one input, so each is measured only once, by its identity.
        is_short: dict[int, bool] = {}
        for entry in map(dict, entries[:_MAX_FIELDS]):
            if (key := id(entry.get("input"))) not in is_short:
                is_short[key] = len(repr(entry.get("input"))) <= _MAX_INPUT_CHARACTERS
            if not is_short[key]:
                del entry["input"]
            # A value that JSON cannot represent, such as a validator's exception in "ctx", becomes {}.
            described = to_jsonable_python(entry, fallback=lambda _: {}, inf_nan_mode="null")
            yield {**described, "loc": [*location, *described["loc"]]}


@dataclasses.dataclass
class _Weights:
    """The properties of a type that determine how many errors a value can cause, and their size.

    The estimate is rough. Its constants are weights for comparison with `_MAX_COST`, not exact sizes.

    Attributes:
        branches: The most members of one union that refer to a shared definition, as recursive classes do. Each of
            them can report its own errors for the same value.
        fields: The most fields of one class. Each missing field is an error.
        message_size: The additional cost of an error that lists the choices of an enum or a union.
        parses_text: Whether a validator may turn a string into nested data.
    """

    branches: int = 1
    fields: int = 0
    message_size: int = 0
    parses_text: bool = False

    def cost(self, value: Any, size: int = 50) -> int:
        """Estimate the size of all errors in a value. `size` is that of one error, which grows with its path."""
        total = size + self.message_size
        if isinstance(value, str) and self.parses_text:
            # The text may be JSON or a list. Assume one error per 16 characters, one per comma, and one per field of
            # each nested value. Long keys in nested data lengthen each error's path, which `path_size` estimates. Each
            # level of nesting can multiply the errors by `branches`.
            nested = value.count("{") + value.count("[")
            count = 1 + len(value) // 16 + value.count(",") + nested * self.fields
            path_size = len(value) // 16 if nested else 0
            return int(count * (total + path_size) * self.branches ** min(nested, 20))
        children: Iterable[tuple[object, object]] = ()
        if isinstance(value, dict):
            missing_fields = max(0, self.fields - len(value))
            total += size * missing_fields
            children = value.items()
        elif isinstance(value, list):
            children = enumerate(value)
        for key, item in children:
            total += self.branches * self.cost(item, size + 4 + len(str(key)))
            if total > _MAX_COST:
                break
        return total


@per_node
def _adapter(node: Node) -> tuple[pydantic.TypeAdapter[Any], _Weights]:
    """Return pydantic's validator for a type, and the weights found by walking its core schema."""
    # pydantic warns that an alias or a default has no effect outside a model.
    with warnings.catch_warnings(action="ignore"):
        adapter = pydantic.TypeAdapter(node.declared)
    has_references = may_be_recursive(adapter.core_schema)
    found = _Weights()
    for part in nested_schemas(adapter.core_schema):
        kind = part["type"]
        if kind == "union":
            if has_references:
                found.branches = max(found.branches, sum(map(may_be_recursive, part["choices"])))
            found.message_size = max(found.message_size, 25 * len(part["choices"]))
        elif kind in ("model-fields", "dataclass-args", "typed-dict"):
            found.fields = max(found.fields, len(part["fields"]))
        elif kind in ("enum", "literal"):
            found.message_size = max(found.message_size, 2 * len(part.get("members") or part["expected"]))
        found.parses_text |= kind in ("json", "function-before", "function-wrap")
    return adapter, found


def _first_error(error: RpcError, operation: HttpOperation) -> dict[str, Any]:
    """Return the decoder's error as an entry."""
    # Split a path such as "order.items[0]" into ["order", "items", 0].
    steps = re.findall(r"\[([0-9]+)\]|([^.\[\]'\"]+)", error.details.get("field", ""))
    location = [int(index) if index else name for index, name in steps]
    places = {each.name: "query" for each in (*operation.query.parameters, *operation.query.fields)}
    places |= {each.name: "path" for each in operation.path.parameters}
    # The names of these parameters do not appear in a request, so they are not part of a location.
    unnamed = [operation.query.model, operation.form and operation.form.model, operation.body.whole]
    first = str(location[0]) if location else ""
    if any(each and each.name == first for each in unnamed):
        location = location[1:]
    message = (public_view(error) or error).message.removeprefix(f"{operation.method.path}: ")
    return {
        "type": "missing" if "missing required" in message else "value_error",
        "loc": [places.get(first, "body" if operation.in_body else "query"), *location],
        "msg": message,
    }
