"""Values of a document that record how they were written, because their meaning depends on the field's type."""

import math
import re
from typing import Any


class CommentedOut(dict[str, Any]):
    """A YAML table whose entries are all commented out, as opposed to `null`."""


class FlatKey(str):
    """The part of a dotted key that remains after its first name was split off, and that may need further splitting.

    For example, `{"engine.pool.size": 5}` becomes `{"engine": {FlatKey("pool.size"): 5}}`. The class distinguishes that
    remainder from a dictionary key that the user wrote with dots, such as "example.com".
    """


class WrittenFloat(float):
    """A number with its original digits, for `Decimal` fields."""

    text: str
    __hash__ = float.__hash__

    def __eq__(self, other: object) -> bool:
        return self.text == other.text if isinstance(other, WrittenFloat) else float(self) == other


def parse_float(text: str) -> float:
    """Return a number that keeps its digits if a float would change them."""
    # An ordinary float is enough if it prints as the same text, as "1.5" does but "1.50" does not. Text that fails the
    # pattern also stays a float: inf, nan and exponents of three or more digits. A value such as 1e999999 therefore
    # never becomes a huge `Decimal`.
    if repr(float(text)) == text or not re.fullmatch(r"[-+\d_.]+([eE][-+]?\d\d?)?", text):
        return math.nan if "nan" in text else float(text)  # one NaN object, so that documents compare equal
    number = WrittenFloat(text)
    number.text = text
    return number
