"""Finds the ORM rows in a result, and checks the state of SQLAlchemy rows. No ORM is imported here.

A dependency may commit a session after the method has returned its rows. The commit can assign their IDs, or expire
them so that they can no longer be read. `results` uses these functions to decide when to encode such a result.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any, NamedTuple

import rpcfw._core.codec  # noqa: F401  # before its submodules, or threads can deadlock
from rpcfw._core.codec.send.undeclared import is_untyped
from rpcfw._core.snapshot import ROW, Found, is_django_model, is_mapped
from rpcfw._core.tree import Node, Record


class SavedRows(NamedTuple):
    """A result, the rows in it, and a function that returns it with the values that they had before the commit."""

    result: object
    rows: list[Any]
    restore: Callable[[], object]


def may_keep_rows(node: Node) -> bool:
    """Return whether a value can contain rows even if all its objects have exactly their declared classes.

    This is the case if the type contains `Any` or a mapped class, such as a SQLModel table.
    """
    return node.holds(_is_row_or_any)


def _is_row_or_any(node: Node) -> bool:
    return is_untyped(node) or (isinstance(node, Record) and is_mapped(node.cls))


def mapped_rows(found: Found) -> list[Any]:
    """Return the SQLAlchemy rows among the objects that `snapshot` has found, and among their attributes."""
    if "sqlalchemy.orm" not in sys.modules:
        return []
    objects = [each for each, kind in found if kind is ROW]
    classes = {*map(type, objects)}
    if all(map(is_mapped, classes)):
        return objects
    # `ROW` also marks other objects, such as one whose properties read from a row in one of its attributes.
    wrappers = {cls for cls in classes if not is_mapped(cls)}
    for wrapper in [each for each in objects if type(each) in wrappers]:
        objects += getattr(wrapper, "__dict__", {}).values()
    mapped = set(filter(is_mapped, {*map(type, objects)}))
    return [each for each in objects if type(each) in mapped]


def has_django_rows(found: Found) -> bool:
    """Return whether `snapshot` has found a Django row, which may run a query when one of its fields is read."""
    return "django.db.models" in sys.modules and any(is_django_model(type(each)) for each, _ in found)


def _states_of(rows: list[Any]) -> list[Any]:
    state_of = sys.modules["sqlalchemy.orm.attributes"].instance_state
    try:
        return [*map(state_of, rows)]
    except AttributeError:  # a row that `model_construct` has created belongs to no session
        states = (sys.modules["sqlalchemy"].inspect(row, raiseerr=False) for row in rows)
        return [state for state in states if state is not None]


def are_unflushed(rows: list[Any]) -> bool:
    """Return whether a commit may still assign IDs and defaults to some rows."""
    if not rows:
        return False
    sessions = {state.session for state in _states_of(rows)} - {None}
    return any(session.new or session.dirty for session in sessions)


def are_unreadable(rows: list[Any]) -> bool:
    """Return whether a commit has expired some rows, and their session can no longer load them."""
    return any(state.expired and state.detached for state in _states_of(rows))
