"""The record of a scenario: its events, the resources that must be cleaned up, and the rules that were broken."""

import contextlib
import dataclasses
import datetime

import numpy as np
from numpy.typing import NDArray

OVERWRITTEN = -1


@dataclasses.dataclass
class Record:
    cells: NDArray[np.int64]


@dataclasses.dataclass
class Table:
    """Other code resizes `times` while the method's thread encodes it."""

    cells: list[int]
    times: dict[str, datetime.datetime] = dataclasses.field(default_factory=dict)


def cells_of(value):
    """Return the mutable numbers in an argument or a result."""
    match value:
        case Record(cells) | Table(cells) | {"cells": cells} | tuple([cells, _]):
            return cells
    return value


def fill(cells, number):
    cells[:] = [number] * len(cells) if isinstance(cells, list) else number


class Ledger:
    def __init__(self):
        self.events, self.resources, self.faults = [], [], {}

    def note(self, event):
        self.events.append(event)

    def require(self, holds, fault, detail):
        """Record a fault instead of raising it, because rpcfw would catch an exception."""
        if not holds:
            self.note(f"FAULT {fault}: {detail}")
            self.faults.setdefault(fault, str(detail))

    def require_own(self, value, number, what, first=None):
        """Check that a value consists of its caller's number."""
        cells = np.asarray(cells_of(value))
        is_own = cells.size > 1 and cells[0] == (first or number) and (cells[1:] == number).all()
        self.require(is_own, f"foreign data in {what}", is_own or f"caller {number}: {cells}")

    def acquire(self, kind, owner):
        self.resources.append(resource := Resource(self, kind, owner))
        return resource

    def require_cleaned(self, when, kinds=None):
        for each in self.resources:
            if kinds is None or each.kind in kinds:
                self.require(
                    each.cleanups or each.is_optional, f"{each.kind} not cleaned up {when}", each.owner
                )


@dataclasses.dataclass
class Resource:
    """Must be cleaned up exactly once, after its last use."""

    ledger: Ledger
    kind: str
    owner: object
    cleanups: int = 0
    is_optional: bool = False

    @contextlib.contextmanager
    def use(self):
        self.ledger.require(not self.cleanups, f"{self.kind} used after cleanup", self.owner)
        try:
            yield
        finally:
            self.ledger.require(not self.cleanups, f"{self.kind} cleaned up while in use", self.owner)

    def clean(self):
        self.ledger.note(f"cleanup of {self.kind} {self.owner}")
        self.cleanups += 1
        self.ledger.require(self.cleanups == 1, f"{self.kind} cleaned up twice", self.owner)
