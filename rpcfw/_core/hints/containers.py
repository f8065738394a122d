"""The collections that a declared type may name, and what may stand around the type of a field."""

from __future__ import annotations

import collections.abc
import typing
from typing import Any

ARRAYS: tuple[Any, ...] = (
    list,
    collections.abc.Sequence,
    collections.abc.MutableSequence,
    collections.abc.Collection,
)
SETS: tuple[Any, ...] = (set, frozenset, collections.abc.Set, collections.abc.MutableSet)
MAPS: tuple[Any, ...] = (dict, collections.abc.Mapping, collections.abc.MutableMapping)
QUALIFIERS = frozenset({typing.Required, typing.NotRequired, getattr(typing, "ReadOnly", typing.Required)})
"""What a TypedDict may write around the type of a field. ReadOnly came with Python 3.13."""
