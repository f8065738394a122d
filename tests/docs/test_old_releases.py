"""The manual describes the current release, and leaves earlier ones to the upgrade notes."""

from __future__ import annotations

import re

import pytest

from tests.docs.pages import ROOT, name_of, pages

# Maintainers need to know which release a stored format or a measurement belongs to.
_PAGES_WITH_HISTORY = ("docs/reference/upgrading.md", "docs/reference/deprecated-names.md", "docs/internals/")

_FULL_VERSION = re.compile(r"(?<![\d.])(\d+\.\d+)\.\d+(?!\.?\d)")
# Without one of these words, two numbers are usually a duration or a ratio.
_SHORT_VERSION = re.compile(r"(?i)\b(?:rpcfw|releases?|versions?)\s+(\d+\.\d+)")


def old_releases_in(text: str) -> set[str]:
    """Return the minor versions in a text that precede the changelog's latest one."""
    changelog = (ROOT / "CHANGELOG.md").read_text(encoding="utf-8")
    latest, *earlier = re.findall(r"(?m)^## (\d+\.\d+)\.\d+ ", changelog)
    named = {*_FULL_VERSION.findall(text), *_SHORT_VERSION.findall(text)}
    return named.intersection(earlier) - {latest}


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("This is an error in 0.5.0.", {"0.5"}),
        ("Clients of rpcfw\n0.4 or older", {"0.4"}),
        ("Wait 0.5 seconds for 10.0.1.0, 10.1.0.5 or Python 3.13.0.", set[str]()),
    ],
)
def test_releases_are_distinguished_from_other_numbers(text: str, expected: set[str]) -> None:
    assert old_releases_in(text) == expected


def test_ordinary_pages_name_no_old_release() -> None:
    found: dict[str, set[str]] = {}
    for page in pages():
        if name_of(page).startswith(_PAGES_WITH_HISTORY):
            continue
        if releases := old_releases_in(page.read_text(encoding="utf-8")):
            found[name_of(page)] = releases
    assert not found, f"move the notes on these releases to docs/reference/upgrading.md: {found}"
