"""Errors for invalid middleware arguments."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

import pytest

from rpcfw.errors import Code
from rpcfw.middleware import Broadcast, Failback, Fallback, Forking, Hedge

MISTAKES: list[tuple[Callable[..., Any], tuple[Any, ...], dict[str, Any], str]] = [
    (Broadcast, (["shop.Cache.clear"],), {}, 'is not a string; use Broadcast("shop.Cache.clear")'),
    (Failback, ("3",), {}, "attempts='3' is a string, not a number; use 3"),
    (Failback, (), {"every_s": "5s"}, "every_s='5s' is a string, not a number; use 5"),
    (Fallback, (len,), {}, "is not a dict; use Fallback({"),
    (Fallback, ({},), {"codes": Code.UNAVAILABLE}, "use codes=[Code.UNAVAILABLE] instead"),
    (Fallback, ({},), {"when": True}, "when must be a function that takes a call and its error, got True"),
    (Forking, ("2",), {}, "forks='2' is a string, not a number; use 2"),
    (Hedge, ("0.1",), {}, "after_s='0.1' is a string, not a number; use 0.1"),
    (Hedge, (), {"percentile": "95%"}, "percentile='95%' is a string, not a number; use 0.95"),
    (Hedge, (), {"max_hedges": None}, "max_hedges=None is not a number"),
    (Hedge, (), {"budget": 0.1}, "budget=0.1 is not an instance of RetryBudget; use RetryBudget()"),
]


@pytest.mark.parametrize(("make", "given", "named", "words"), MISTAKES, ids=[case[-1] for case in MISTAKES])
def test_an_invalid_argument_is_reported_with_its_value_and_the_fix(
    make: Callable[..., Any], given: tuple[Any, ...], named: dict[str, Any], words: str
) -> None:
    with pytest.raises(TypeError, match=re.escape(words)):
        make(*given, **named)
