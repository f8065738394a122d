"""Merges documents with the environment, validates the result, and records the source of each value."""

from __future__ import annotations

import dataclasses
import functools
import os
import re
from collections.abc import Sequence
from typing import Any, Generic, NamedTuple, TypeVar

import pydantic_settings as settings
from pydantic import BaseModel, ValidationError
from pydantic_core import to_jsonable_python
from pydantic_settings.sources.utils import parse_env_vars

from rpcfw.config.keys import Key, KeyMatcher, dotted, folded, is_secret, leaves, names_of, select
from rpcfw.config.source import ConfigError, FileValue, Variable, merged

T = TypeVar("T", bound=BaseModel)
Layer = tuple[str, dict[str, Any]]
"""The name of a source, and its document."""
_MASK = "***"
_QUOTED_ERRORS = ("int_", "float_", "bool_", "finite_", "greater_", "less_", "literal_", "enum")
"""The types of pydantic errors that quote the value. They concern fields that do not hold free text."""
_CREDENTIALS = (
    r"(://[^:/@\s]*:)(?:\S*|[^@/]*)(?=@)",  # SQLAlchemy accepts passwords that are not percent-encoded
    r"(https?://)[^:/@\s]+(?=@)",
    r"(?i)((?:password|pwd|secret|token|key)(?:=|%3D))(?:'[^']*'|\{[^}]*\}|[^&;\s]+)",
)


class Setting(NamedTuple):
    """One value of a configuration, with its dotted key and the name of its source. Secrets are masked."""

    key: str
    value: Any
    source: str


class Snapshot(Generic[T]):
    """One validated version of a configuration. Creating it raises ConfigError if the documents are invalid.

    Attributes:
        value: The instance of the settings class.
    """

    def __init__(
        self, model: type[T], section: str, documents: Sequence[Layer], overrides: dict[str, Any]
    ) -> None:
        self._model = model
        self._section = section.split(".") if section else []
        self._secrets: set[str] = set()
        self._layers: list[Layer] = []
        below, above = self._sources_of_class()
        for name, values in below:
            self._add(name, values, is_strict=False)
        for name, document in documents:
            self._add_document(name, document)
        for name, values in above:
            self._add(name, values, is_strict=False)
        self._add("command line", overrides)
        self._secrets.discard("")
        self.value = self._validate()

    def explain(self) -> list[Setting]:
        """Return every value with its source."""
        return [
            Setting(dotted((*self._section, *key)), value, self._source_of(key) or "default")
            for key, value in leaves(self._masked(self.value))
        ]

    def _add(self, name: str, values: dict[str, Any], *, is_strict: bool = True) -> None:
        if values:
            matcher = KeyMatcher(name, self._secrets, is_strict=is_strict)
            self._layers.append((name, matcher.match(values, self._model, tuple(self._section))))

    def _add_document(self, name: str, document: dict[str, Any]) -> None:
        variables = {key: value for key, value in document.items() if isinstance(value, Variable)}
        self._add_tables(name, {key: value for key, value in document.items() if key not in variables})
        prefix = folded(self._model.model_config.get("env_prefix", ""))
        for variable, value in variables.items():
            is_file, key = isinstance(value, FileValue), folded(variable)
            source = os.path.join(name, variable) if is_file else name
            spellings = [variable, prefix + variable] if is_file else [variable]
            if values := self._as_variable(source, spellings, value):
                self._add(source, values)
                continue
            if key.startswith("rpcfw_") and "__" not in key:
                continue  # such as RPCFW_CORE
            if key.startswith("rpcfw_"):
                path = ["rpcfw", key.removeprefix("rpcfw_").lstrip("_")]
            elif prefix and key.startswith(prefix):
                path = [*self._section, key.removeprefix(prefix)]
            elif is_file or not prefix:
                path = [key]
            else:
                continue  # meant for another program
            if value:
                nested: Any = value if is_file else str(value)
                for part in reversed(re.split(r"\.|__", ".".join(path))):
                    nested = {part: nested}
                self._add_tables(source, nested)

    def _add_tables(self, name: str, document: dict[str, Any]) -> None:
        if not self._section:
            document = {key: value for key, value in document.items() if folded(key) != "rpcfw"}
        self._add(name, select(document, self._section, name))

    def _as_variable(self, source: str, spellings: list[str], value: str) -> dict[str, Any]:
        """Return the settings that an environment variable with one of these names would set."""
        if not issubclass(self._model, settings.BaseSettings):
            return {}
        reader = settings.EnvSettingsSource(self._model)
        options = bool(reader.case_sensitive), bool(reader.env_ignore_empty), reader.env_parse_none_str
        reader.env_vars = parse_env_vars(dict.fromkeys(spellings, str(value)), *options)
        values = _evaluate(source, reader)
        if values and isinstance(value, FileValue):
            self._secrets.add(str(value))
        return values

    def _sources_of_class(self) -> tuple[list[Layer], list[Layer]]:
        """Read the class's own sources. Returns those below the documents, and the environment and those above."""
        model = self._model
        if not issubclass(model, settings.BaseSettings):
            return [], []
        arguments = settings.InitSettingsSource(model, {})
        environment = settings.EnvSettingsSource(model)
        dotenv, secrets = settings.DotEnvSettingsSource(model), settings.SecretsSettingsSource(model)
        sources = model.settings_customise_sources(model, arguments, environment, dotenv, secrets)
        if arguments not in sources:
            raise TypeError(f"{model.__name__}.settings_customise_sources must return init_settings")
        names: dict[object, str] = {environment: "environment", dotenv: "env_file", secrets: "secrets_dir"}
        named = [(names.get(source, type(source).__name__), source) for source in sources]
        layers = [(name, _evaluate(name, source)) for name, source in named]
        split = sources.index(environment if environment in sources else arguments) + 1
        return layers[split:][::-1], layers[:split][::-1]

    def _validate(self) -> T:
        values: dict[str, Any] = functools.reduce(merged, (values for _, values in self._layers), {})
        key: Key = ()
        try:
            return self._model(**values)
        except ValidationError as error:
            first = error.errors()[0]
            key = tuple(part for part in first["loc"] if part != "[key]")
            given, reason = first["input"], first["msg"].removeprefix("Value error, ")
            if first["type"] == "missing":
                reason = "this setting is required"
            elif first["type"] == "string_type" and isinstance(given, int | float):
                reason += "; put the value in quotes"
            elif first["type"].startswith(_QUOTED_ERRORS) and isinstance(given, str | int | float):
                reason += "" if str(given) in self._secrets or len(str(given)) > 80 else f", got {given!r}"
        except Exception as error:  # pydantic passes on most exceptions from validators
            reason = f"{type(error).__name__}: {error}"
        for secret in sorted(self._secrets, key=len, reverse=True):
            # A short secret is only replaced as a whole word, to keep the message readable.
            edge = r"\b" if len(secret) < 4 else ""
            for form in (secret, repr(secret)[1:-1]):
                reason = re.sub(edge + re.escape(form) + edge, _MASK, reason)
        everything = ", ".join(dict.fromkeys(name for name, _ in self._layers)) or self._model.__name__
        # Raised outside the handler, because the ValidationError holds the secrets.
        raise ConfigError(
            self._source_of(key) or everything, dotted((*self._section, *key)), _scrubbed(reason)
        )

    def _source_of(self, key: Key) -> str:
        for name, values in reversed(self._layers if key else []):
            found: Any = values
            for part in key:
                if not isinstance(found, dict):
                    return name
                if part not in found and str(part) not in found:
                    break
                found = found.get(part, found.get(str(part)))
            else:
                return name
        return ""

    def _masked(self, value: Any, hidden: bool = False) -> Any:
        if isinstance(value, BaseModel):
            fields = type(value).model_fields
            return {
                (names_of(name, fields[name]) or [name])[0] if name in fields else name: self._masked(
                    item, hidden or is_secret(name, fields.get(name))
                )
                for name, item in value
            }
        if dataclasses.is_dataclass(value):
            value = {
                field.name: getattr(value, field.name) for field in dataclasses.fields(value) if field.repr
            }
        if isinstance(value, tuple) and hasattr(value, "_fields"):  # such as sqlalchemy.URL
            value = dict(zip(getattr(value, "_fields", ()), value, strict=True))
        if isinstance(value, dict):
            return {str(name): self._masked(item, hidden or is_secret(name)) for name, item in value.items()}
        if isinstance(value, list | tuple | set | frozenset):
            return [self._masked(item, hidden) for item in value]
        if value is None or isinstance(value, bool):
            return value
        plain = to_jsonable_python(value, bytes_mode="base64", inf_nan_mode="strings", serialize_unknown=True)
        if (
            hidden
            or hasattr(value, "get_secret_value")
            or (isinstance(plain, str) and plain in self._secrets)
        ):
            return _MASK
        return _scrubbed(plain) if isinstance(plain, str) else plain


def _scrubbed(text: str) -> str:
    for pattern in _CREDENTIALS:
        text = re.sub(pattern, rf"\1{_MASK}", text)
    return text


def _evaluate(name: str, source: settings.PydanticBaseSettingsSource) -> dict[str, Any]:
    try:
        return source()
    except settings.SettingsError as error:
        field = re.search(r'parsing value for field "(.*?)"', str(error))
        key, reason = (field[1], 'expected JSON, such as ["a", "b"]') if field else ("", str(error))
    raise ConfigError(name, key, reason)
