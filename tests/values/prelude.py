"""The names that a generated program uses: imports, recording hooks, and the mailbox of its service."""
# ruff: noqa: F401  # generated programs use these imports

import contextvars
import dataclasses
import enum
import functools
from collections.abc import AsyncIterator, Iterable
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from types import SimpleNamespace
from typing import Annotated, Any, Generic, Literal, NamedTuple, NotRequired, Optional, TypeVar, Union
from uuid import UUID

import msgspec
import sqlmodel
from msgspec import Struct
from pydantic import (
    AfterValidator,
    Base64Bytes,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    HttpUrl,
    PlainSerializer,
    RootModel,
    SecretStr,
    WrapValidator,
    computed_field,
    field_serializer,
    field_validator,
    model_serializer,
    model_validator,
)
from pydantic.dataclasses import dataclass as pydantic_dataclass
from sqlalchemy.orm import configure_mappers
from sqlmodel import SQLModel
from typing_extensions import TypedDict

import rpcfw

T = TypeVar("T")
FIRST_SERIAL = 7_000_000
SERIALS = range(FIRST_SERIAL, FIRST_SERIAL + 100_000)

side = contextvars.ContextVar("side", default="client")  # a client decodes in a context of its own
mailbox = SimpleNamespace(outgoing=None, received=[], hook_calls=[], serial=FIRST_SERIAL)
Role = enum.Enum("Role", {"GUEST": "guest", "ADMIN": "admin"})
Level = enum.IntEnum("Level", {"NONE": 0, "LOW": 1, "HIGH": 9})
Kind = enum.StrEnum("Kind", ["CARD", "CASH"])
Access = enum.Flag("Access", ["READ", "WRITE"])


class Sentinel:
    def __deepcopy__(self, memo):
        return self  # pydantic copies a default that is a model, with all of its fields


NOT_GIVEN = Sentinel()


class Row:
    """An object with attributes, like the row of an ORM."""

    def __init__(self, **columns):
        vars(self).update(columns)


def other_class(**fields):
    """Return an instance of a dataclass that has some fields. Equal names give the same class."""
    return _dataclass_with(*fields)(**fields)


@functools.cache
def _dataclass_with(*names):
    return dataclasses.make_dataclass("Other", names)


@dataclass
class Unrelated:
    colour: str = "red"


def seen(name, value):
    """Record a call of a validator or serializer, and return its input."""
    mailbox.hook_calls.append((side.get(), name, value))
    return value


@functools.cache
def hook(name):
    """Return a recording function for `Annotated`."""
    if name.startswith("wrap"):
        return lambda value, handler: handler(seen(name, value))
    return lambda value: seen(name, value)


def unrecorded(factory):
    """Return a default factory whose validators are not counted."""
    return lambda: contextvars.Context().run(lambda: side.set("factory") and factory())


def session():
    yield


def next_serial():
    mailbox.serial += 1
    return mailbox.serial
