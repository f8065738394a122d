"""Errors for invalid router arguments."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

import pytest

from rpcfw.router import ByTag, ByVersion, Canary, PreferZone, Sticky, Subset

MISTAKES: list[tuple[Callable[..., Any], tuple[Any, ...], dict[str, Any], str]] = [
    (Canary, (0.05,), {}, 'shares=0.05 is not a dict; use Canary({"2.0": 0.05})'),
    (Canary, ({"2.0": "5%"},), {}, "the share of '2.0'='5%' is a string, not a number; use 0.05"),
    (Canary, ({2.0: 0.05},), {}, "shares: the key 2.0 is not a string"),
    (
        Canary,
        ({"2.0": 0.05},),
        {"key": "user"},
        "key must be a function that takes a call, got 'user'; use by_metadata(",
    ),
    (ByVersion, (2,), {}, 'version=2 is not a string; use "2"'),
    (ByVersion, (), {"metadata": 2}, 'metadata=2 is not a string; use "2"'),
    (PreferZone, (None,), {}, 'zone=None is not a string; use PreferZone("eu")'),
    (PreferZone, ("eu",), {"min_nodes": "2"}, "min_nodes='2' is a string, not a number; use 2"),
    (PreferZone, ("eu",), {"min_share": "50%"}, "min_share='50%' is a string, not a number; use 0.5"),
    (
        Sticky,
        ("session",),
        {},
        "key must be a function that takes a call, got 'session'; use by_metadata(\"session\")",
    ),
    (Subset, (7,), {}, 'client_id=7 is not a string; use "7"'),
    (Subset, ("a", "20"), {}, "size='20' is a string, not a number; use 20"),
    (ByTag, (["tag"],), {}, "metadata=['tag'] is not a string"),
]


@pytest.mark.parametrize(("make", "given", "named", "words"), MISTAKES, ids=[case[-1] for case in MISTAKES])
def test_an_error_names_the_argument_the_value_and_the_fix(
    make: Callable[..., Any], given: tuple[Any, ...], named: dict[str, Any], words: str
) -> None:
    with pytest.raises(TypeError, match=re.escape(words)):
        make(*given, **named)
