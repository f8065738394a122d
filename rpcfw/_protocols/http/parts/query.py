"""The parameters in a query string. The fields of a form are read in the same way, so `form` builds on this module."""

import contextlib
import dataclasses
import functools
from collections.abc import Callable, Collection, Sequence
from typing import Any

from rpcfw._core.codec import MessageError, encode_json, plan_of
from rpcfw._core.interface import REQUIRED, Parameter
from rpcfw._core.tree import PydanticClass, node_of
from rpcfw._core.tree.classes import config_of
from rpcfw._protocols.http.fastapi_parameters import marker_of
from rpcfw._protocols.http.json_types import (
    file_type,
    json_members,
    message_fields,
    message_nodes,
    message_shapes,
    url_style,
    validates_input,
)
from rpcfw._protocols.http.parts.body import object_members
from rpcfw._protocols.http.parts.values import Texts, text_reader
from rpcfw._protocols.http.urlencoded import parse_text_pairs


@dataclasses.dataclass(frozen=True)
class QueryParameters:
    """The parameters that a request sends as named text."""

    parameters: tuple[Parameter, ...] = ()

    @functools.cached_property
    def model(self) -> Parameter | None:
        """The message whose fields are sent separately, as in FastAPI, or None."""
        messages = [each for each in self._model_candidates() if _is_single_message(each)]
        if len(messages) != 1:
            return None
        model = messages[0]
        others = {each.name for each in self.parameters if each is not model}
        # If a field has the name of another parameter, that name would be ambiguous.
        return model if others.isdisjoint(message_fields(model.type)) else None

    def _model_candidates(self) -> Sequence[Parameter]:
        return [each for each in self.parameters if marker_of(each)[0] == "Query"]

    @property
    def others(self) -> list[Parameter]:
        """The parameters except for the `model`."""
        return [each for each in self.parameters if each is not self.model]

    @property
    def model_fields(self) -> list[Parameter]:
        """The fields of the `model`, named as callers should send them."""
        if self.model is None:
            return []
        fields = message_shapes(self.model.type)[0].fields
        return [Parameter((*each.aliases, each.name)[0], each.type, each.default) for each in fields]

    @property
    def fields(self) -> list[Parameter]:
        """The parameters as callers see them, with the `model` replaced by its fields."""
        return [*self.model_fields, *self.others]

    @functools.cached_property
    def types(self) -> dict[str, Any]:
        """The declared type for each name that is read, including the aliases of the model's fields."""
        types = {each.name: each.type for each in self.parameters}
        if self.model is not None:
            types |= {name: field.type for name, field in message_fields(self.model.type).items()}
        return types


def _is_single_message(parameter: Parameter) -> bool:
    declared = parameter.type
    return url_style(declared) == "json" and len(message_shapes(declared)) == 1 and not file_type(declared)


class ModelReader:
    """Collects the fields of a message from a query string or a form.

    Attributes:
        reads_extra: Whether names that are not fields can affect the message or its validation.
    """

    def __init__(self, model: Parameter, others: Sequence[Parameter], *, is_form: bool) -> None:
        self._model = model
        self._other_names = [each.name for each in others]
        self._is_form = is_form
        declared = model.type
        checks_extra = any(shape.closed or shape.allows_extra for shape in message_shapes(declared))
        self.reads_extra = checks_extra or validates_input(declared)
        # Maps a name that the message would ignore to the names that the caller must use instead.
        self._replacement_names = _replacement_names(declared, self.reads_extra)
        in_model = isinstance(message_nodes(declared)[0], PydanticClass)
        self._readers = {
            name: text_reader(
                Parameter(name, field.type),
                is_field=True,
                is_raw=validates_input(declared, field.name),
                in_model=in_model,
            )
            for name, field in message_fields(declared).items()
        }

    def joined(self, texts: Texts) -> Texts:
        """Return the same values, with the fields of the message joined into one JSON parameter."""
        # Separate the values of the method's other parameters from the values that may belong to the message.
        others = {name: texts[name] for name in self._other_names if name in texts}
        own = {name: values for name, values in texts.items() if name not in others}
        name = self._model.name
        named = self._named_fields(own)
        if name in own and name not in named:  # the message is already JSON
            if named:
                raise MessageError(f"{name}: pass this parameter either as JSON or as fields, not both")
            return {**texts}
        fields = self._fields(own, named)
        if fields and not named and self._have_no_effect(fields):
            fields = {}  # unknown names must not replace the parameter's default
        if fields or self._model.default is REQUIRED:
            return {name: [encode_json(fields).decode()], **others}
        return others

    def _named_fields(self, texts: Texts) -> set[str]:
        """Return the names in a request that are fields of the message."""
        named = self._readers.keys() & texts.keys()
        name = self._model.name
        # If the parameter `filter` has a field `filter`, then `?filter=...` could be the field or the whole message.
        # It is the whole message if the value is a JSON object whose keys are all fields. In a form, it is the field.
        if named == {name} and not self._is_form:
            keys = object_members(texts[name][0], is_msgpack=False)
            if keys is not None and keys.keys() <= self._readers.keys():
                return set()
        return named

    def _fields(self, texts: Texts, named: set[str]) -> dict[str, Any]:
        """Return the members of the message's JSON object."""
        for name in texts:
            if (accepted := self._replacement_names.get(name)) and named.isdisjoint(accepted):
                raise MessageError(f"{name}: pass this field as {accepted[0]!r}")
        fields = {}
        for name, values in texts.items():
            if name in self._readers:
                fields[name] = self._readers[name](values)
            elif self.reads_extra and (self._is_form or name != "access_token"):
                # In a query string, "access_token" is a credential, so it never becomes an extra field.
                fields[name] = values[0] if len(values) == 1 else values
        return fields

    def _have_no_effect(self, fields: dict[str, Any]) -> bool:
        """Return whether a message with these members equals an empty one."""
        with contextlib.suppress(MessageError):
            return bool(
                _without_unset_fields(self._decode(encode_json(fields)))
                == _without_unset_fields(self._decode(b"{}"))
            )
        return False

    @functools.cached_property
    def _decode(self) -> Callable[[bytes], Any]:
        return plan_of(self._model.type).json_decoder()


def _replacement_names(declared: object, reads_extra: bool) -> dict[str, Sequence[str]]:
    """Map each name that a message would silently ignore to the names that the message accepts for that field."""
    fields = message_fields(declared)
    config = config_of(json_members(node_of(declared))[0].cls)
    names: dict[str, Sequence[str]] = {}
    if not (reads_extra or config.get("validate_by_name", config.get("populate_by_name"))):
        # A field that has aliases is only read under those, so its Python name would be ignored.
        names = {name: field.aliases for name, field in fields.items()}
    for name, field in fields.items():
        # The opposite case: a dataclass ignores the alias in `Query(alias="q")`, which only pydantic models apply. The
        # caller must then use the field's name instead of "q".
        alias = getattr(marker_of(Parameter(name, field.type))[1], "alias", None)
        if alias and alias not in fields:
            names[alias] = (name,)
    return names


def _without_unset_fields(value: Any) -> Any:
    # Omit a model's unset fields, because a default from a factory, such as a timestamp, can differ each time.
    return value.model_dump(exclude_unset=True) if hasattr(value, "model_dump") else value


def field_owners(parameters: Sequence[Parameter], taken: Collection[str]) -> dict[str, str]:
    """Return the name of the parameter that each message field belongs to, except for the names in `taken`."""
    messages = [each for each in parameters if not file_type(each.type)]
    return {name: each.name for each in messages for name in message_fields(each.type) if name not in taken}


def parse_query(query: str) -> dict[str, list[str]]:
    """Return the values of each parameter in a query string. Raises MessageError."""
    texts: dict[str, list[str]] = {}
    try:
        for name, text in parse_text_pairs(query):
            texts.setdefault(name, []).append(text)
    except ValueError:
        raise MessageError("the query string is not valid percent-encoded UTF-8") from None
    return texts
