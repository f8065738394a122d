"""Carries the numbers in a lock file over to classes and methods that were renamed.

A lock file stores protobuf field numbers by class name, so a renamed class would be renumbered and break its
callers. The file therefore also lists, under "uses", the names at each "place": a field, a response, a union, or the
list of methods. A rename shows as a place that has lost one name and gained an unknown one.

An "entry" is a field's type and name, separated by a space, or the name of an enum value.
"""

import re
from collections.abc import Iterable

from rpcfw._core.hints import is_unbound_name
from rpcfw._protocols.protobuf.layout import pascal_case, snake_case
from rpcfw._protocols.protobuf.lock import Lock, class_name
from rpcfw_codegen.errors import CodegenError


def follow_rename(stored: Lock, trial: Lock) -> bool:
    """Apply one rename to `stored`, and return whether there was one. It can reveal renames of nested classes.

    Args:
        stored: The content of the lock file.
        trial: A copy of `stored` that has numbered the current interfaces.

    Raises:
        CodegenError: If a class or method could be the successor of several others.
    """
    known = set(stored.table).union(*stored.uses.values())
    for place, names in trial.current_uses.items():
        for new in sorted(names - known):
            scores = {
                old: _similarity(stored, trial, place, old, new)
                for old in stored.uses.get(place, set()) - names
            }
            best = sorted(old for old, score in scores.items() if score and score == max(scores.values()))
            if not best:
                continue
            if any(_numbers(stored, old) != _numbers(stored, best[0]) for old in best):
                raise CodegenError(
                    f"cannot tell whether {new} replaces {' or '.join(best)}; rename one at a time, or remove "
                    f'the names that it does not replace from "{place}" under "uses" in {stored.path}'
                )
            _check_binding(stored, trial, place, best[0], new)
            _rename(stored, trial, best[0], new)
            stored.uses[place] = stored.uses[place] - {best[0]} | {new}
            return True
    return False


def check_responses(stored: Lock, trial: Lock, places: Iterable[str]) -> None:
    """Raise CodegenError if a method now returns another existing class, which its callers would misread."""
    for place in (place for place in places if place.endswith(" response")):
        for old in stored.uses.get(place, ()):
            for new in trial.current_uses.get(place, set()) - {old}:
                _check_binding(stored, trial, place, old, new)
                before, after = _numbers(stored, old).items(), _numbers(trial, new).items()
                # The classes conflict if one field has two numbers, or if one number belongs to two fields.
                if any((was == now) != (number == other) for was, number in before for now, other in after):
                    raise CodegenError(
                        f"the {place} changed from {old} to {new}, which has different field numbers; add a new "
                        f'method, or remove "{place}" under "uses" in {stored.path} to break existing callers'
                    )


def _check_binding(stored: Lock, trial: Lock, place: str, old: str, new: str) -> None:
    """Raise CodegenError if binding a type variable renumbers a field, which deployed peers would read as empty."""
    if not is_unbound_name(old, new):
        return
    # A nested container has its own message, such as `Page[~T].items[]`.
    suffixes = [key.removeprefix(old) for key in stored.table if f"{key}.".startswith(f"{old}.")]
    if any(stored.table[old + each].keys() - trial.current_entries.get(new + each, ()) for each in suffixes):
        way_out = f'remove "{place}" under "uses"' if new in stored.table else f"replace {old} with {new}"
        raise CodegenError(
            f"{old} is now {new}, so deployed gRPC peers would lose its items; to keep them working, use Any for "
            f"the variable in {place}; if you upgrade all of them together, {way_out} in {stored.path}"
        )


def _numbers(lock: Lock, name: str) -> dict[str, int]:
    """Return the numbers of a class, or of a method's request."""
    return lock.table.get(name) or lock.table.get(f"{name} request", {})


def _similarity(stored: Lock, trial: Lock, place: str, old: str, new: str) -> float:
    """Return how likely it is that `new` is a new name for `old`, or 0 if they are unrelated."""
    before, after = (
        {entry.rpartition(" ")[2] for entry in entries}
        for entries in (
            _numbers(stored, old),
            trial.current_entries[f"{new} request" if place == "methods" else new],
        )
    )
    shared = len(before & after) / len(before | after) if before or after else 1
    if place == "methods":
        # A method that keeps its gRPC name outranks any match by fields, which scores at most 1.
        is_same_name = pascal_case(old.rpartition("/")[2]) == pascal_case(new.rpartition("/")[2])
        return shared + 2 if is_same_name else shared
    # A field with an unrelated class gets a new number. A response has no number, so its new class always counts.
    return shared + 1 if place.endswith(" response") else shared


def _rename(lock: Lock, trial: Lock, old: str, new: str) -> None:
    """Give `new` the numbers of `old` and of its anonymous types."""

    def renamed(key: str) -> str:
        return new + key[len(old) :] if key == old or key.startswith((f"{old}.", f"{old} ")) else key

    def retyped(entry: str, owner: str) -> str:
        """Return an entry of the message `owner`, with `new` as its type if that was `old`."""
        label, _, field = entry.rpartition(" ")
        if not field.isidentifier() or not f" {label}".endswith(f" {old}"):
            return entry
        is_member = re.fullmatch(rf"{snake_case(class_name(old))}(_\d+)?_value(_\d+)?", field)
        if is_member and owner in lock.uses:  # a member of a union
            field = f"{snake_case(class_name(new))}_value"
        return f"{label.removesuffix(old)}{new} {field}"

    table = {renamed(key): dict(entries) for key, entries in lock.table.items() if renamed(key) != key}
    uses = {renamed(place): set(names) for place, names in lock.uses.items() if renamed(place) != place}
    lock.table |= table
    lock.uses |= uses
    if any(old in names for names in trial.current_uses.values()):
        # Another class still has the old name, so only the fields that changed their class move.
        for owner, current in trial.current_entries.items():
            entries = lock.table.get(owner, {})
            for entry in sorted(entries.keys() - {*current}):
                successor = retyped(entry, owner)
                if successor in current and successor not in entries:
                    entries[successor] = entries.pop(entry)
    else:
        lock.table = {
            key: {retyped(entry, key): number for entry, number in entries.items()}
            for key, entries in lock.table.items()
            if renamed(key) == key
        }
        lock.uses = {
            place: {new if name == old else name for name in names}
            for place, names in lock.uses.items()
            if renamed(place) == place
        }
