"""Compares what the clients of `tests.faults.rollout` were told with what its servers did."""

from __future__ import annotations

import dataclasses
import json
from collections import Counter, defaultdict
from collections.abc import Iterator
from pathlib import Path

ONE_WAY = ("native one-way", "gRPC one-way")
OFFICE_KINDS = ("native", "gRPC", "grpcio", *ONE_WAY)
KINDS = (*OFFICE_KINDS, "replicated", "saga")
_COMMITTED = ["confirm", "deposit", "withdraw"]
_UNDONE = ([], ["refund", "withdraw"], ["deposit", "refund", "take_back", "withdraw"])


@dataclasses.dataclass(frozen=True)
class Record:
    """A line of a journal. Only those of clients have a kind and an outcome."""

    token: str
    release: str
    pid: int
    kind: str = ""
    outcome: str = ""
    result: object = None
    error: str = ""


class Journal:
    """Follows a file that other processes append records to."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._offset = 0
        self._records: list[Record] = []
        path.touch()

    def read(self) -> list[Record]:
        """Return all complete records."""
        with self._path.open("rb") as file:
            file.seek(self._offset)
            for line in file:
                if not line.endswith(b"\n"):
                    break
                self._offset += len(line)
                self._records.append(Record(**json.loads(line)))
        return self._records


@dataclasses.dataclass
class History:
    """Everything that a run has recorded.

    Attributes:
        calls: the last record of each call, by token.
        executions: the token of each execution by an office or a coordinator.
        ledger: the state of the replicated service.
        effects: the names and amounts that each saga has committed in the bank.
    """

    calls: dict[str, Record]
    executions: list[str]
    ledger: list[str]
    effects: dict[str, list[tuple[str, int]]]

    def runs(self) -> Counter[str]:
        """Count the executions of each call."""
        return Counter(self.executions + self.ledger)


@dataclasses.dataclass(frozen=True)
class Violation:
    problem: str
    kind: str
    token: str


def violations(history: History) -> Iterator[Violation]:
    """Yield each broken guarantee."""
    runs = history.runs()
    positions = {token: position for position, token in enumerate(history.ledger)}
    for token in {*runs, *history.effects} - history.calls.keys():
        yield Violation("never called", "", token)
    for token, call in history.calls.items():
        if problem := _call_problem(call, runs[token], positions.get(token)):
            yield Violation(problem, call.kind, token)
        if call.kind == "saga" and (problem := saga_problem(call, history.effects.get(token, []))):
            yield Violation(problem, call.kind, token)


def _call_problem(call: Record, runs: int, position: int | None) -> str | None:
    if runs > 1:
        return "ran twice"
    if call.outcome == "started":
        return "has no outcome"
    if call.outcome == "not executed" and runs:
        return "ran despite executed=False"
    if call.outcome != "returned":
        return None
    if not runs:
        return "lost"
    if call.kind == "replicated" and position != call.result:
        return "moved"
    if call.kind in ("native", "gRPC", "grpcio") and call.result != call.token:
        return "has the reply of another call"
    return None


def saga_problem(call: Record, effects: list[tuple[str, int]]) -> str | None:
    """Check that a saga took effect completely or not at all, and as its caller was told."""
    names = sorted(name for name, _ in effects)
    if call.outcome == "returned":
        is_allowed = names == _COMMITTED and ("deposit", call.result) in effects
    elif call.outcome == "raised":
        is_allowed = names == _COMMITTED or names in _UNDONE
    else:
        is_allowed = names in _UNDONE
    if not is_allowed or sum(cents for _, cents in effects):
        return "has wrong effects"
    return None


def check_audit(history: History) -> int:
    """Plant losses and duplicates in copies of a history, and return their number. The audit must find each."""
    suspects = {violation.token for violation in violations(history)}
    planted = list(_planted(history, suspects))
    for expected, damaged in planted:
        assert expected in set(violations(damaged)), f"the audit misses {expected}"
    return len(planted)


def _planted(history: History, suspects: set[str]) -> Iterator[tuple[Violation, History]]:
    tokens = {}
    for token, call in history.calls.items():
        if call.outcome == "returned" and token not in suspects:
            tokens[call.kind] = token
    for kind in KINDS:
        token = tokens[kind]
        field = "ledger" if kind == "replicated" else "executions"
        lost = list(getattr(history, field))
        lost.remove(token)
        yield Violation("lost", kind, token), dataclasses.replace(history, **{field: lost})
        doubled = [*lost, token, token]
        yield Violation("ran twice", kind, token), dataclasses.replace(history, **{field: doubled})
    token = tokens["saga"]
    effects = history.effects[token]
    for damaged in ([], effects[:-1], effects + effects):
        all_effects = {**history.effects, token: damaged}
        yield Violation("has wrong effects", "saga", token), dataclasses.replace(history, effects=all_effects)


def print_report(history: History, found: list[Violation]) -> None:
    """Print the outcomes of each kind of call, the errors, the sagas' totals and the violations."""
    runs = history.runs()
    counts: dict[str, Counter[str]] = defaultdict(Counter)
    errors = Counter[str]()
    for call in history.calls.values():
        counts[call.kind]["calls"] += 1
        if call.outcome == "returned":
            counts[call.kind]["returned"] += 1
        elif call.error:
            counts[call.kind]["raised"] += 1
            counts[call.kind]["of which ran"] += bool(runs[call.token])
            errors[f"{call.kind}, {call.release} client: {call.error}"] += 1
    for violation in found:
        counts[violation.kind][violation.problem] += 1
    columns = ("calls", "returned", "raised", "of which ran", "lost", "ran twice")
    print(" " * 14 + "".join(f"{column:>14}" for column in columns))
    for kind in KINDS:
        print(f"{kind:14}" + "".join(f"{counts[kind][column]:14,}" for column in columns))
    for error, times in errors.most_common():
        print(f"{times} x {error}")
    totals = Counter[str]()
    for effects in history.effects.values():
        for name, cents in effects:
            totals[name] += cents
    print(f"cents in the bank: {dict(totals)}, which add up to {totals.total()}")
    for violation in found[:20]:
        print(f"{violation.problem}: {history.calls.get(violation.token, violation.token)}")
