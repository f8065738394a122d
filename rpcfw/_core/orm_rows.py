"""Finds the ORM rows in a result, and checks the state of SQLAlchemy rows. No ORM is imported here.

A dependency may commit a session after the method has returned its rows. The commit can assign their IDs, or expire
them so that they can no longer be read. `results` uses these functions to decide when to encode such a result.
"""

import sys
from collections.abc import Callable
from typing import Any, NamedTuple

import rpcfw._core.codec  # noqa: F401  # before its submodules, or threads can deadlock
from rpcfw._core.codec.send.undeclared import is_untyped
from rpcfw._core.snapshot import ROW, Found, copier_of, is_django_model, is_mapped
from rpcfw._core.tree import Model, Node, Record, node_of
from rpcfw._core.tree.classes import reads_input
from rpcfw._core.tree.traits import has_input_validator_note

_COMMIT_CHECKS = "_rpcfw_commit_checks"
"""The attribute of a session's transaction that holds its checks, which therefore end with the transaction."""
_ENDING = "_rpcfw_ending"
"""The attribute that marks a savepoint once it, or a block around it, may be committing."""
_MAX_FLUSHES = 100
"""A listener of a flush can make further changes, so SQLAlchemy's commit flushes up to this many times."""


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


def has_lazy_django_rows(found: Found, declared: object) -> bool:
    """Return whether `snapshot` has found a Django row that may run a query when it is sent as the declared type."""
    if "django.db.models" not in sys.modules:
        return False
    for cls in filter(is_django_model, {type(each) for each, _ in found}):
        if node_of(declared).holds(_may_read_any_attribute):
            return True
        # A loaded column is in the row's `__dict__`. Deferred columns, relations and properties are not.
        names = {name for name in copier_of(declared).attributes if hasattr(cls, name)}
        if any(type(row) is cls and not names <= vars(row).keys() for row, _ in found):
            return True
    return False


def _may_read_any_attribute(node: Node) -> bool:
    """Return whether a type has a validator that receives the whole row, or an alias such as `AliasPath`."""
    if has_input_validator_note(node):
        return True
    if not isinstance(node, Model):
        return False
    aliases = [field.validation_alias for field in node.cls.model_fields.values()]
    return reads_input(node.cls) or not all(isinstance(alias, str | None) for alias in aliases)


def _states_of(rows: list[Any]) -> list[Any]:
    state_of = sys.modules["sqlalchemy.orm.attributes"].instance_state
    try:
        return [*map(state_of, rows)]
    except AttributeError:  # a row that `model_construct` has created belongs to no session
        states = (sys.modules["sqlalchemy"].inspect(row, raiseerr=False) for row in rows)
        return [state for state in states if state is not None]


def are_unflushed(rows: list[Any]) -> bool:
    """Return whether a commit may still assign IDs and defaults to some rows."""
    return bool(rows and _unflushed_sessions(rows))


def _unflushed_sessions(rows: list[Any]) -> list[Any]:
    sessions = {state.session for state in _states_of(rows)} - {None}
    return [session for session in sessions if session.new or session.dirty]


def check_during_commit(rows: list[Any], check: Callable[[], None]) -> None:
    """Call `check` once a commit has flushed some rows. If it raises an error, the commit fails with that error.

    Flushing any earlier could block the event loop, or write changes that the application was going to discard.
    """

    def flush_and_check(session: Any) -> None:
        for _ in range(_MAX_FLUSHES):
            session.flush()
            if not (session.new or session.dirty or session.deleted):
                break
        if not are_unflushed(rows):  # otherwise, the commit of another session follows
            check()

    for session in _unflushed_sessions(rows):
        if (transaction := session.get_transaction()) is not None:
            vars(transaction).setdefault(_COMMIT_CHECKS, []).append(flush_and_check)
            sys.modules["sqlalchemy.event"].listen(session, "before_commit", _run_checks)  # only added once


def _run_checks(session: Any) -> None:
    if _is_final_commit(session):
        for check in getattr(session.get_transaction(), _COMMIT_CHECKS, ()):
            check(session)


def _is_final_commit(session: Any) -> bool:
    """Return whether a `before_commit` event belongs to the real commit, and not only to the release of a savepoint.

    The event does not name its transaction. If a block ends with savepoints open inside it, SQLAlchemy sends the event
    for the block, and then for each savepoint from the innermost outward.
    """
    savepoint = session.get_nested_transaction()
    if savepoint is None:
        return True
    if not hasattr(savepoint, _ENDING):
        setattr(savepoint, _ENDING, True)
        return False
    # This is a later event, so a block around the savepoint is ending.
    if savepoint.parent.nested:
        setattr(savepoint.parent, _ENDING, True)
        return False
    return True


def are_unreadable(rows: list[Any], *, can_await: bool) -> bool:
    """Return whether a commit has expired some rows that their reader cannot load again."""
    expired = [state for state in _states_of(rows) if state.expired]
    if any(state.detached for state in expired):
        return True
    return not can_await and any(state.async_session is not None for state in expired)
