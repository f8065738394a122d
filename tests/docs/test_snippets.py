"""Runs every snippet in the documentation and compares its output."""

from __future__ import annotations

import asyncio
import os
import sys
from pathlib import Path

import pytest

from tests.docs.pages import ROOT, blocks_of, matches, name_of, pages

_LANGUAGES = {"python", "console", "text", "toml", "json", "nginx", "diff", ""}
"""What is run, and what needs no running. A `sh` or `pycon` would be code that nobody runs."""
_MOST_NOT_RUN = 10
"""Illustrations are few: a snippet that is not run is one that will be wrong."""

_QUICK = {
    "calls.md",
    "custom-protocols.md",
    "errors.md",
    "interfaces.md",
    "messages.md",
    "middleware.md",
    "references.md",
    "retries.md",
    "streaming.md",
    "testing.md",
}
"""The pages that `make test` runs. The others start many processes or simulate for long, and are slow tests."""
_INTEGRATION = {
    "dubbo.md",
    "events.md",
    "observability.md",
    "threads-and-processes.md",
    "typescript.md",
    "web-frameworks.md",
    "without-asyncio.md",
}
"""The pages that run curl, Django, gunicorn, Node, Redis or ZooKeeper."""


def marks_of(page: Path) -> list[pytest.MarkDecorator]:
    if page.name in _INTEGRATION:
        return [pytest.mark.integration]
    return [] if page.name in _QUICK else [pytest.mark.slow]


@pytest.mark.slow
@pytest.mark.parametrize(
    "page",
    [pytest.param(page, marks=marks_of(page)) for page in pages() if any(blocks_of(page))],
    ids=name_of,
)
async def test_the_snippets_of_a_page_run_and_print_the_documented_output(page: Path) -> None:
    paths = [str(ROOT), str(ROOT / "codegen"), os.environ.get("PYTHONPATH", "")]
    environ = {**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, paths))}
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "tests.docs.run_page", str(page)),
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
        cwd=ROOT,
        env=environ,
    )
    try:
        said, _ = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    assert process.returncode == 0, said.decode()


@pytest.mark.slow_cases
@pytest.mark.parametrize("page", pages(), ids=name_of)
def test_every_block_of_code_is_of_a_kind_that_is_run(page: Path) -> None:
    unknown = [
        block.line
        for block in blocks_of(page)
        if block.language not in _LANGUAGES and block.marker != "file"  # which commands on the page read
    ]
    assert not unknown, f"{page.name}, lines {unknown}: write python or console, which are run, or text"


def test_few_snippets_are_not_run() -> None:
    left_out = [
        f"{page.name}:{block.line}"
        for page in pages()
        for block in blocks_of(page)
        if block.marker == "not run"
    ]
    assert len(left_out) <= _MOST_NOT_RUN, left_out


@pytest.mark.parametrize(
    ("expected", "actual", "same"),
    [
        ("a 1\nb\n", "a 1\nb\n", True),
        ("a ...\nb\n", "a 17\nb\n", True),
        ("...\nb\n", "x\ny\nb\n", True),
        ("a\n...\n", "a\n", True),
        ("a.c\n", "abc\n", False),
        ("a\n", "a\nb\n", False),
        ("", "a\n", False),
    ],
)
def test_only_an_ellipsis_matches_variable_output(expected: str, actual: str, same: bool) -> None:
    assert matches(expected, actual) is same
