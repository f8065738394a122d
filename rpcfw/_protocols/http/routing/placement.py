"""Decides which part of a request holds each parameter of a REST route. The rules are those of FastAPI."""

import dataclasses
import warnings
from collections.abc import Sequence

from rpcfw._core.interface import MethodSpec, Parameter
from rpcfw._core.interface.http_mapping import PARAMETER
from rpcfw._core.tree import PydanticClass
from rpcfw._protocols.http.context import File, Query
from rpcfw._protocols.http.fastapi_parameters import alias_of, marker_of, with_default
from rpcfw._protocols.http.json_types import file_type, is_bytes, item_type, message_nodes, url_style
from rpcfw._protocols.http.parts.body import RequestBody
from rpcfw._protocols.http.parts.form import FormFields
from rpcfw._protocols.http.parts.path import PathTemplate
from rpcfw._protocols.http.parts.query import QueryParameters
from rpcfw.errors import InterfaceError


class Placement:
    """Assigns the parameters of a method to the parts of a request.

    Call `take_path`, then `take_form` or `take_body`, and then `take_query`, which gets the rest. Each raises
    InterfaceError if the route does not fit the method.

    The `body` option of a route is the name of the parameter that is the body, ``"*"`` for all parameters, ``""`` for a
    GET route, or None to decide by their types.

    Args:
        method: The method.
        route: The route's decorator as text, for warnings.
    """

    def __init__(self, method: MethodSpec, route: str) -> None:
        self._method = method
        self._route = route
        self._remaining = {each.name: with_default(each) for each in method.parameters if not each.is_stream}

    def take_path(self, template: str) -> PathTemplate:
        """Assign the parameters that a path names."""
        available = ", ".join(self._remaining) or "none"
        by_alias = {str(alias_of(each)): name for name, each in self._remaining.items()}
        taken: list[Parameter] = []
        for written, _ in PARAMETER.findall(template):
            name = by_alias.get(written, written)
            if name not in self._remaining:
                raise InterfaceError(
                    f"{{{name}}} is not a parameter, or appears twice; the parameters are: {available}"
                )
            if _is_compound(self._remaining[name]):
                raise InterfaceError(
                    f"{name!r} must be a single value such as str or int to be used in the path"
                )
            taken += self._take([name], "Path")
        return PathTemplate(template, taken)

    def implies_form(self, body: str | None) -> bool:
        """Return whether the parameters select a form, given the `body` option of the route."""
        if any(_marked_as(each) == "Form" for each in self._method.parameters):
            return True
        return body is None and any(file_type(each.type) is File for each in self._remaining.values())

    def take_form(self, body: str | None, *, takes_all: bool) -> FormFields:
        """Assign the fields of a form. Unless `takes_all` is true, simple values without a marker are left."""
        stream = self._method.stream_parameter
        if body is not None or (stream and not is_bytes(stream.type)):
            raise InterfaceError(
                "a form cannot be combined with get(), body= or a stream of anything but bytes"
            )
        names = [
            name
            for name, each in self._remaining.items()
            if _marked_as(each) != "Query" and (takes_all or _marked_as(each) or _is_compound(each))
        ]
        form = FormFields(self._take(names, "Form"))
        _check_model_aliases(form)
        _check_model_files(form)
        return form

    def take_body(self, body: str | None) -> RequestBody:
        """Assign the parameters in the body, given the `body` option of the route."""
        parameters = self._take(self._body_names(body), "Body")
        embeds = any(getattr(marker_of(each)[1], "embed", False) for each in parameters)
        if body == "*":
            return RequestBody(parameters)
        if body and embeds and parameters:
            self._warn(
                f"parameter {body!r} is marked with Body(embed=True), but is the whole body; remove body= or embed="
            )
        if len(parameters) == 1 and (body or not embeds):
            return RequestBody(parameters, is_whole=True)
        compound = [*filter(_is_compound, parameters)]
        # If only one parameter is an object, a caller may wrongly send {"id": 1} instead of {"order": {"id": 1}}.
        # `MisplacedKeys` uses `embedded` to detect that.
        if len(compound) == 1 and not item_type(compound[0].type):
            return RequestBody(parameters, embedded=compound[0])
        return RequestBody(parameters)

    def take_query(self) -> QueryParameters:
        """Assign all remaining parameters to the query string."""
        query = QueryParameters(self._take([*self._remaining], "Query"))
        _check_model_aliases(query)
        return query

    def _body_names(self, body: str | None) -> list[str]:
        if (stream := self._method.stream_parameter) is not None:
            if body not in (None, stream.name):
                raise InterfaceError(
                    f"the request body is needed for the stream {stream.name!r}; use post() without body="
                )
            return []
        if body == "*":
            return [*self._remaining]
        if body in self._remaining:
            return [body]
        if body:
            raise InterfaceError(
                f"body={body!r} must be '*' or a parameter that is not in the path: {', '.join(self._remaining)}"
            )
        allows_body = body is None  # a GET route only has a body if a marker asks for one
        return [
            name
            for name, each in self._remaining.items()
            if _marked_as(each) == "Body"
            or (allows_body and _is_compound(each) and _marked_as(each) != "Query")
        ]

    def _take(self, names: Sequence[str], place: str) -> tuple[Parameter, ...]:
        """Remove parameters from the remaining ones, and return them under their aliases."""
        taken = [self._remaining.pop(name) for name in names]
        for each in taken:
            if _marked_as(each) not in ("", place):
                self._warn(
                    f"parameter {each.name!r} is marked with {_marked_as(each)}(), but {self._route} reads it from "
                    f"the {place.lower()}; change the route or the marker"
                )
        return tuple(map(renamed, taken))

    def _warn(self, problem: str) -> None:
        warnings.warn(f"{self._method.path}: {problem}", stacklevel=1)


def aliases_of(method: MethodSpec) -> dict[str, str]:
    """Return the Python name for each alias of a parameter. Raises InterfaceError if two have the same name."""
    names: dict[str, str] = {}
    for each in method.parameters:
        alias = alias_of(each)
        if not isinstance(alias, str) or alias in names:
            raise InterfaceError(f"{each.name!r} needs one name that no other parameter has, got {alias!r}")
        names[alias] = each.name
    return {alias: name for alias, name in names.items() if alias != name}


def renamed(parameter: Parameter) -> Parameter:
    """Return a parameter with the name that REST routes use."""
    return dataclasses.replace(parameter, name=alias_of(parameter))


def _marked_as(parameter: Parameter) -> str:
    return marker_of(parameter)[0]


def _is_compound(parameter: Parameter) -> bool:
    return url_style(parameter.type) != "value"


def _is_pydantic(model: Parameter) -> bool:
    """Return whether pydantic validates the message of a query or a form."""
    return isinstance(message_nodes(model.type)[0], PydanticClass)


def _check_model_aliases(part: QueryParameters) -> None:
    """Raise InterfaceError if the alias of a field would be dropped."""
    if part.model is None:
        return
    for field in part.model_fields:
        marker = marker_of(field)[1]
        if marker is None:
            is_dropped = not _is_pydantic(part.model) and alias_of(field) != field.name
        else:
            # An alias in rpcfw's own `Query` never renames a field, so it fails at startup. FastAPI's markers are
            # accepted, and pydantic models apply their aliases. For other classes, `parts/query.py` rejects a request
            # that uses the alias, so the value is never silently dropped.
            is_dropped = isinstance(marker, Query) and bool(marker.alias)
        if is_dropped:
            fix = "use pydantic.Field(alias=...) in a model, or msgspec.field(name=...) in a Struct"
            raise InterfaceError(f"an alias cannot rename the field {field.name!r}; {fix}")


def _check_model_files(form: FormFields) -> None:
    """Raise InterfaceError if pydantic would have to validate a file."""
    if form.model is None or not _is_pydantic(form.model):
        return
    for field in form.model_fields:
        if file_type(field.type):
            raise InterfaceError(f"the file {field.name!r} is in a pydantic model; make it a parameter")
