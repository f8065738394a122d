"""Fault schedules, which can be written by hand, parsed from a report or generated at random.

`nemesis` injects the faults and `shrinking` minimizes them. A failing test prints its schedule as text that can be
parsed again without loss.
"""

import dataclasses
import math
import random
import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Literal, cast

type Kind = Literal["crash", "partition", "one_way", "pause", "slow", "drift", "lossy", "duplicate"]
type Group = tuple[str, ...]
type Targets = Group | tuple[Group, Group]

KINDS: tuple[Kind, ...] = ("crash", "partition", "one_way", "pause", "slow", "drift", "lossy")
"""The fault kinds that `random_schedule` uses by default."""
_ALL_KINDS: tuple[Kind, ...] = (*KINDS, "duplicate")
_NETWORK_WIDE = ("lossy", "duplicate")
"""The fault kinds that affect the whole network instead of specific hosts."""

_GROUP_SEPARATORS: dict[str, str] = {"partition": " | ", "one_way": " -> "}
"""The fault kinds that take two groups of hosts, mapped to the separator between the groups in a schedule line."""
_VALUES: dict[str, tuple[str, float, float]] = {
    "slow": ("factor", 1.0, math.inf),
    "drift": ("rate", 0.0, math.inf),
    "lossy": ("probability", 0.0, 1.0),
    "duplicate": ("probability", 0.0, 1.0),
}
"""The fault kinds that take a value, mapped to the value's name and allowed range."""
_RANDOM_VALUES: dict[str, tuple[float, ...]] = {
    "slow": (2.0, 5.0, 10.0, 50.0),
    "drift": (0.5, 0.9, 0.99, 1.01, 1.1, 2.0),
    "lossy": (0.01, 0.05, 0.2, 0.5),
    "duplicate": (0.01, 0.1, 0.5),
}
"""The values that `random_schedule` chooses from for each fault kind."""
_HOST = re.compile(r"[^\s,|>]+")
_LINE = re.compile(
    r"(?P<at>\S+) s\s+(?P<kind>\w+)\s+(?P<targets>.+?)\s+for (?P<lasts>\S+) s"
    r"(?:\s+at (?P<point>\S.*)|\s+(?P<word>\w+) (?P<value>\S+))?"
)
_MIN_DURATION_S = 0.001
"""The minimum duration of a random fault. Random times are rounded to milliseconds for readability."""


@dataclasses.dataclass(frozen=True)
class Fault:
    """A fault with a start time and a duration. `str(fault)` formats it as one line of a `Schedule`.

    The kinds of faults are:

    - "crash": the hosts lose power, and restart when the fault ends.
    - "pause": the hosts are suspended, as with SIGSTOP.
    - "partition": two groups of hosts cannot reach each other.
    - "one_way": messages from the first group do not reach the second.
    - "slow": the hosts' network is `value` times slower.
    - "drift": the hosts' clocks advance by `value` seconds per second.
    - "lossy": the whole network drops messages with probability `value`.
    - "duplicate": calls are delivered twice with probability `value`.

    Attributes:
        at_s: the start time, in seconds of global time from the start of the schedule.
        kind: the kind of fault.
        targets: a tuple of host names. Use two such tuples for "partition" and "one_way", and an empty tuple for
            "lossy" and "duplicate".
        lasts_s: the duration in seconds.
        value: the factor, rate or probability. Must be 0 for kinds that have none.
        point: the name of a `crash_point`, for a "crash" only. The host crashes if its code reaches that point
            during the fault. If empty, the host crashes immediately.
    """

    at_s: float
    kind: Kind
    targets: Targets
    lasts_s: float
    value: float = 0.0
    point: str = ""

    def __post_init__(self) -> None:
        """Validate the fault, and raise `ValueError` if it is invalid."""
        if self.kind not in _ALL_KINDS:
            raise ValueError(f"unknown fault kind {self.kind!r}; expected one of {', '.join(_ALL_KINDS)}")
        if not 0.0 <= self.at_s < math.inf:
            raise ValueError(
                f"invalid {self.kind} fault: at_s must be a finite, non-negative number, got {self.at_s!r}"
            )
        # Comparing `ends_s` also rejects a duration so small that adding it to `at_s` has no effect.
        if not self.at_s < self.ends_s < math.inf:
            raise ValueError(
                f"invalid {self.kind} fault: lasts_s must be a finite, positive number, got {self.lasts_s!r}"
            )
        _check_value(self.kind, self.value)
        if self.point and (self.kind != "crash" or self.point != " ".join(self.point.split())):
            raise ValueError(
                f"point={self.point!r} is invalid for a {self.kind} fault: point can only be set for crash faults, "
                "and must consist of words separated by single spaces"
            )
        _check_targets(self.kind, self.targets)

    @property
    def ends_s(self) -> float:
        """The end time, in seconds from the start of the schedule."""
        return self.at_s + self.lasts_s

    @property
    def hosts(self) -> Group:
        """All hosts that the fault targets, including both groups of a partition."""
        if self.kind in _GROUP_SEPARATORS:
            one, other = self.groups
            return one + other
        return cast("Group", self.targets)

    @property
    def groups(self) -> tuple[Group, Group]:
        """The two sides of a "partition", or the senders and receivers of a "one_way" fault."""
        if self.kind not in _GROUP_SEPARATORS:
            raise ValueError(f"a {self.kind} fault has no groups; use the `hosts` attribute instead")
        return cast("tuple[Group, Group]", self.targets)

    @property
    def victims(self) -> frozenset[str]:
        """The hosts that this fault makes unavailable or degrades. For a partition, this is the smaller group."""
        if self.kind in _GROUP_SEPARATORS:
            one, other = self.groups
            return frozenset(one if len(one) <= len(other) else other)
        return frozenset(self.hosts)

    def columns(self) -> tuple[str, str, str, str]:
        """Format the fault as four columns of text: start time, kind, hosts and duration.

        The last column also includes the fault's value or crash point, if it has one.
        """
        if self.kind in _GROUP_SEPARATORS:
            whom = _GROUP_SEPARATORS[self.kind].join(",".join(group) for group in self.groups)
        else:
            whom = ",".join(self.hosts) or "*"
        how = f"for {_number(self.lasts_s)} s"
        if self.kind in _VALUES:
            how += f"  {_VALUES[self.kind][0]} {_number(self.value)}"
        if self.point:
            how += f"  at {self.point}"
        return f"{_number(self.at_s)} s", self.kind, whom, how

    def __str__(self) -> str:
        return "  ".join(self.columns())


@dataclasses.dataclass(frozen=True)
class Schedule:
    """A sequence of faults, sorted by start time. `Schedule.parse` reads the text that `str(schedule)` returns.

    Example:
        ```python
        schedule = Schedule.parse("12.5 s  crash  orders  for 3 s")
        await simulation.inject(schedule)
        ```
    """

    faults: tuple[Fault, ...] = ()

    def __post_init__(self) -> None:
        """Sort the faults by start time. The sort is stable."""
        object.__setattr__(self, "faults", tuple(sorted(self.faults, key=lambda fault: fault.at_s)))

    @classmethod
    def parse(cls, text: str) -> Schedule:
        """Parse a schedule from text. Empty lines and lines that start with `#` are ignored.

        Raises:
            ValueError: if a line is invalid. The message includes the line number.
        """
        faults: list[Fault] = []
        for number, line in enumerate(text.splitlines(), start=1):
            line = line.strip()
            if line and not line.startswith("#"):
                try:
                    faults.append(_read(line))
                except ValueError as error:
                    raise ValueError(f"line {number} of the schedule, {line!r}: {error}") from error
        return cls(tuple(faults))

    def at_points(self, rng: random.Random, points: Sequence[str]) -> Schedule:
        """Return a copy of the schedule in which about half of the crashes are triggered by `crash_point` calls.

        Each of these crashes uses a name chosen at random from `points`.
        """
        return Schedule(
            tuple(
                dataclasses.replace(fault, point=rng.choice(points))
                if fault.kind == "crash" and rng.random() < 0.5
                else fault
                for fault in self.faults
            )
        )

    def __str__(self) -> str:
        if not self.faults:
            return "# no faults"
        rows = [fault.columns() for fault in self.faults]
        at, kind, whom = (max(len(row[column]) for row in rows) for column in range(3))
        return "\n".join(f"{row[0]:>{at}}  {row[1]:<{kind}}  {row[2]:<{whom}}  {row[3]}" for row in rows)

    def __len__(self) -> int:
        return len(self.faults)

    def __iter__(self) -> Iterator[Fault]:
        return iter(self.faults)


def random_schedule(
    rng: random.Random,
    hosts: Sequence[str],
    span_s: float,
    *,
    kinds: Collection[Kind] = KINDS,
    mean_gap_s: float = 5.0,
    at_most: int | None = None,
) -> Schedule:
    """Generate a random fault schedule.

    The same generator state and hosts produce the same schedule in every process. With a single host there are no
    partitions.

    Args:
        rng: the random generator.
        hosts: the names of the hosts that faults may affect.
        span_s: the time within which all faults start and end. Keep running after it if the system needs to recover.
        kinds: the kinds of faults to choose from, with equal probability.
        mean_gap_s: the mean time between the starts of faults, and also their mean duration, in seconds.
        at_most: the maximum number of hosts affected at once, as counted by `Fault.victims`. None means no limit.
    """
    unknown = sorted(set(kinds) - set(_ALL_KINDS))
    if unknown:
        raise ValueError(f"unknown fault kinds {unknown}; valid kinds: {', '.join(_ALL_KINDS)}")
    # Iterate over `_ALL_KINDS`, because `kinds` may be a set, whose order differs between processes.
    possible_kinds: list[Kind] = [
        kind for kind in _ALL_KINDS if kind in kinds and (len(hosts) > 1 or kind not in _GROUP_SEPARATORS)
    ]
    if not hosts or not possible_kinds:
        raise ValueError(
            f"cannot generate faults of kinds {sorted(kinds)} for hosts={list(hosts)}; add more kinds or hosts"
        )
    if not 0.0 < mean_gap_s < math.inf or not 0.0 < span_s < math.inf:
        raise ValueError(
            f"span_s and mean_gap_s must be positive, finite numbers, got span_s={span_s!r} and "
            f"mean_gap_s={mean_gap_s!r}"
        )
    limit = len(hosts) if at_most is None else at_most
    if limit < 1:
        raise ValueError(f"at_most must be at least 1, got {at_most!r}")
    faults: list[Fault] = []
    at_s = rng.expovariate(1.0 / mean_gap_s)
    while at_s < span_s:
        kind = rng.choice(possible_kinds)
        begins_s = round(at_s, 3)
        # Limit the duration to a random part of the remaining time, so that the fault ends within `span_s`.
        lasts_s = round(min(rng.expovariate(1.0 / mean_gap_s), rng.random() * (span_s - at_s)), 3)
        fault = Fault(
            begins_s,
            kind,
            _draw_targets(rng, kind, hosts, limit),
            max(lasts_s, _MIN_DURATION_S),
            rng.choice(_RANDOM_VALUES[kind]) if kind in _RANDOM_VALUES else 0.0,
        )
        # The hosts that earlier faults still affect when this one begins.
        broken = frozenset[str]().union(*(other.victims for other in faults if other.ends_s > begins_s))
        if fault.ends_s < span_s and len(broken | fault.victims) <= limit:
            faults.append(fault)
        at_s += rng.expovariate(1.0 / mean_gap_s)
    return Schedule(tuple(faults))


def _draw_targets(rng: random.Random, kind: Kind, hosts: Sequence[str], limit: int) -> Targets:
    """Choose the hosts for a random fault.

    Most faults affect a single host. A partition has two groups, which do not always include every host.
    """
    if kind in _NETWORK_WIDE:
        return ()
    if kind not in _GROUP_SEPARATORS:
        most = min(limit, len(hosts))
        return tuple(rng.sample(hosts, 1 if rng.random() < 0.75 else rng.randint(1, most)))
    order = rng.sample(hosts, len(hosts))
    size = rng.randint(1, min(limit, len(hosts) // 2))
    few, many = tuple(order[:size]), tuple(order[size:])
    if rng.random() < 0.25:
        many = many[: rng.randint(1, len(many))]
    return (few, many) if rng.random() < 0.5 else (many, few)


def _check_value(kind: Kind, value: float) -> None:
    if kind in _VALUES:
        name, low, high = _VALUES[kind]
        is_valid = low <= value <= high and 0.0 < value < math.inf
        allowed = f"the {name} must be a finite, positive number between {low:g} and {high:g}"
    else:
        is_valid = 0.0 <= value <= 0.0  # unlike `==`, this raises TypeError for a value such as None
        allowed = "this kind of fault takes no value"
    if not is_valid:
        raise ValueError(f"value={value!r} is invalid for a {kind} fault: {allowed}")


def _check_targets(kind: Kind, targets: Targets) -> None:
    if kind in _NETWORK_WIDE:
        if targets:
            raise ValueError(
                f"targets must be empty because a {kind} fault affects the whole network, got {targets!r}"
            )
        return
    groups: tuple[object, ...] = targets if kind in _GROUP_SEPARATORS else (targets,)
    if kind in _GROUP_SEPARATORS and len(groups) != 2:
        raise ValueError(f"a {kind} fault requires two tuples of host names, got targets={targets!r}")
    names: list[str] = []
    for group in groups:
        if not isinstance(group, tuple) or not group:
            raise ValueError(
                f"targets={targets!r} is invalid for a {kind} fault: {group!r} is not a tuple of host names"
            )
        for name in cast("Iterable[object]", group):
            if not isinstance(name, str) or not _HOST.fullmatch(name):
                raise ValueError(
                    f"{name!r} is not a valid host name: it must not contain spaces, ',', '|' or '>'"
                )
            names.append(name)
    if len(names) != len(set(names)):
        raise ValueError(f"a {kind} fault must not list a host more than once, got targets={targets!r}")


def _read(line: str) -> Fault:
    match = _LINE.fullmatch(line)
    if match is None:
        raise ValueError("expected a line like '12.5 s  crash  orders  for 3 s'")
    kind = cast("Kind", match["kind"])
    text = match["targets"]
    targets: Targets
    if kind in _GROUP_SEPARATORS:
        sides = [_read_group(side) for side in text.split(_GROUP_SEPARATORS[kind].strip())]
        if len(sides) != 2:
            raise ValueError(
                f"a {kind} fault requires two groups of hosts, as in 'a,b{_GROUP_SEPARATORS[kind]}c'"
            )
        targets = (sides[0], sides[1])
    else:
        targets = () if kind in _NETWORK_WIDE and text == "*" else _read_group(text)
    word = _VALUES[kind][0] if kind in _VALUES else None
    if match["word"] != word:
        raise ValueError(
            f"the line for a {kind} fault must end with its {word}, as in '{word} 2'"
            if word
            else f"a {kind} fault takes no value; remove the text after the duration"
        )
    return Fault(
        float(match["at"]),
        kind,
        targets,
        float(match["lasts"]),
        float(match["value"] or 0.0),
        match["point"] or "",
    )


def _read_group(text: str) -> Group:
    return tuple(name.strip() for name in text.split(","))


def _number(seconds: float) -> str:
    """Return the shortest text that parses back to the same float."""
    return repr(float(seconds)).removesuffix(".0")
