"""Draws random interfaces and their parts."""

import itertools
import random

from tests.codegen.evolution.constraints import LADDERS, Constrained
from tests.codegen.evolution.interfaces import Interface, Method
from tests.codegen.evolution.shapes import (
    CONTAINERS,
    RECORD_HEADS,
    SCALARS,
    Choice,
    Container,
    Enumeration,
    Error,
    Record,
    Reference,
    Scalar,
    Slot,
    Union,
    Variable,
)

PYDANTIC_STYLES = ["model", "closed model", "pydantic dataclass"]
UNION_SCALARS = ["int", "str", "bool", "float", "UUID", "date"]


class NoTargetError(Exception):
    """The interface has nothing to which an edit applies."""


class Generator(random.Random):
    """`depth` limits nesting. `in_pydantic` excludes msgspec's classes, which pydantic cannot validate."""

    def __init__(self, seed, is_small=False):
        super().__init__(seed)
        self._method_counts = [1, 1, 1, 1, 2] if is_small else [1, 2]
        self._max_slots = 2 if is_small else 3
        self._numbers = itertools.count(1)

    def pick(self, candidates):
        candidates = list(candidates)
        if not candidates:
            raise NoTargetError
        return self.choice(candidates)

    def name(self, stem):
        return f"{stem}{next(self._numbers)}"

    def interface(self):
        self._numbers = itertools.count(1)
        methods = [self.method() for _ in range(self.choice(self._method_counts))]
        if self.random() > 0.25:
            return Interface(methods, None)
        variable = Variable("T", self.record(0, in_pydantic=True))
        slot = self.choice([*methods[0].slots, methods[0].result])
        slot.shape = self.choice([variable, self.generic(variable), self.container(self.generic(variable))])
        return Interface(methods, variable)

    def method(self):
        slots = self.slots("arg", 1, in_pydantic=False)
        slots.sort(key=lambda slot: bool(slot.default))
        shape = self.choice([self.choice(slots).shape, self.shape(2, in_pydantic=False)])
        result = Slot("result", shape, nullable=self.random() < 0.15)
        method = Method(self.name("call"), slots, result, self.random() < 0.15, self.random() < 0.15)
        if self.random() < 0.15:
            slot = self.choice([*slots, result])
            name = self.name("Handle")
            slot.shape = Reference(name, [f"shop.{name}"], slot.shape)
        if self.random() < 0.2:
            method.error = self.error()
        return method

    def error(self):
        return Error(self.name("Failure"), "error", self.slots("field", 0, in_pydantic=True))

    def slots(self, stem, depth, in_pydantic):
        slots = []
        for _ in range(self.randint(1, self._max_slots)):
            slots.append(self.slot(stem, slots, depth, in_pydantic))
        return slots

    def slot(self, stem, neighbours, depth=0, in_pydantic=True):
        # A value in the wrong slot only passes validation if the types agree.
        if neighbours and self.random() < 0.4:
            shape = self.choice(neighbours).shape
        else:
            shape = self.shape(depth, in_pydantic)
        default_index = self.choice([None, None, None, 0, 1, -1])
        return Slot(self.name(stem), shape, self.random() < 0.2, default_index)

    def shape(self, depth, in_pydantic):
        makers = [
            self.scalar,
            self.scalar,
            self.enumeration,
            self.enumeration,
            lambda: Choice(self.sample(["red", "green", "blue"], 3)),
            lambda: Constrained(
                self.pick(each for each in LADDERS if each.fits(in_pydantic)), self.randrange(3)
            ),
            lambda: Union([Scalar(name) for name in self.sample(UNION_SCALARS, self.randint(2, 3))]),
            lambda: self.container(self.shape(depth, in_pydantic)),
        ]
        if depth:
            makers += [
                lambda: self.record(depth - 1, in_pydantic),
                lambda: self.record(depth - 1, in_pydantic),
                lambda: self.generic(self.shape(depth - 1, in_pydantic=True), in_pydantic),
                lambda: self.record_union(in_pydantic),
            ]
        return self.choice(makers)()

    def scalar(self):
        return Scalar(self.pick(SCALARS))

    def container(self, item):
        return Container(self.pick(CONTAINERS), item)

    def enumeration(self):
        base = self.choice(["Enum", "Enum", "IntEnum", "StrEnum", "Flag", "IntFlag"])
        name = self.choice([self.name("Status"), f"{self.name('Group')}.Status"])
        members = dict.fromkeys(self.sample(["OPEN", "PAID", "FAILED", "CANCELLED"], 3), "enum.auto()")
        if self.random() < 0.5:
            values = ["'a'", "'b'", "'c'"] if base == "StrEnum" else ["1", "2", "4"]
            members = dict(zip(members, values, strict=True))
        return Enumeration(name, base, members)

    def record(self, depth, in_pydantic, style=None):
        styles = ["model", "model", "dataclass", *RECORD_HEADS]
        style = style or self.pick(each for each in styles if not (in_pydantic and "struct" in each))
        slots = self.slots("field", depth, in_pydantic or style in PYDANTIC_STYLES)
        return Record(self.name("Item"), style, slots)

    def generic(self, argument, in_pydantic=False):
        record = self.record(0, in_pydantic)
        record.variable = Variable(self.choice("TU"), argument)
        shape = self.choice([record.variable, self.container(record.variable)])
        record.slots.append(Slot(self.name("field"), shape))
        return record

    def record_union(self, in_pydantic):
        styles = ["model", "dataclass"] if in_pydantic else ["model", "dataclass", "tagged struct"]
        style = self.choice(styles)
        members = [self.record(0, in_pydantic, style) for _ in range(2)]
        if style == "dataclass" or (style == "model" and self.random() < 0.5):
            for member in members:
                member.tag = member.name.lower()
        return Union(members)
