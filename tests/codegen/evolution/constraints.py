"""Constrained types at three levels of strictness, with values at the boundary of each level."""

from dataclasses import dataclass

from tests.codegen.evolution.shapes import Shape

TIGHT, LOOSE, FREE = range(3)


@dataclass(frozen=True)
class Ladder:
    """The annotation for each level, and a value that this level accepts and stricter ones reject."""

    annotations: list[str]
    values: list[str]

    def fits(self, in_pydantic):
        return not (in_pydantic and "Meta" in self.annotations[TIGHT])


def ladders(base, markers, keyword, limits, values):
    for marker in markers.split():
        annotations = [f"Annotated[{base}, {marker}({keyword}={limit})]" for limit in limits]
        yield Ladder([*annotations, base], [str(value) for value in values])


def decimals(*texts):
    return [f"Decimal('{text}')" for text in texts]


DAYS = [f"date(2030, 1, {day})" for day in (1, 2, 3)]
SPANS = [f"timedelta({days})" for days in (1, 2, 3)]
LADDERS = [
    *ladders("int", "Field Meta Interval", "ge", [1, 0], [1, 0, -1]),
    *ladders("int", "Field Meta", "lt", [10, 11], [9, 10, 11]),
    *ladders("int", "Field Meta", "multiple_of", [4, 2], [4, 2, 1]),
    *ladders("float", "Field Meta", "gt", [1, 0], [1.001, 1.0, 0.0]),
    *ladders("float", "Meta Interval", "le", [0.5, 1.5], [0.5, 1.5, 1.501]),
    *ladders("str", "Field Meta StringConstraints", "max_length", [1, 2], ["'a'", "'ab'", "'abc'"]),
    *ladders("str", "Meta StringConstraints", "pattern", ["'^a'", "'^[ab]'"], ["'a'", "'b'", "'c'"]),
    *ladders("bytes", "Field Meta", "min_length", [2, 1], [b"ab", b"a", b""]),
    *ladders("list[int]", "Field Meta Len", "max_length", [1, 2], [[1], [1, 2], [1, 2, 3]]),
    *ladders("Decimal", "Field", "max_digits", [2, 3], decimals(99, 999, 1001)),
    *ladders("Decimal", "Field", "decimal_places", [1, 2], decimals(0.1, 0.12, 0.123)),
    *ladders("Decimal", "Field", "le", decimals(1, 2), decimals(1, 2, 2.01)),
    *ladders("date", "Field", "le", DAYS[:2], DAYS),
    *ladders("timedelta", "Interval", "le", SPANS[:2], SPANS),
    Ladder(["pydantic.PositiveInt", "pydantic.NonNegativeInt", "int"], ["1", "0", "-1"]),
    Ladder(
        ["Annotated[float, Field(le=1, allow_inf_nan=False)]", "pydantic.FiniteFloat", "float"],
        ["1.0", "1e308", "float('inf')"],
    ),
    Ladder(
        ["Annotated[date, Field(lt=date(2000, 1, 2))]", "pydantic.PastDate", "date"],
        ["date(2000, 1, 1)", "date(2000, 1, 2)", "date(9999, 1, 1)"],
    ),
]


@dataclass(eq=False)
class Constrained(Shape):
    ladder: Ladder
    level: int

    def annotation(self):
        return self.ladder.annotations[self.level]

    def values(self):
        return self.ladder.values[: self.level + 1]

    def defaults(self):
        return self.ladder.values[:1]
