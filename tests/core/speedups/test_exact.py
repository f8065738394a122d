"""The compiled test of a value's classes gives the same answers as the one in Python."""

import itertools
import math
import types

import pytest

from rpcfw._core.codec.send import exact
from rpcfw._core.codec.send.exact import ATTRIBUTES, ITEMS, KEYS, POSITIONS, SLOTS, STORED, VALUES

Row = types.SimpleNamespace


class Lazy:
    """Has an attribute that is not stored, and whose getter may raise an error."""

    def __init__(self, result):
        self.result = result

    @property
    def a(self):
        if isinstance(self.result, Exception):
            raise self.result
        return self.result


class Slotted:
    __slots__ = ("a",)

    def __init__(self, *a):
        if a:
            (self.a,) = a


def rules_around(inner):
    return [
        dict.fromkeys((list, tuple, frozenset), (ITEMS, inner)),
        dict.fromkeys((list, tuple), (POSITIONS, [None, inner])),
        {dict: (VALUES, inner)},
        {dict: (KEYS, {"a": inner, "b": None})},
        dict.fromkeys((Row, Lazy), (ATTRIBUTES, [("b", None), ("a", inner)])),
        dict.fromkeys((Row, Lazy), (STORED, [("a", inner)])),
        dict.fromkeys((Row, Slotted), (SLOTS, [(Slotted.a, inner)])),
    ]


def values_around(inner):
    lists = [[inner], [1, inner], (inner, 1), [1, inner, 1]]
    return [
        *lists,
        {"a": inner},
        {"b": inner},
        {"a": 1, 2: inner},
        Row(a=inner),
        Row(b=inner),
        Lazy(inner),
        Slotted(inner),
        Slotted(),
    ]


def nested(leaves, around):
    once = [each for leaf in leaves for each in around(leaf)]
    return [*leaves, *once, *(each for inner in once for each in around(inner))]


def outcome(function, *arguments):
    try:
        return function(*arguments)
    except ArithmeticError as error:
        return type(error)


RULES = nested([None, {int: None, float: math.isfinite}, {int: lambda number: 1 // number}], rules_around)
LEAVES = [0, 1, True, math.nan, "a", [], {}, frozenset([1]), KeyError(), AttributeError(), OverflowError()]


def test_each_kind_of_rule_gives_the_same_answers():
    answers = set()
    for expected, value in itertools.product(RULES, nested(LEAVES, values_around)):
        answer = outcome(exact._is_exact, expected, value)
        assert outcome(exact.is_exact, expected, value) is answer, (expected, value)
        answers.add(answer)
    assert answers == {True, False, ZeroDivisionError, OverflowError}


def test_a_value_is_passed_to_the_function_for_its_answer():
    convert = exact.if_exact({int: None}, lambda value: ("exact", value), lambda value: ("other", value))
    assert [convert(1), convert(True)] == [("exact", 1), ("other", True)]


@pytest.mark.parametrize("is_exact", [exact.is_exact, exact._is_exact], ids=["selected", "python"])
def test_a_value_that_contains_itself_raises_recursion_error(is_exact):
    expected, value = {}, []
    expected[list] = ITEMS, expected
    value.append(value)
    with pytest.raises(RecursionError):
        is_exact(expected, value)
