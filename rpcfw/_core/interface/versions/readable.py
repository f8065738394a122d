"""Determines whether a value that was encoded as one type can be decoded as another type."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from rpcfw._core.interface.kinds import Definitions, Schema
from rpcfw._core.interface.versions.drift import Fit

_TEXTS: Final = ("datetime", "date", "time", "timedelta", "decimal", "uuid")
"""Types that are sent as text. A datetime is sent as text only if it has no offset."""
_READ_AS: Final[Mapping[str, Mapping[str, Fit]]] = {
    **{kind: {"str": Fit.ALL} for kind in _TEXTS},
    "datetime": {"str": Fit.SOME},
    "str": dict.fromkeys(_TEXTS, Fit.SOME),
    "int": {"float": Fit.ALL, "decimal": Fit.ALL},
    "float": {"decimal": Fit.ALL},
}
_ARRAYS: Final = ("array", "set", "tuple")


def fit_of(writer: Schema, reader: Schema, definitions: tuple[Definitions, Definitions]) -> Fit:
    """Return whether the receiver's type accepts all, some or none of the values of the sender's type."""
    # The two types must be of different kinds. The contents of containers are not compared, so a dict is treated as a
    # possible match for a class, and a list as a possible match for a tuple.
    if "reference" in writer or "reference" in reader:
        return Fit.NONE
    if reader["kind"] == "any":
        return Fit.ALL
    if writer["kind"] == "any":
        return Fit.SOME
    sent, expected = _kinds_of(writer, definitions[0]), _kinds_of(reader, definitions[1])
    if reader["kind"] == "enum" or sent & {"array", "map"}:
        return Fit.SOME if sent & expected else Fit.NONE
    fits = {_fit(kind, reader["kind"]) for kind in sent}
    return fits.pop() if len(fits) == 1 else Fit.SOME


def _fit(writer: str, reader: str) -> Fit:
    return Fit.ALL if writer == reader else _READ_AS.get(writer, {}).get(reader, Fit.NONE)


def _kinds_of(schema: Schema, definitions: Definitions) -> set[str]:
    """Return the set of serialized types, such as "str" or "array", that a schema allows.

    An enum can allow more than one.
    """
    if schema["kind"] == "enum":
        return {type(value).__name__ for value in schema["values"]}
    if schema["kind"] == "ref":
        return {definitions[schema["name"]]["layout"]}
    return {"array" if schema["kind"] in _ARRAYS else schema["kind"]}
