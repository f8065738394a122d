"""Lets pydantic serialize a value, and then puts back the two things that it loses: secrets and unset fields.

pydantic may replace a secret with a *mask* of asterisks. A field is *unset* if it is not in `model_fields_set`, and its
key then gets a *mark* for the receiver; see `marks`.

To do so, each part of pydantic's output must be paired with the object that it came from, although a program's
serializer may have sorted or filtered a list.

Values are serialized with `round_trip=True`. If pydantic serializes a dict as JSON, as it does for a dict of URLs,
its keys become text. Keys that then collide, such as 1 and "1", are rejected.

If a serializer reorders a list of models, items with equal values can arrive with each other's `model_fields_set`.
Reorder the list before you send it instead.
"""

import collections
import dataclasses
import functools
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, cast

from rpcfw._core.codec.common.errors import PlacedError
from rpcfw._core.codec.common.marks import with_marks
from rpcfw._core.hints.shape import class_kind_of
from rpcfw._core.tree import Entries, Node, Union, node_of
from rpcfw._core.tree.classes import is_secret_class, mask_of

_Column = tuple[list[str], list[str]]
"""The values of one field in a list of objects as text, before and after serialization."""


def dump(serializer: Any, value: object, *, marks: bool = False, **options: object) -> object:
    """Serialize a value with pydantic in round-trip mode. Secrets such as `SecretStr` are kept as objects.

    The unset fields of nested models are marked. Those of the value itself are only marked if `marks` is true.
    """
    return restore(value, serializer.to_python(value, by_alias=False, round_trip=True, **options), marks)


@functools.cache
def lost_secret() -> object:
    """Return the placeholder for a mask that cannot be paired with its secret.

    `packing._reveal` raises an error for this object, so that a request never carries a mask in place of a secret.
    """
    from pydantic import SecretStr

    return SecretStr("unknown")


def restore(original: Any, dumped: object, marks: bool = True, owner: type = object) -> object:
    """Return pydantic's output with the real secrets in place of their masks, and with marks on unset fields.

    `owner` is the innermost pydantic class around the value.
    """
    cls: type = type(original)
    if isinstance(dumped, str) and _is_secret(original) and dumped == mask_of(original):
        return original
    if getattr(cls, "__pydantic_root_model__", False):
        return restore(original.root, dumped, owner=cls)
    if hasattr(dumped, "__next__"):  # pydantic serializes the items of an `Iterable` on demand
        dumped = list(cast("Iterator[object]", dumped))
    # `class_kind_of` excludes named tuples.
    if isinstance(dumped, list | tuple) and not class_kind_of(type(dumped)):
        return _restore_items([*original] if isinstance(original, Collection) else [], dumped, owner)
    if not isinstance(dumped, dict):
        return dumped
    if isinstance(original, Mapping):
        return _restore_entries(original, dumped, owner)
    is_model = class_kind_of(cls) == "model"
    if not is_model and not dataclasses.is_dataclass(cls):
        return dumped
    if is_model or hasattr(cls, "__pydantic_serializer__"):
        owner = cls
    fields = {
        name: restore(getattr(original, str(name), None), part, owner=owner) for name, part in dumped.items()
    }
    return with_marks(original, fields) if marks and is_model else fields


def _is_secret(value: object) -> bool:
    return hasattr(type(value), "get_secret_value") and is_secret_class(type(value))


def _restore_items(originals: list[object], dumped: Sequence[object], owner: type) -> list[object]:
    sources = sources_of(originals, dumped)
    if len(sources) == len(dumped):
        return [restore(source, part, owner=owner) for source, part in zip(sources, dumped, strict=True)]
    # A serializer has changed the length of the list, so it is unknown which secret each mask replaces.
    # The mask of an empty secret is "", which hides nothing and would match any empty string.
    masks = {mask_of(each) for each in sources if _is_secret(each)} - {""}
    return [lost_secret() if type(item) is str and item in masks else item for item in dumped]


def _restore_entries(original: Mapping[object, object], dumped: dict[object, object], owner: type) -> object:
    if original and _is_secret(next(iter(original))):  # masked keys are all equal, so entries were lost
        return dict(original)
    if len(dumped) < len(original):
        texts = {_text_of_key(key, owner) for key in original.keys() - dumped.keys()} - {""}
        if texts & original.keys() & dumped.keys() and _has_union_keys(owner):
            raise PlacedError(
                "two keys of a dict have the same text, so one would be lost; use keys of one type"
            )
    if dumped.keys() <= original.keys():
        return {key: restore(original[key], part, owner=owner) for key, part in dumped.items()}
    if len(original) == len(dumped):  # the keys were converted to text
        return {
            _restore_key(key, text, owner): restore(source, part, owner=owner)
            for (key, source), (text, part) in zip(original.items(), dumped.items(), strict=True)
        }
    return dumped


def _restore_key(original: object, text: object, owner: type) -> object:
    """Undo the conversion of a number, a bool or None to text in pydantic's JSON mode. Other keys remain `text`."""
    key = getattr(original, "value", original)
    return key if text and _text_of_key(key, owner) == text else text


def _text_of_key(key: object, owner: type) -> str:
    """Return the text that pydantic writes for a key that must be restored, or else an empty string."""
    # If no key is declared to allow None, the receiver needs the text.
    if key is None and _has_union_keys(owner):
        return "None"
    return str(key).lower() if type(key) in (bool, int, float) else ""


def _has_union_keys(cls: type) -> bool:
    return node_of(cls).holds(_is_keyed_by_union)


def _is_keyed_by_union(node: Node) -> bool:
    return isinstance(node, Entries) and isinstance(node.key, Union)


def sources_of(originals: list[object], dumped: Sequence[object]) -> list[object]:
    """Return a list of objects in the order of their serialized forms, which are matched by their scalar fields."""
    if len(originals) < 2 or not class_kind_of(type(originals[0])) or {*map(type, dumped)} != {dict}:
        return originals
    columns = list(_unchanged_columns(originals, dumped, is_deep=False))
    # Nested objects are only compared if the top-level fields cannot prove that the order is unchanged.
    if not _identifies(columns, originals) or not _is_in_order(columns):
        columns = list(_unchanged_columns(originals, dumped, is_deep=True))
    # A serializer may renumber items without moving them, so that the ranks [2, 1] become [1, 2]. Matching by rank
    # would then swap the items. A field whose output counts up from 0 or 1 is therefore only used if the other fields
    # do not identify the items.
    numberings = [[str(number) for number in range(first, first + len(dumped))] for first in (0, 1)]
    without_numberings = [(before, after) for before, after in columns if after not in numberings]
    if _identifies(without_numberings, originals):
        columns = without_numberings
    if _is_in_order(columns):
        return originals
    keys_before = zip(*(before for before, _ in columns), strict=True)
    keys_after = zip(*(after for _, after in columns), strict=True)
    by_key = collections.defaultdict[tuple[str, ...], collections.deque[object]](collections.deque)
    for key, original in zip(keys_before, originals, strict=True):
        by_key[key].append(original)
    try:
        return [by_key[key].popleft() for key in keys_after]
    # No original has this combination of values, so a serializer has changed one of the fields.
    except IndexError:
        return originals


def _identifies(columns: list[_Column], originals: list[object]) -> bool:
    """Return whether no two objects have the same values in all of these fields."""
    return len(set(zip(*(before for before, _ in columns), strict=True))) == len(originals)


def _is_in_order(columns: list[_Column]) -> bool:
    return all(before == after for before, after in columns)


def _unchanged_columns(
    originals: list[object], dumped: Sequence[object], *, is_deep: bool
) -> Iterator[_Column]:
    """Yield the scalar fields whose values serialization has not changed. `is_deep` includes nested objects."""
    first = next(each for each in dumped if type(each) is dict)
    for name, sample in first.items():
        if not is_deep and isinstance(sample, dict | list | tuple):
            continue
        held: list[object] = [
            each.get(name) if type(each) is dict else getattr(each, str(name), None) for each in originals
        ]
        written = [each.get(name) if type(each) is dict else None for each in dumped]
        if is_deep and dict in map(type, written):
            yield from _unchanged_columns(held, written, is_deep=True)
            continue
        before, after = list(map(str, held)), list(map(str, written))
        if set(after) <= set(before):
            yield before, after
