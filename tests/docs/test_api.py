"""docs/reference/api.md, each package's `__all__` and the manual's snippets agree on the public names."""

from __future__ import annotations

import importlib
import re
from collections import defaultdict
from typing import Any

import pytest

import rpcfw
from tests.docs.pages import pages
from tests.docs.test_facts import exported, table

_CODE = re.compile(r"`(\w+)`")
_IMPORT = re.compile(r"(?m)^ *from (rpcfw(?:\.\w+)*) import (?:\(([^)]*)\)|(.*))")

API: defaultdict[str, list[str]] = defaultdict(list)
for package, names, _ in table("docs/reference/api.md", "from"):
    API[package.strip("`")] += _CODE.findall(names)


@pytest.mark.parametrize("package", API)
def test_package_exports_match_the_documentation(package: str) -> None:
    module: Any = importlib.import_module(package)
    assert sorted(API[package]) == sorted(exported(module))


def test_the_manual_imports_public_names_alone() -> None:
    internal = [
        f"{page.name}: from {package} import {name}"
        for page in pages()
        for package, several, one in _IMPORT.findall(page.read_text(encoding="utf-8"))
        for name in re.findall(r"\w+", re.sub(r"#.*| as \w+", "", several or one))
        if name not in API.get(package, ()) and f"{package}.{name}" not in API
    ]
    assert not internal


def test_the_manual_uses_no_older_name() -> None:
    older = "|".join({*rpcfw.__all__} - {*API["rpcfw"]})
    found = [
        f"{page.name}: {name}"
        for page in pages()
        for name in re.findall(rf"\brpcfw\.(?:{older})\b", page.read_text(encoding="utf-8"))
    ]
    assert "Settings" in older
    assert not found
