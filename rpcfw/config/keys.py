"""Matches the keys of a document to the fields of a settings class, and finds the values that are secret.

Sources spell one setting in different ways: `pool-size` or `POOL_SIZE`, an alias or the field's name, a nested table or
a flat key such as "database.host". One source can only override another after both use the same spelling.

The keys inside the table that an `AliasPath` names must be spelled exactly.

If `AliasChoices` contains an `AliasPath`, use the same choice in every source. As in pydantic-settings, different
choices do not override each other, and can fail validation.
"""

import contextlib
import dataclasses
import difflib
import functools
import re
from collections.abc import Callable, Collection, Iterator, Mapping
from decimal import Decimal
from typing import Annotated, Any, NamedTuple

from pydantic import AliasChoices, AliasPath, RootModel, SecretBytes
from pydantic.fields import FieldInfo
from pydantic_core import PydanticUndefined

from rpcfw._core.hints import (
    Unresolved,
    UnresolvedAnnotation,
    aliased,
    alternatives_of,
    arguments_of,
    class_of,
    field_hints,
    is_alias,
)
from rpcfw._core.text.logs import get_logger
from rpcfw.config.source import BinaryValue, ConfigError, FileValue, merged
from rpcfw.config.values import CommentedOut, FlatKey, WrittenFloat

Key = tuple[str | int, ...]
_SECRET_NAME = re.compile(
    r"passw|passphrase|secret|credential|authorization|cookie|(tokens?|pwd|(^|_)pass|(_|api)keys?)$"
)


@functools.lru_cache(4096)
def warn_once(source: str, key: str, reason: str) -> None:
    """Log a probable error that a correct configuration may also contain.

    The cache suppresses the same warning on later reloads.
    """
    get_logger("rpcfw.config").warning("%s", ConfigError(source, key, reason))


def folded(key: object) -> str:
    """Return the form in which keys are compared: without letter case, and with underscores for hyphens."""
    return str(key).casefold().replace("-", "_")


def dotted(key: Key) -> str:
    """Return a key as it is shown to the user."""
    return ".".join(map(str, key))


def leaves(value: Any, key: Key = ()) -> Iterator[tuple[Key, Any]]:
    """Yield the key and value of everything in a document that is not a table with entries."""
    is_root = not key  # an empty document has no leaves, whereas an empty table inside one is a leaf
    if isinstance(value, dict) and (value or is_root):
        for name, item in value.items():
            yield from leaves(item, (*key, name))
    else:
        yield key, value


def names_of(name: str, field: FieldInfo) -> list[str]:
    """Return the keys that set a field, starting with the one that pydantic prefers."""
    alias = field.validation_alias or field.alias or name
    choices = alias.choices if isinstance(alias, AliasChoices) else [alias]
    plain = [choice for choice in choices if isinstance(choice, str)]
    # A field that only has `AliasPath` aliases has no key of its own.
    return [*plain, name] if plain else []


def paths_of(field: FieldInfo) -> list[AliasPath]:
    """Return the aliases that read a field from inside a table or a list."""
    alias = field.validation_alias
    if isinstance(alias, AliasChoices):
        return [choice for choice in alias.choices if isinstance(choice, AliasPath)]
    return [alias] if isinstance(alias, AliasPath) else []


def is_secret(name: object, field: FieldInfo | None = None) -> bool:
    """Return whether the name or declaration of a setting marks it as secret."""
    is_declared = field is not None and (not field.repr or "Secret" in repr(field.annotation))
    return is_declared or _SECRET_NAME.search(folded(name)) is not None


def select(
    document: dict[str, Any], section: list[str], source: str, typos: list[ConfigError] | None = None
) -> dict[str, Any]:
    """Return the table at `section`, or an empty table. Raises ConfigError if it is repeated or is not a table.

    If the table is missing, a similar name may be a typo. That is an error for rpcfw's own tables, and otherwise a
    warning. A name with the same letters in another order is also added to `typos`, for the caller to raise.
    """
    for depth, part in enumerate(section):
        document = _nested(document, [folded(part)], source, tuple(section[:depth]))
        found = [value for key, value in document.items() if folded(key) == folded(part)]
        if len(found) > 1 or not all(isinstance(value, dict | None) for value in found):
            raise ConfigError(source, part, "expected exactly one table with this name")
        others = [] if found else [folded(key).partition(".")[0] for key in document]
        is_rpcfw_table = section[0] == "rpcfw"
        # A match is fatal for rpcfw's own tables, so it must be closer. "rpcwf" scores 0.8 for "rpcfw", and "shpo"
        # scores 0.75 for "shop".
        cutoff = 0.8 if is_rpcfw_table else 0.75
        if matches := difflib.get_close_matches(folded(part), others, n=1, cutoff=cutoff):
            near = matches[0]
            error = ConfigError(source, near, f"unknown key; did you mean {part}?")
            if is_rpcfw_table:
                raise error
            # `isalpha` excludes names such as "shard12" and "shard21", which can both be intended.
            if typos is not None and near.isalpha() and sorted(near) == sorted(folded(part)):
                typos.append(error)
            warn_once(source, near, f"ignored; did you mean {part}?")  # it may belong to another program
        document = (found[0] if found else None) or {}
    return document


def _nested(table: dict[str, Any], names: Collection[str], source: str, key: Key) -> dict[str, Any]:
    """Return a copy in which flat keys such as "database.host" are moved into the tables called `names`.

    A flat key that is itself in `names` stays as it is.
    """
    result = dict(table)
    spellings = {folded(written): written for written in table}
    for written in table:
        head, _, rest = str(written).partition(".")
        if not rest or folded(head) not in names or folded(written) in names:
            continue
        # Service names contain dots, so a flat key inside the traffic rules cannot be split reliably.
        if folded(dotted((*key, written))).split(".")[:2] == ["rpcfw", "rules"]:
            raise ConfigError(source, dotted((*key, written)), "write traffic rules as nested tables")
        head = spellings.setdefault(folded(head), head)
        old = result.get(head) or {}
        new = {FlatKey(rest) if "." in rest else rest: result.pop(written)}
        # The order of a merge only matters if both tables set the same key to different values.
        if not isinstance(old, dict) or merged(old, new) != merged(new, old):
            raise ConfigError(source, dotted((*key, written)), "this key is set twice; remove one")
        result[head] = merged(old, new)
    return result


class _KnownKey(NamedTuple):
    """The spelling of a key that pydantic expects, and its field. The first part of an `AliasPath` has no field."""

    name: str
    field: FieldInfo | None


class _ModelKeys:
    """The keys that a pydantic model or dataclass accepts.

    Attributes:
        extra: The treatment of other keys, as in pydantic: "allow", "ignore" or "forbid".
        paths: Each `AliasPath`, with the name and the declaration of its field.
    """

    def __init__(self, model: Any, *, is_strict: bool) -> None:
        self._model = model
        self._exact: dict[str, _KnownKey] = {}
        self.paths: list[tuple[AliasPath, str, FieldInfo]] = []
        for name, field in model.__pydantic_fields__.items():
            for alias in paths_of(field):
                self.paths.append((alias, name, field))
                first = str(alias.path[0])
                self._exact.setdefault(first, _KnownKey(first, None))
            if names := names_of(name, field):
                self._exact |= dict.fromkeys(names, _KnownKey(names[0], field))
        self._folded = {folded(name): known for name, known in self._exact.items()}
        # `_nested` splits "database.host" if "database" is in this set, unless "database.host" is in the set too.
        self._nesting_names = {
            name
            for name, (_, field) in self._folded.items()
            if "." in name or _is_table(field and field.annotation)
        }

        # A validator that receives the raw input may accept keys that the model does not declare.
        validators = model.__pydantic_decorators__.model_validators.values()
        self._validates_raw_input = any(validator.info.mode != "after" for validator in validators)
        if self._validates_raw_input:
            self.extra = "allow"
        else:
            default = "forbid" if is_strict else "ignore"
            self.extra = getattr(model, "model_config", {}).get("extra") or default

    def find(self, written: str) -> _KnownKey | None:
        """Return the key that a spelling refers to, preferring an exact match."""
        return self._exact.get(written) or self._folded.get(folded(written))

    def closest(self, written: str, cutoff: float = 0.6) -> str | None:
        """Return the folded form of the most similar known key, if any is similar enough."""
        matches = difflib.get_close_matches(folded(written), self._folded, n=1, cutoff=cutoff)
        return matches[0] if matches else None

    def nesting_names(self, table: dict[str, Any]) -> set[str]:
        """Return the `names` for `_nested`: the fields that are tables, and the dotted keys that must stay flat."""
        if not self._validates_raw_input:
            return self._nesting_names
        # A dotted key that leads to no declared field may be meant for the validator, so it stays as written.
        flat = [name for name in map(folded, table) if "." in name]
        undeclared = {name for name in flat if not types_at(self._model, tuple(name.split(".")))}
        return self._nesting_names | undeclared

    def advice(self, parent: Key, written: str, value: object) -> str:
        """Suggest a fix for the unknown key `written` in the table at `parent`."""
        near = self.closest(written)
        # Without quotes, TOML reads [services.shop.Orders] as a table Orders inside the service shop.
        is_table_in_service = parent[-2:-1] == ("services",) and isinstance(value, dict)
        if is_table_in_service and (near is None or written[:1].isupper()):
            return f'put a name with dots in quotes: "{parent[-1]}.{written}"'
        if near is not None:
            return f"did you mean {self._folded[near].name}?"
        return f"expected one of {', '.join(self._exact)}"


_cached_keys = functools.lru_cache(256)(_ModelKeys)


def _keys_of(model: Any, *, is_strict: bool = False) -> _ModelKeys:
    """Return the keys of a class. They are cached, because they are needed for each line of a .env file."""
    # The fields of an incomplete class change once pydantic has resolved their annotations.
    create = _cached_keys if getattr(model, "__pydantic_complete__", False) else _ModelKeys
    return create(class_of(model), is_strict=is_strict)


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
        """Return `value`, of the type `hint`, with rewritten keys. Raises ConfigError for an unknown key.

        `hidden` means that the value is a secret, or is part of one.
        """
        value = None if isinstance(value, CommentedOut) else value
        # This matches `dict[K, V]`. For a bare `dict` or an optional table, None is passed on unchanged.
        is_typed_table = hint is not dict and class_of(hint) is dict
        if value is None and (is_typed_table or hasattr(hint, "__pydantic_fields__")):
            value = {}  # a YAML table whose entries are all commented out
        bare = unwrapped(hint)
        if isinstance(value, dict):
            if hasattr(bare, "__pydantic_fields__") and not issubclass(class_of(bare), RootModel):
                return self._match_model(value, bare, key, hidden)
            return self._match_table(value, hint, key, hidden)
        if isinstance(value, list):
            arguments = arguments_of(bare)
            is_homogeneous = len(arguments) == 1 or ... in arguments  # list[T] or tuple[T, ...]
            item_type = arguments[0] if is_homogeneous else None
            return [self.match(item, item_type, (*key, at), hidden=hidden) for at, item in enumerate(value)]
        return self._match_scalar(value, bare, key, hidden)

    def _match_table(self, table: dict[str, Any], hint: Any, key: Key, hidden: bool) -> dict[str, Any]:
        """Match a mapping, a dataclass, a TypedDict or a union. Unknown keys are left for pydantic to check."""
        value_type = _mapping_value_type(unwrapped(hint))
        fields = _field_types(hint)
        # Inside a dataclass, a TypedDict or a union of classes, unknown keys are not errors by default, even in nested
        # models. Rejecting them would break existing configurations. A plain mapping has no `fields`, and stays strict.
        matcher = dataclasses.replace(self, is_strict=self.is_strict and not fields)
        # These fields do not appear in their exact spelling, so another spelling may set them.
        unset = {folded(name): name for name in fields if name not in table}
        # A `FlatKey` is the rest of a dotted key, such as "pool.size" from "engine.pool.size". Its head is "pool". With
        # the type `Any`, it could mean either {"pool.size": 5} or {"pool": {"size": 5}}.
        heads = {folded(name).partition(".")[0] for name in table if isinstance(name, FlatKey)}
        if any(Any in self.types_at((*key, head)) for head in heads):
            raise ConfigError(self.source, dotted(key), "a dotted key is ambiguous; use nested tables")
        # Split dotted keys at any head if the mapping's values are tables, and otherwise only at a declared field.
        subtables = heads if _is_table(value_type) else {*map(folded, fields)}
        result: dict[str, Any] = {}
        for written, value in _nested(table, subtables, self.source, key).items():
            name = written if written in fields else unset.pop(folded(written), written)
            if isinstance(name, FlatKey):
                name = str(name)  # it was not split, so it becomes an ordinary key
            is_hidden = hidden or is_secret(name)
            result[name] = matcher.match(value, fields.get(name, value_type), (*key, name), hidden=is_hidden)
        return result

    def _match_scalar(self, value: Any, hint: Any, key: Key, hidden: bool) -> Any:
        """Convert a parser's marker type to the value that the field expects, and record it if it is secret."""
        if isinstance(value, WrittenFloat):
            # A `Decimal` field gets the digits as written, because a float may have rounded them.
            kinds = self.types_at(key)
            exact = Decimal(value.text)
            takes_float = (
                float in kinds or Any in kinds or (int in kinds and exact == exact.to_integral_value())
            )
            value = exact if Decimal in kinds and not takes_float else float(value)
        if isinstance(value, BinaryValue):
            # A hint of None means that the type is unknown or a union, so pydantic decides.
            if hint not in (bytes, SecretBytes, None):
                raise ConfigError(self.source, dotted(key), "not text; save it as UTF-8, or declare bytes")
            value, hidden = bytes.fromhex(value), True
        # A file that holds one value may be a mounted secret, whatever its name.
        if hidden or isinstance(value, FileValue):
            self.secrets.add(str(value))
        return str(value) if type(value) is FileValue else value

    def _match_model(self, table: dict[str, Any], model: Any, key: Key, hidden: bool) -> dict[str, Any]:
        keys = _keys_of(model, is_strict=self.is_strict)
        table = _nested(table, keys.nesting_names(table), self.source, key)
        result: dict[str, Any] = {}
        for written, value in table.items():
            known = keys.find(written)
            if known is None and not self._keeps_unknown(keys, key, written, value):
                continue
            name, field = known or (written, None)
            is_hidden = hidden or is_secret(name, field) or is_secret(written)
            matched = self.match(value, field and field.annotation, (*key, name), hidden=is_hidden)
            is_empty = isinstance(value, CommentedOut) or (isinstance(matched, dict) and not matched)
            if field and is_empty and _keeps_default(field, value):
                continue
            if name in result:
                raise ConfigError(self.source, dotted((*key, written)), f"{name} is set twice; remove one")
            result[name] = matched
        self._record_secrets_at_paths(result, keys)
        return result

    def _record_secrets_at_paths(self, table: dict[str, Any], keys: _ModelKeys) -> None:
        """Record the secrets that a model reads with an `AliasPath`, whose keys may look harmless."""
        for alias, name, field in keys.paths:
            value = alias.search_dict_for_path(table)
            if value is not PydanticUndefined and is_secret(name, field):
                self.secrets.update(str(leaf) for _, leaf in leaves(value))

    def _keeps_unknown(self, keys: _ModelKeys, parent: Key, written: str, value: object) -> bool:
        """Return whether to pass an unknown key on to the model. Raises ConfigError if the key is forbidden."""
        shown = dotted((*parent, written))
        # pydantic-settings would take a key such as _env_file as one of its own options.
        is_reserved = str(written).startswith("_")
        if keys.extra == "ignore":
            if is_reserved:
                return False
            # This model permits other keys, so the cutoff is high enough to warn only about nearly identical names.
            if self.is_strict and (meant := keys.closest(written, cutoff=0.85)):
                warn_once(self.source, shown, f"ignored; did you mean {meant}?")
        elif keys.extra == "forbid" or is_reserved:
            raise ConfigError(self.source, shown, f"unknown key; {keys.advice(parent, written, value)}")
        return True


def types_at(hint: Any, key: Key) -> list[Any]:
    """Return the types that `hint` declares at `key`, through unions, aliases and root models."""
    found: list[Any] = []
    for kind in _members(hint):
        if is_alias(kind):
            with contextlib.suppress(UnresolvedAnnotation):
                found += types_at(aliased(kind), key)
        elif hasattr(kind, "__supertype__"):  # a `NewType`
            with contextlib.suppress(UnresolvedAnnotation):
                found += types_at(kind.__supertype__, key)
        elif getattr(kind, "__pydantic_root_model__", False):
            found += types_at(kind.model_fields["root"].annotation, key)
        elif not key or kind is Any:
            found.append(kind)
        elif hasattr(kind, "__pydantic_fields__"):
            found += _types_in_model(kind, key)
        elif fields := _field_types(kind):
            found += _types_in_fields(fields, key)
        else:
            found += _types_in_container(kind, key)
    return found


def _types_in_fields(fields: Mapping[str, Any], key: Key) -> list[Any]:
    """Return the types at `key` in a class with these fields. A name that is spelled exactly takes precedence."""
    if key[0] in fields:
        return types_at(fields[str(key[0])], key[1:])
    by_folded_name = {folded(name): hint for name, hint in fields.items()}
    if (name := folded(key[0])) in by_folded_name:
        return types_at(by_folded_name[name], key[1:])
    return []


def _types_in_container(hint: Any, key: Key) -> list[Any]:
    """Return the types at `key` in a collection, or an empty list for any other type."""
    arguments = arguments_of(hint)
    origin = class_of(hint)
    if origin is tuple and isinstance(key[0], int):
        position = 0 if ... in arguments else key[0]
        item_type = arguments[position] if 0 <= position < len(arguments) else Any
        return types_at(item_type, key[1:])
    if arguments and isinstance(origin, type):
        return types_at(arguments[-1], key[1:])
    if origin is dict:
        return types_at(Any, key[1:])
    return []


def _types_in_model(model: Any, key: Key) -> list[Any]:
    """Return the types at `key` in a pydantic model or dataclass. Fields that have an `AliasPath` take precedence."""
    keys = _keys_of(model)
    found: list[Any] = []
    for alias, _, field in keys.paths:
        depth = len(alias.path)
        if [*key[:depth]] == alias.path:
            found += types_at(field.annotation, key[depth:])
    known = keys.find(str(key[0]))
    if found or known is None or known.field is None:
        return found
    return types_at(known.field.annotation, key[1:])


def _mapping_value_type(hint: Any) -> Any:
    """Return the `V` of `Mapping[K, V]`, or None for any other type."""
    arguments, origin = arguments_of(hint), class_of(hint)
    is_mapping = isinstance(origin, type) and issubclass(origin, Mapping)
    return arguments[-1] if is_mapping and arguments else None


def _is_table(hint: Any) -> bool:
    kinds = [class_of(member) for member in _members(hint)]
    return any(kind in (dict, Mapping) or _field_types(kind) for kind in kinds)


def _keeps_default(field: FieldInfo, empty: object) -> bool:
    """Return whether to ignore an empty table, so that its field keeps the default.

    `empty` is the value as written: None, `CommentedOut` or `{}`. An explicit `{}` is not ignored if it clears a dict,
    or if it enables a table whose default is None.
    """
    # Commenting out the entries of an optional table keeps its default. Only an explicit `null` removes the table.
    if isinstance(empty, CommentedOut) and type(None) in arguments_of(field.annotation):
        return _is_table(field.annotation) and not field.is_required()
    has_no_value = empty is None or isinstance(empty, CommentedOut)
    has_default = field.default is not None and not field.is_required()
    if has_no_value:
        return _is_table(field.annotation) and has_default
    # An explicit `{}` keeps the default of a class with fields, but clears a dict.
    return bool(_field_types(field.annotation)) and has_default


def _field_types(hint: Any) -> dict[str, Any]:
    """Return the type of each key of a model, dataclass or TypedDict, or of a union of them."""
    found: dict[str, Any] = {}
    for member in _members(hint):
        own: dict[str, Any] = {}
        # If one member may accept arbitrary keys, the union has no fixed set of keys.
        if class_of(member) in (dict, Mapping) or getattr(member, "__pydantic_root_model__", False):
            return {}
        if fields := getattr(member, "__pydantic_fields__", None):
            own = {key: field.annotation for name, field in fields.items() for key in names_of(name, field)}
        elif dataclasses.is_dataclass(member) or hasattr(member, "__required_keys__"):  # or a TypedDict
            hints = field_hints(class_of(member))
            own = {name: None if isinstance(kind, Unresolved) else kind for name, kind in hints.items()}
        # If the members of a union disagree about a key's type, None marks it as unknown.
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
