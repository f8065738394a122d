"""Matches the keys of a document to the fields of a settings class, and finds the values that are secret."""

from __future__ import annotations

import contextlib
import dataclasses
import difflib
import functools
import re
from collections.abc import Callable, Collection, Iterator, Mapping
from decimal import Decimal
from typing import Annotated, Any, get_type_hints

from pydantic import AliasChoices, AliasPath, RootModel, SecretBytes
from pydantic.fields import FieldInfo

from rpcfw._core.hints import UnresolvedAnnotation, aliased, alternatives_of, arguments_of, class_of, is_alias
from rpcfw._core.text.logs import get_logger
from rpcfw.config.source import BinaryValue, ConfigError, FileValue, merged
from rpcfw.config.values import CommentedOut, FlatKey, WrittenFloat

Key = tuple[str | int, ...]
_SECRET_NAME = re.compile(
    r"passw|passphrase|secret|credential|authorization|cookie|(tokens?|pwd|(^|_)pass|(_|api)keys?)$"
)


@functools.lru_cache(4096)
def warn_once(source: str, key: str, reason: str) -> None:
    """Log a probable error that a correct configuration may also contain."""
    get_logger("rpcfw.config").warning("%s", ConfigError(source, key, reason))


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


def select(
    document: dict[str, Any], section: list[str], source: str, typos: list[ConfigError] | None = None
) -> dict[str, Any]:
    """Return the table at `section`, or an empty table. Adds anagrams to `typos`, and raises other errors."""
    for depth, part in enumerate(section):
        document = _nested(document, [folded(part)], source, tuple(section[:depth]))
        found = [value for key, value in document.items() if folded(key) == folded(part)]
        if len(found) > 1 or not all(isinstance(value, dict | None) for value in found):
            raise ConfigError(source, part, "expected exactly one table with this name")
        others = [] if found else [folded(key).partition(".")[0] for key in document]
        is_own = section[0] == "rpcfw"
        for near in difflib.get_close_matches(folded(part), others, 1, 0.8 if is_own else 0.75):
            error = ConfigError(source, near, f"unknown key; did you mean {part}?")
            if is_own:
                raise error
            if typos is not None and near.isalpha() and sorted(near) == sorted(folded(part)):
                typos.append(error)
            warn_once(source, near, f"ignored; did you mean {part}?")  # it may belong to another program
        document = (found[0] if found else None) or {}
    return document


def _nested(table: dict[str, Any], names: Collection[str], source: str, key: Key) -> dict[str, Any]:
    """Return a copy in which flat keys such as "database.host" are moved into the tables called `names`."""
    result = dict(table)
    spellings = {folded(written): written for written in table}
    for written in table:
        head, _, rest = str(written).partition(".")
        if not rest or folded(head) not in names or folded(written) in names:
            continue
        if folded(dotted((*key, written, ""))).startswith("rpcfw.rules."):  # service names contain dots
            raise ConfigError(source, dotted((*key, written)), "write traffic rules as nested tables")
        head = spellings.setdefault(folded(head), head)
        old, new = result.get(head) or {}, {FlatKey(rest) if "." in rest else rest: result.pop(written)}
        if not isinstance(old, dict) or merged(old, new) != merged(new, old):
            raise ConfigError(source, dotted((*key, written)), "this key is set twice; remove one")
        result[head] = merged(old, new)
    return result


@dataclasses.dataclass
class KeyMatcher:
    """Rewrites the keys of one source to the names that pydantic expects, so that sources can be merged.

    Args:
        source: The name of the source, for errors.
        secrets: Receives the text of each secret value.
        types_at: Returns the declared types of a key.
        is_strict: Whether unknown keys are errors in models that do not configure `extra`.
    """

    source: str
    secrets: set[str] = dataclasses.field(repr=False)
    types_at: Callable[[Key], list[Any]]
    is_strict: bool

    def match(self, value: Any, hint: Any, key: Key, *, hidden: bool = False) -> Any:
        """Return `value`, of the type `hint`, with rewritten keys. Raises ConfigError for an unknown key."""
        value = None if isinstance(value, CommentedOut) else value
        is_typed_table = hint is not dict and class_of(hint) is dict
        if value is None and (is_typed_table or hasattr(hint, "__pydantic_fields__")):
            value = {}  # a YAML table whose entries are all commented out
        declared, hint = hint, unwrapped(hint)
        arguments, origin = arguments_of(hint), class_of(hint)
        if isinstance(value, dict):
            if hasattr(hint, "__pydantic_fields__") and not issubclass(origin, RootModel):
                return self._match_model(value, hint, key, hidden)
            is_mapping = isinstance(origin, type) and issubclass(origin, Mapping)
            inner = arguments[-1] if is_mapping and arguments else None
            fields = _field_types(declared)
            match = dataclasses.replace(self, is_strict=self.is_strict and not fields).match
            unset = {folded(name): name for name in fields if name not in value}
            heads = {folded(name).partition(".")[0] for name in value if isinstance(name, FlatKey)}
            if any(Any in self.types_at((*key, head)) for head in heads):
                raise ConfigError(self.source, dotted(key), "a dotted key is ambiguous; use nested tables")
            value = _nested(value, heads if _is_table(inner) else {*map(folded, fields)}, self.source, key)
            names = [name if name in fields else unset.pop(folded(name), name) for name in value]
            names = [str(name) if isinstance(name, FlatKey) else name for name in names]
            return {
                name: match(item, fields.get(name, inner), (*key, name), hidden=hidden or is_secret(name))
                for name, item in zip(names, value.values(), strict=True)
            }
        if isinstance(value, list):
            inner = arguments[0] if len(arguments) == 1 or ... in arguments else None
            return [self.match(item, inner, (*key, at), hidden=hidden) for at, item in enumerate(value)]
        if isinstance(value, WrittenFloat):
            kinds, exact = self.types_at(key), Decimal(value.text)
            is_plain = float in kinds or Any in kinds or (int in kinds and exact == exact.to_integral_value())
            value = exact if Decimal in kinds and not is_plain else float(value)
        if isinstance(value, BinaryValue):
            if hint not in (bytes, SecretBytes, None):
                raise ConfigError(self.source, dotted(key), "not text; save it as UTF-8, or declare bytes")
            value, hidden = bytes.fromhex(value), True
        if hidden or isinstance(value, FileValue):
            self.secrets.add(str(value))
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
        extra = getattr(model, "model_config", {}).get("extra") or ("forbid" if self.is_strict else "ignore")
        tables = {
            name for name, (_, field) in loose.items() if "." in name or _is_table(field and field.annotation)
        }
        if any(each.info.mode != "after" for each in model.__pydantic_decorators__.model_validators.values()):
            extra = "allow"  # the validator may accept other keys, so undeclared ones stay flat
            tables |= {
                name
                for name in map(folded, table)
                if "." in name and not types_at(model, tuple(name.split(".")))
            }
        table = _nested(table, tables, self.source, key)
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
                raise ConfigError(self.source, dotted((*key, written)), f"unknown key; {hint}")
            if entry is None and self.is_strict and extra == "ignore":
                for meant in difflib.get_close_matches(folded(written), loose, 1, 0.85):
                    warn_once(self.source, dotted((*key, written)), f"ignored; did you mean {meant}?")
            name, field = entry or (written, None)
            is_hidden = hidden or is_secret(name, field) or is_secret(written)
            matched = self.match(value, field and field.annotation, (*key, name), hidden=is_hidden)
            is_empty = isinstance(value, CommentedOut) or (isinstance(matched, dict) and not matched)
            if field and is_empty and _keeps_default(field, value):
                continue
            if name in result:
                raise ConfigError(self.source, dotted((*key, written)), f"{name} is set twice; remove one")
            result[name] = matched
        return result


def types_at(hint: Any, key: Key) -> list[Any]:
    """Return the types that `hint` declares at `key`, through unions, aliases and root models."""
    found: list[Any] = []
    for kind in _members(hint):
        arguments, origin = arguments_of(kind), class_of(kind)
        if is_alias(kind) or hasattr(kind, "__supertype__"):
            with contextlib.suppress(UnresolvedAnnotation):
                found += types_at(aliased(kind) if is_alias(kind) else kind.__supertype__, key)
        elif getattr(kind, "__pydantic_root_model__", False):
            found += types_at(kind.model_fields["root"].annotation, key)
        elif not key or kind is Any:
            found.append(kind)
        elif fields := _field_types(kind):
            name = key[0] if key[0] in fields else {folded(each): each for each in fields}.get(folded(key[0]))
            found += types_at(fields[str(name)], key[1:]) if name else []
        elif origin is tuple and isinstance(at := key[0], int):
            found += types_at(dict(enumerate(arguments)).get(0 if ... in arguments else at, Any), key[1:])
        elif origin is dict or (arguments and isinstance(origin, type)):
            found += types_at(arguments[-1] if arguments else Any, key[1:])
    return found


def _is_table(hint: Any) -> bool:
    kinds = [class_of(member) for member in _members(hint)]
    return any(kind in (dict, Mapping) or _field_types(kind) for kind in kinds)


def _keeps_default(field: FieldInfo, empty: object) -> bool:
    """Return whether an empty table sets nothing. Otherwise, `{}` clears a dict or enables an optional table."""
    if isinstance(empty, CommentedOut) and type(None) in arguments_of(field.annotation):
        return _is_table(field.annotation) and not field.is_required()
    is_unwritten = empty is None or isinstance(empty, CommentedOut)
    is_table = _is_table(field.annotation) if is_unwritten else bool(_field_types(field.annotation))
    return field.default is not None and not field.is_required() and is_table


def _field_types(hint: Any) -> dict[str, Any]:
    """Return the type of each key of a model, dataclass or TypedDict, or of a union of them."""
    found: dict[str, Any] = {}
    for member in _members(hint):
        own: dict[str, Any] = {}
        if class_of(member) in (dict, Mapping) or getattr(member, "__pydantic_root_model__", False):
            return {}
        if fields := getattr(member, "__pydantic_fields__", None):
            own = {key: field.annotation for name, field in fields.items() for key in names_of(name, field)}
        elif dataclasses.is_dataclass(member) or hasattr(member, "__required_keys__"):
            own = dict.fromkeys(getattr(member, "__annotations__", ()))
            with contextlib.suppress(NameError):
                own = get_type_hints(member)
        found |= {name: kind if found.get(name, kind) == kind else None for name, kind in own.items()}
    return found


def _members(hint: Any) -> list[Any]:
    """Return the members of a union other than None, without `Annotated`."""
    if class_of(hint) is Annotated:
        return _members(arguments_of(hint)[0])
    if len(alternatives := alternatives_of(hint)) > 1:
        return [each for member in alternatives for each in _members(member)]
    return [] if hint is type(None) else [hint]


def unwrapped(hint: Any) -> Any:
    """Return the type inside `Annotated` and `Optional`, or None for any other union."""
    return members[0] if len(members := _members(hint)) == 1 else None
