"""The only differences that the test permits between a sent value and the value that arrives.

The manual lists the same rows in docs/reference/messages.md, under "Differences between protocols".
"""

from __future__ import annotations

import base64
import math
from collections.abc import Callable
from datetime import timedelta
from decimal import Decimal
from typing import Any, NamedTuple

from tests.values.shapes import Place

BINARY, GRPC, JSON = ("native", "gRPC"), ("gRPC",), ("JSON",)
EVERYWHERE = (*BINARY, *JSON)


class Difference(NamedTuple):
    protocols: tuple[str, ...]
    text: str  # the second column of the table in the manual
    applies: Callable[[Place], bool]
    arrives: Callable[[Any, Any], bool] | None = None  # compares sent and received; None permits a rejection
    only_responses: bool = False


def _leaf(kind, test=lambda value: True):
    return lambda place: place.shape.kind == kind and test(place.value)


def _is_not_finite(place):
    return place.shape.kind in ("float", "Decimal") and not math.isfinite(place.value)


DIFFERENCES = {
    "int-range": Difference(
        EVERYWHERE, "An `int` of 2<sup>64</sup> or more", _leaf("int", lambda value: value >= 2**64)
    ),
    "int64": Difference(
        GRPC, "An `int` of 2<sup>63</sup> or more", _leaf("int", lambda value: value >= 2**63)
    ),
    "utc-offset": Difference(
        BINARY,
        "An aware `datetime`",
        _leaf("datetime", lambda value: value.tzinfo),
        lambda sent, got: sent == got and not got.utcoffset(),
    ),
    "naive-datetime": Difference(
        GRPC, "A naive `datetime`", _leaf("datetime", lambda value: not value.tzinfo)
    ),
    "duration-range": Difference(
        GRPC,
        "A `timedelta` of more than 10,000 years",
        _leaf("timedelta", lambda value: value > timedelta(3_652_500)),
    ),
    "dict-order": Difference(
        GRPC,
        "A `dict`",
        lambda place: place.shape.kind in ("dict", "Any") and isinstance(place.value, dict),
        lambda sent, got: type(got) is dict and sent == got,
    ),
    "any-builtins": Difference(
        EVERYWHERE,
        "A value in `Any` or in an extra field",
        _leaf("Any", lambda value: isinstance(value, tuple | Decimal)),
        lambda sent, got: got == (list(sent) if isinstance(sent, tuple) else str(sent)),
    ),
    "any-bytes": Difference(
        JSON,
        "`bytes` in `Any`",
        _leaf("Any", lambda value: type(value) is bytes),
        lambda sent, got: got in (base64.b64encode(sent).decode(), sent.decode()),
    ),
    "any-whole-float": Difference(
        GRPC,
        "A whole `float` in `Any`",
        _leaf("Any", lambda value: type(value) is float),
        lambda sent, got: type(got) is int and sent == got,
    ),
    "any-json-only": Difference(
        GRPC,
        "`bytes`, an aware `datetime` or an `int` above 2<sup>53</sup> in `Any` or in an extra field",
        _leaf("Any", lambda value: type(value) is bytes or (type(value) is int and value > 2**53)),
    ),
    "root-none": Difference(
        EVERYWHERE,
        "`RootModel(None)` in a union with `None`",
        _leaf("optional", lambda value: getattr(value, "root", ...) is None),
        lambda sent, got: got is None,
    ),
    "masked-secret": Difference(
        EVERYWHERE,
        "A secret in a result, a server stream or an error",
        _leaf("SecretStr"),
        lambda sent, got: type(got) is type(sent) and got.get_secret_value() == "**********",
        only_responses=True,
    ),
    "decimal-nan": Difference(
        ("native",),
        "A `Decimal` that is NaN or infinite",
        _leaf("Decimal", lambda value: not math.isfinite(value)),
    ),
    "json-nan": Difference(JSON, "A `float` or `Decimal` that is NaN or infinite", _is_not_finite),
    "json-nan-in-model": Difference(
        JSON,
        "A `float` in a model that is NaN or infinite",
        lambda place: place.in_model and place.shape.kind == "float" and _is_not_finite(place),
        lambda sent, got: got is None,
        only_responses=True,
    ),
    "json-bytes-in-model": Difference(
        JSON,
        "`bytes` in a model",
        lambda place: place.in_model and place.shape.kind == "bytes" and not place.value.isascii(),
    ),
    "json-bool-keys": Difference(JSON, "A `dict` with `bool` keys outside a model", lambda place: False),
    "json-set-fields": Difference(JSON, "The unset fields of a model in a response", lambda place: False),
    "json-untagged": Difference(
        JSON, "A value of an [untagged union](#untagged-unions)", lambda place: False
    ),
    "unnamed-member": Difference(
        BINARY, "A value of an untagged union, if its field or model has a serializer", lambda place: False
    ),
}
"""The last four rows concern more than one part of a value, so the test looks them up by name."""


def permitted_change(trip, place, got):
    """Return the name of the row that permits `got` to arrive for a part of a value, or None."""
    rows = _rows(trip, place)
    return next((name for name, row in rows if row.arrives and row.arrives(place.value, got)), None)


def permitted_rejections(trip, root):
    """Return the name of each row that permits rejecting a value, with the path that it applies to."""
    return [
        (name, place.path) for place in root.walk() for name, row in _rows(trip, place) if not row.arrives
    ]


def _rows(trip, place):
    for name, row in DIFFERENCES.items():
        if (
            trip.protocol in row.protocols
            and not (row.only_responses and trip.reveals_secrets)
            and row.applies(place)
        ):
            yield name, row
