"""Recognizes the types that pydantic serializes, without importing it. Some are allowed only inside models."""

from __future__ import annotations

from typing import Any

from rpcfw._core.custom_types.described import TEXT_LIKE

_KINDS = {
    "EmailStr": "str",
    "NameEmail": "str",
    **dict.fromkeys(
        ("AnyUrl", "MongoDsn", "NatsDsn", "PostgresDsn", "Secret", "SecretBytes", "SecretStr"), "str"
    ),
    "PaymentCardNumber": "str",
    "ImportString": "str",
    "Json": "str",
    "IPvAnyAddress": "str",
    "IPvAnyInterface": "str",
    "IPvAnyNetwork": "str",
    "ByteSize": "int",
    "AwareDatetime": "datetime",
    "NaiveDatetime": "datetime",
    "PastDatetime": "datetime",
    "FutureDatetime": "datetime",
    "PastDate": "date",
    "FutureDate": "date",
}
_HAS_OFFSET = {"AwareDatetime": True, "NaiveDatetime": False}


def kind_in_model(declared: type) -> str | None:
    """Return the schema type name, such as "str", for a field type that pydantic handles specially.

    Returns None for all other types.
    """
    if issubclass(declared, TEXT_LIKE):
        return "str"
    return kind_of_pydantic(declared)


def kind_of_pydantic(declared: type) -> str | None:
    """Return the schema type name for one of pydantic's own types, or None for any other type."""
    names = [base.__name__ for base in declared.__mro__ if str(base.__module__).startswith("pydantic.")]
    return next((_KINDS[name] for name in names if name in _KINDS), None)


def rules_in_model(declared: type) -> dict[str, Any]:
    """Return the constraints that a pydantic type implies, such as `tz` for `AwareDatetime`."""
    has_offset = _HAS_OFFSET.get(declared.__name__)
    return {} if has_offset is None else {"tz": has_offset}
