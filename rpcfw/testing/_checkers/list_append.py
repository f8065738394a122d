"""Checks whether transactions that read and append to lists are serializable, and explains any anomalies."""

# A read returns all earlier appends in order, so the reads of a key reveal its version order. The dependencies between
# transactions are derived from that order. Based on Elle (Kingsbury and Alvaro, VLDB 2020) and Adya's thesis (1999).
# The `cycles` module finds dependency cycles.

import enum
import itertools
from collections import defaultdict
from collections.abc import Hashable, Iterable
from dataclasses import dataclass, field
from typing import Any, cast

from rpcfw.testing._checkers.cycles import RT, RW, WR, WW, Graph
from rpcfw.testing._checkers.history import Operation, freeze, shorten

Key = Hashable
Step = tuple[str, Key, Any]
"""("append", key, element) or ("r", key, the list read as a tuple)."""


class Kind(enum.StrEnum):
    """The type of a transaction isolation anomaly, such as a lost update."""

    G0 = "G0"
    G1A = "G1a"
    G1B = "G1b"
    G1C = "G1c"
    G_SINGLE = "G-single"
    G2 = "G2"
    LOST_UPDATE = "lost update"
    INTERNAL = "internal"
    DUPLICATE = "duplicate"
    UNWRITTEN = "unwritten"
    INCOMPATIBLE = "incompatible order"


_MEANING = {
    Kind.G0: "dirty write: transactions overwrote each other in a cycle",
    Kind.G1A: "aborted read: an append of a failed transaction was read",
    Kind.G1B: "intermediate read: only some of a transaction's appends to one key were read",
    Kind.G1C: "circular information flow: transactions read or overwrote each other's writes in a cycle",
    Kind.G_SINGLE: "read skew: a transaction missed a write made by a transaction that precedes it",
    Kind.G2: "write skew: each transaction read a value that another then overwrote",
    Kind.LOST_UPDATE: "transactions read the same version of a key and appended to it without seeing each other",
    Kind.INTERNAL: "a transaction's own reads and appends are inconsistent",
    Kind.DUPLICATE: "an element appears twice in a list: one append took effect more than once",
    Kind.UNWRITTEN: "an element was read but never appended",
    Kind.INCOMPATIBLE: "two reads of one key, neither of which is a prefix of the other",
}


@dataclass(frozen=True)
class Anomaly:
    """A serializability anomaly, with the transactions involved and an explanation."""

    kind: Kind
    transactions: tuple[Operation, ...]
    text: str

    def __str__(self) -> str:
        lines = [f"{self.kind}, {_MEANING[self.kind]}:"]
        lines += [f"  T{number}: {_describe(op)}" for number, op in enumerate(self.transactions, start=1)]
        return "\n".join([*lines, *(f"  {line}" for line in self.text.splitlines())])


@dataclass(frozen=True)
class Report:
    """The result of a serializability check. It is truthy if there are no anomalies.

    `checked` is the number of operations that were checked.
    """

    checked: int
    anomalies: tuple[Anomaly, ...]

    def __bool__(self) -> bool:
        return not self.anomalies

    @property
    def kinds(self) -> frozenset[Kind]:
        """The kinds of anomalies that were found."""
        return frozenset(anomaly.kind for anomaly in self.anomalies)

    def __str__(self) -> str:
        if self:
            return f"serializable: {self.checked} transactions"
        more = len(self.anomalies) - _MAX_SHOWN
        return "\n".join(
            [*map(str, self.anomalies[:_MAX_SHOWN]), *([f".. and {more} more"] if more > 0 else [])]
        )


def check_list_append(history: Iterable[Operation], *, strict: bool = False) -> Report:
    """Check that a history of list-append transactions is serializable.

    A `txn` operation has the arguments `[["append", key, element], ["r", key, None], ...]`. Its result is the same
    list, with each None replaced by the list that was read (None means empty). The operations `append [element]` and
    `read []` are single-step transactions on the operation's own key. A transaction with an unknown outcome counts as
    committed if another one read its writes.

    End each history with a read of every key. If a key has more than 64 appends that no read has observed, the check
    can miss an anomaly such as write skew.

    Args:
        history: the operations to check.
        strict: check strict serializability, where the order must also be consistent with real time.

    Returns:
        A report that is truthy if the history is serializable. Print it to see the anomalies.

    Raises:
        ValueError: if an operation is not supported, or the same element is appended to a key twice.
    """
    return _Check(list(history), strict).report()


@dataclass(slots=True)
class _Read:
    """The contents of a list, as read by a transaction."""

    # `whole` includes the elements that the transaction appended itself, and `version` excludes them.

    reader: int
    version: tuple[Hashable, ...]
    whole: tuple[Hashable, ...]


@dataclass(slots=True)
class _KeyRecord:
    """The transactions that read or appended to one key's list, and the order of the list's elements."""

    reads: list[_Read] = field(default_factory=list)
    # `writer` maps each element to the transaction that appended it. `appends` maps each transaction to its elements.
    writer: dict[Hashable, int] = field(default_factory=dict)
    appends: dict[int, list[Hashable]] = field(default_factory=lambda: defaultdict[int, list[Hashable]](list))
    order: tuple[Hashable, ...] = ()


class _Check:
    """Checks one history for serializability. Transactions are identified by their position in the history."""

    def __init__(self, operations: list[Operation], strict: bool) -> None:
        self.operations = operations
        self.anomalies: list[Anomaly] = []
        self.keys: dict[Key, _KeyRecord] = defaultdict(_KeyRecord)
        self.committed = [operation.status == "ok" for operation in operations]
        self.graph = Graph(len(operations))
        # For each edge `(first, second, kind)`: the key and the two elements that explain it.
        self.reasons: dict[tuple[int, int, int], tuple[Key, Hashable, Hashable]] = {}
        for number, operation in enumerate(operations):
            self._record(number, _read_steps(operation))
        for record in self.keys.values():
            self._infer_commits(record)
        for key, record in self.keys.items():
            if self._find_order(key, record):
                self._add_key_dependencies(key, record)
        if strict:
            self._add_real_time_dependencies()

    def report(self) -> Report:
        """Return all anomalies, with cycles last."""
        for cycle in self.graph.cycles():
            names = [f"T{number}" for number in range(1, len(cycle.nodes) + 1)]
            lines: list[str] = []
            for hop, (node, kind) in enumerate(zip(cycle.nodes, cycle.edges, strict=True)):
                following = (hop + 1) % len(names)
                reason = self._reason(names[hop], names[following], (node, cycle.nodes[following], kind))
                lines.append(f"{names[hop]} before {names[following]}: {reason}")
            self._add_anomaly(Kind(cycle.kind.value), cycle.nodes, "\n".join(lines))
        return Report(len(self.operations), tuple(self.anomalies))

    def _add_anomaly(self, kind: Kind, transactions: Iterable[int], text: str) -> None:
        self.anomalies.append(Anomaly(kind, tuple(self.operations[number] for number in transactions), text))

    def _record(self, number: int, steps: list[Step]) -> None:
        """Record a transaction's appends and reads, and check that they are consistent with each other."""
        own: dict[Key, tuple[Hashable, ...]] = defaultdict(tuple)
        seen: dict[Key, tuple[Hashable, ...]] = {}
        for name, key, value in steps:
            record = self.keys[key]
            if name == "append":
                other = record.writer.setdefault(value, number)
                if other != number or value in own[key]:
                    raise ValueError(
                        f"{value!r} was appended to {key!r} twice, by {self.operations[other]} and by "
                        f"{self.operations[number]}; each append must use a unique element"
                    )
                own[key] += (value,)
                record.appends[number].append(value)
                continue
            mine = own[key]
            # A read must end with the transaction's own appends. The rest is the version that other transactions wrote.
            version = value[: len(value) - len(mine)]
            if value[len(version) :] != mine:
                self._add_anomaly(
                    Kind.INTERNAL,
                    [number],
                    f"T1 appended {shorten(mine)} to {key}, but its next read did not end with those elements",
                )
            elif seen.setdefault(key, version) != version:
                self._add_anomaly(
                    Kind.INTERNAL,
                    [number],
                    f"T1 read {key} as {shorten(seen[key])}, then as {shorten(version)} (excluding its own appends)",
                )
            else:
                record.reads.append(_Read(number, version, value))

    def _infer_commits(self, record: _KeyRecord) -> None:
        """Mark each transaction with an unknown outcome as committed if another transaction read its writes."""
        pending = {e: n for e, n in record.writer.items() if self.operations[n].status == "unknown"}
        if pending:
            for read in record.reads:
                for element in pending.keys() & set(read.whole):
                    self.committed[pending.pop(element)] = True

    def _find_order(self, key: Key, record: _KeyRecord) -> bool:
        """Determine the order of a list's elements from the longest value that any transaction read.

        Reads that contradict this order or contain a failed append are reported, and removed from `record.reads`.
        Returns False if the longest value contains an element twice, which makes the order ambiguous.
        """
        failed = {e for e, n in record.writer.items() if self.operations[n].status == "fail"}
        clean: list[_Read] = []
        for read in record.reads:
            if failed.isdisjoint(read.whole):
                clean.append(read)
                continue
            dirty = next(element for element in read.whole if element in failed)
            text = f"T2 read {dirty!r} from {key}, which was appended by the failed transaction T1"
            self._add_anomaly(Kind.G1A, [record.writer[dirty], read.reader], text)
        if not clean:
            record.reads = []
            return True
        longest = max(clean, key=lambda read: len(read.whole))
        record.order = longest.whole
        if len(set(record.order)) < len(record.order):
            twice = next(e for at, e in enumerate(record.order) if e in record.order[:at])
            self._add_anomaly(Kind.DUPLICATE, [longest.reader], f"T1 read {twice!r} more than once in {key}")
            return False
        unwritten = [element for element in record.order if element not in record.writer]
        if unwritten:
            self._add_anomaly(Kind.UNWRITTEN, [longest.reader], f"T1 read {shorten(unwritten)} from {key}")
        record.reads = []
        for read in clean:
            if record.order[: len(read.whole)] == read.whole:
                record.reads.append(read)
                continue
            at = next(i for i, e in enumerate(read.whole) if e != record.order[i])
            self._add_anomaly(
                Kind.INCOMPATIBLE,
                [longest.reader, read.reader],
                f"at index {at} of {key}, T1 read {record.order[at]!r} but T2 read {read.whole[at]!r}",
            )
        return True

    def _add_key_dependencies(self, key: Key, record: _KeyRecord) -> None:
        """Add edges to the dependency graph between the transactions that read or appended to a key."""
        position = {element: at for at, element in enumerate(record.order)}
        self._check_append_order(key, record, position)
        chain = [(e, record.writer[e]) for e in record.order if e in record.writer]
        for (one, first), (other, second) in itertools.pairwise(chain):
            self._add_edge(first, second, WW, (key, one, other))
        unread = [
            (element, number)
            for element, number in record.writer.items()
            if element not in position and self.committed[number]
        ]
        if chain:  # committed appends that were never read must come after all that were
            last_element, last_writer = chain[-1]
            for element, number in unread:
                self._add_edge(last_writer, number, WW, (key, last_element, element))
        following = _following(record)
        # For each version, identified by its length: an ordered set of the transactions that read it and also appended.
        updaters: dict[int, dict[int, None]] = defaultdict(dict)
        for read in record.reads:
            length = len(read.version)
            last = read.version[-1] if read.version else None
            if read.version and last in record.writer:
                self._check_intermediate_read(key, record, read, position)
                self._add_edge(record.writer[last], read.reader, WR, (key, last, None))
            # The reader precedes the writer of the first element that it missed. `following[length]` is the index of
            # that element, skipping those without a known writer. If there is none, the reader precedes the appends
            # that were never read, of which at most `_UNREAD_LINKED` get an edge.
            if following[length] < len(record.order):
                element = record.order[following[length]]
                self._add_edge(read.reader, record.writer[element], RW, (key, last, element))
            else:
                for element, number in unread[:_UNREAD_LINKED]:
                    self._add_edge(read.reader, number, RW, (key, last, element))
            if read.reader in record.appends:
                updaters[length][read.reader] = None
        for length, numbers in updaters.items():
            if len(numbers) > 1:
                self._add_anomaly(
                    Kind.LOST_UPDATE,
                    numbers,
                    f"all read {key} as {shorten(record.order[:length])} and appended to it",
                )

    def _check_append_order(self, key: Key, record: _KeyRecord, position: dict[Hashable, int]) -> None:
        """Check that each transaction's appends are read in order, and that it does not read them in advance."""
        for number, elements in record.appends.items():
            # The default puts an element that was never read after all the others.
            places = [position.get(element, len(position)) for element in elements]
            if places != sorted(places):
                self._add_anomaly(
                    Kind.INTERNAL,
                    [number],
                    f"T1 appended {shorten(elements)} to {key}, which were read in another order: "
                    + shorten([element for element in record.order if element in elements]),
                )
        for read in record.reads:
            for element in record.appends.get(read.reader, ()):
                if position.get(element, len(position)) < len(read.version):
                    text = f"T1 read {element!r} from {key} before appending it"
                    self._add_anomaly(Kind.INTERNAL, [read.reader], text)

    def _check_intermediate_read(
        self, key: Key, record: _KeyRecord, read: _Read, position: dict[Hashable, int]
    ) -> None:
        """Report an intermediate read if `read` has some of its last writer's appends, but not the final one."""
        last = read.version[-1]
        writer = record.writer[last]
        elements = record.appends[writer]
        if writer != read.reader and position.get(elements[-1], len(position)) >= len(read.version):
            text = f"T1 appended {shorten(elements)} to {key}, but the list that T2 read ends with {last!r}"
            self._add_anomaly(Kind.G1B, [writer, read.reader], text)

    def _add_real_time_dependencies(self) -> None:
        """Add real-time dependencies, which order each transaction after those that returned before it started.

        Transitive edges are omitted.
        """
        # Each event is `(time, is_return, transaction)`. On a tie, calls sort first, so the transactions are
        # concurrent.
        events: list[tuple[float, bool, int]] = []
        for number, operation in enumerate(self.operations):
            if self.committed[number]:
                events.append((operation.called, False, number))
                if operation.status == "ok" and operation.returned is not None:
                    events.append((operation.returned, True, number))
        latest: list[int] = []
        for _, is_return, number in sorted(events):
            if not is_return:
                for earlier in latest:
                    self.graph.add(earlier, number, RT)
            else:
                called = self.operations[number].called
                # Drop the transactions that returned before this one started. They precede later ones through this one.
                latest = [earlier for earlier in latest if _returned_after(self.operations[earlier], called)]
                latest.append(number)

    def _add_edge(self, first: int, second: int, kind: int, reason: tuple[Key, Hashable, Hashable]) -> None:
        if first != second:
            self.graph.add(first, second, kind)
            self.reasons.setdefault((first, second, kind), reason)

    def _reason(self, one: str, other: str, edge: tuple[int, int, int]) -> str:
        _, _, kind = edge
        if kind == RT:
            return f"{one} had returned when {other} was called"
        key, first, second = self.reasons[edge]
        if kind == WW:
            return f"in {key}, {other}'s {second!r} comes after {one}'s {first!r}"
        if kind == WR:
            return f"{other} read {key} up to {one}'s {first!r}"
        before = "empty" if first is None else f"up to {first!r}"
        return f"{one} read {key} {before}, without {other}'s {second!r}"


_MAX_SHOWN = 20
# Without a limit, the number of edges would be reads times unread appends. A cycle that needs an omitted edge is
# missed, so a test should end by reading every key.
_UNREAD_LINKED = 64
"""The maximum number of unread appends that get an anti-dependency edge from each read."""


def _following(record: _KeyRecord) -> list[int]:
    """Build an index for finding the next list element that was appended by a known transaction."""
    # Entry `i` is the first index, starting at `i`, of an element whose transaction is known. If there is no such
    # element, the entry is the length of the list.
    following = [len(record.order)] * (len(record.order) + 1)
    for at in range(len(record.order) - 1, -1, -1):
        following[at] = at if record.order[at] in record.writer else following[at + 1]
    return following


def _returned_after(operation: Operation, called: float) -> bool:
    return operation.returned is None or operation.returned >= called


def _read_steps(operation: Operation) -> list[Step]:
    """Return the steps (reads and appends) of a transaction.

    If the transaction did not succeed, its reads are omitted.
    """
    is_ok = operation.status == "ok"
    if operation.op == "append" and len(operation.args) == 1:
        return [("append", freeze(operation.key), freeze(operation.args[0]))]
    if operation.op == "read" and not operation.args:
        return [("r", freeze(operation.key), _list_read(operation, operation.result))] if is_ok else []
    if operation.op != "txn":
        raise ValueError(
            f"{operation} is not a supported operation; use `txn [steps]`, `append [element]` or `read []`"
        )
    asked = [_step(operation, part) for part in operation.args]
    if not is_ok:
        return [step for step in asked if step[0] == "append"]
    if not isinstance(operation.result, list) or len(operation.result) != len(asked):
        raise ValueError(
            f"{operation}: the result of a successful transaction must be a list of its {len(asked)} steps, "
            "including the values that were read"
        )
    returned = [_step(operation, part) for part in operation.result]
    for one, other in zip(asked, returned, strict=True):
        if one[:2] != other[:2] or (one[0] == "append" and one != other):
            raise ValueError(
                f"{operation}: step {other} in the result does not match the requested step {one}"
            )
    return [
        (name, key, _list_read(operation, value) if name == "r" else value) for name, key, value in returned
    ]


def _step(operation: Operation, part: Any) -> Step:
    if not isinstance(part, list | tuple) or len(part) != 3 or part[0] not in ("append", "r"):
        raise ValueError(
            f'{operation}: {part!r} is not a valid step; use `["append", key, element]` or `["r", key, value]`'
        )
    name, key, value = part
    return name, freeze(key), freeze(value)


def _list_read(operation: Operation, value: Any) -> tuple[Hashable, ...]:
    frozen = freeze(() if value is None else value)
    if not isinstance(frozen, tuple):
        raise ValueError(f"{operation}: the result of a read must be a list, got {value!r}")
    return cast("tuple[Hashable, ...]", frozen)


def _describe(operation: Operation) -> str:
    """Format a transaction on one line, with its client, steps and times."""
    words = [
        f"read {key} -> {shorten(value)}" if name == "r" else f"append {value!r} to {key}"
        for name, key, value in _read_steps(operation)
    ]
    end = "?" if operation.returned is None else f"{operation.returned:.6f}"
    return f"{operation.client}: {', '.join(words)}  ({operation.status}, {operation.called:.6f} .. {end})"
