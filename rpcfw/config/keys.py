"""Matches the keys of a document to the fields of a settings class, and finds the values that are secret."""

from __future__ import annotations

import difflib
import re
import types
from collections.abc import Iterator, Mapping
from typing import Annotated, Any, Union, get_args, get_origin

from pydantic import AliasChoices, AliasPath, RootModel
from pydantic.fields import FieldInfo

from rpcfw.config.source import ConfigError, FileValue

Key = tuple[str | int, ...]
_SECRET_NAME = re.compile(
    r"passw|passphrase|secret|credential|authorization|cookie|(tokens?|pwd|(^|_)pass|(_|api)keys?)$"
)


def folded(key: object) -> str:
    """Return the form in which keys are compared: without letter case, and with underscores for hyphens."""
    return str(key).casefold().replace("-", "_")


def dotted(key: Key) -> str:
    """Return a key as it is shown to the user."""
    return ".".join(map(str, key))


def leaves(value: Any, key: Key = ()) -> Iterator[tuple[Key, Any]]:
    """Yield the key and value of everything in a document that is not a table with entries."""
    if isinstance(value, dict) and (value or not key):
        for name, item in value.items():
            yield from leaves(item, (*key, name))
    else:
        yield key, value


def names_of(name: str, field: FieldInfo) -> list[str]:
    """Return the keys that set a field, starting with the one that pydantic prefers."""
    alias = field.validation_alias or field.alias or name
    choices = alias.choices if isinstance(alias, AliasChoices) else [alias]
    plain = [choice for choice in choices if isinstance(choice, str)]
    return [*plain, name] if plain else []


def is_secret(name: object, field: FieldInfo | None = None) -> bool:
    """Return whether the name or declaration of a setting marks it as secret."""
    is_declared = field is not None and (not field.repr or "Secret" in repr(field.annotation))
    return is_declared or _SECRET_NAME.search(folded(name)) is not None


def select(document: dict[str, Any], section: list[str], source: str) -> dict[str, Any]:
    """Return the table at `section`, or an empty table. Raises ConfigError if it is not a table."""
    for part in section:
        found = [value for key, value in document.items() if folded(key) == folded(part)]
        if len(found) > 1 or not all(isinstance(value, dict | None) for value in found):
            raise ConfigError(source, part, "expected exactly one table with this name")
        if not found and section[0] == "rpcfw":
            for near in difflib.get_close_matches(part, list(document), 1, 0.8):
                raise ConfigError(source, near, f"unknown key; did you mean {part}?")
        document = (found[0] if found else None) or {}
    return document


class KeyMatcher:
    """Rewrites the keys of one source to the names that pydantic expects, so that sources can be merged.

    Args:
        source: The name of the source, for errors.
        secrets: Receives the text of each secret value.
        is_strict: Whether unknown keys are errors in models that do not configure `extra`.
    """

    def __init__(self, source: str, secrets: set[str], *, is_strict: bool) -> None:
        self._source, self._secrets, self._is_strict = source, secrets, is_strict

    def match(self, value: Any, hint: Any, key: Key, *, hidden: bool = False) -> Any:
        """Return `value`, of the type `hint`, with rewritten keys. Raises ConfigError for an unknown key."""
        if value is None and (get_origin(hint) is dict or hasattr(hint, "__pydantic_fields__")):
            value = {}  # a YAML table whose entries are all commented out
        hint = _unwrapped(hint)
        arguments, origin = get_args(hint), get_origin(hint)
        if isinstance(value, dict):
            if hasattr(hint, "__pydantic_fields__") and not issubclass(origin or hint, RootModel):
                return self._match_model(value, hint, key, hidden)
            inner = arguments[-1] if isinstance(origin, type) and issubclass(origin, Mapping) else None
            return {
                name: self.match(item, inner, (*key, name), hidden=hidden or is_secret(name))
                for name, item in value.items()
            }
        if isinstance(value, list):
            inner = arguments[0] if len(arguments) == 1 or ... in arguments else None
            return [self.match(item, inner, (*key, at), hidden=hidden) for at, item in enumerate(value)]
        if hidden or isinstance(value, FileValue):
            self._secrets.add(str(value))
        return str(value) if type(value) is FileValue else value

    def _match_model(self, table: dict[str, Any], model: Any, key: Key, hidden: bool) -> dict[str, Any]:
        fields: dict[str, FieldInfo] = model.__pydantic_fields__
        known: dict[str, tuple[str, FieldInfo | None]] = {}
        for name, declared in fields.items():
            for alias in getattr(declared.validation_alias, "choices", [declared.validation_alias]):
                if isinstance(alias, AliasPath):
                    known.setdefault(str(alias.path[0]), (str(alias.path[0]), None))
            names = names_of(name, declared)
            known |= dict.fromkeys(names, (names[0], declared))
        loose = {folded(name): entry for name, entry in known.items()}
        extra = getattr(model, "model_config", {}).get("extra") or ("forbid" if self._is_strict else "ignore")
        if any(each.info.mode != "after" for each in model.__pydantic_decorators__.model_validators.values()):
            extra = "allow"  # the validator may accept other keys
        result: dict[str, Any] = {}
        for written, value in table.items():
            entry = known.get(written) or loose.get(folded(written))
            if entry is None and (extra == "forbid" or str(written).startswith("_")):
                if extra == "ignore":
                    continue
                near = difflib.get_close_matches(folded(written), loose, 1)
                hint = f"did you mean {loose[near[0]][0]}?" if near else f"expected one of {', '.join(known)}"
                if (
                    key[-2:-1] == ("services",)
                    and isinstance(value, dict)
                    and (not near or written[:1].isupper())
                ):
                    hint = f'put a name with dots in quotes: "{key[-1]}.{written}"'
                raise ConfigError(self._source, dotted((*key, written)), f"unknown key; {hint}")
            name, field = entry or (written, None)
            if name in result:
                raise ConfigError(self._source, dotted((*key, written)), f"{name} is set twice; remove one")
            is_hidden = hidden or is_secret(name, field) or is_secret(written)
            result[name] = self.match(value, field and field.annotation, (*key, name), hidden=is_hidden)
        return result


def _unwrapped(hint: Any) -> Any:
    """Return the type inside `Annotated` and `Optional`, or None for any other union."""
    if get_origin(hint) is Annotated:
        return _unwrapped(get_args(hint)[0])
    if get_origin(hint) in (Union, types.UnionType):
        members = [member for member in get_args(hint) if member is not type(None)]
        return _unwrapped(members[0]) if len(members) == 1 else None
    return hint
