"""The shop as it is run: all its processes, the tour, and the end."""

from __future__ import annotations

import asyncio
import os
import re
import sys
from asyncio.subprocess import DEVNULL, PIPE, STDOUT
from pathlib import Path

import pytest

from examples.shop.programs import ProgramEnded, running
from tests.docs.pages import blocks_of

PROJECT = Path(__file__).parents[2]


def lines(text: str) -> set[str]:
    """Return the lines without the parts that vary between runs."""
    return {re.sub(r"\d+", "0", line).strip("│├└─ ") for line in text.splitlines()}


async def test_a_program_that_cannot_start_is_reported_with_its_last_output(tmp_path):
    command = [sys.executable, "-Sc", "raise SystemExit('no database')"]
    async with running("cart", command, {}, tmp_path) as cart:
        with pytest.raises(ProgramEnded, match="cart exited with status 1:\nno database"):
            await cart.printed("serving")


@pytest.mark.slow
@pytest.mark.linux("/proc")
async def test_the_tour_succeeds_and_sigterm_ends_all_processes():
    shop = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "examples.shop", "--stay"),
        cwd=PROJECT, stdin=DEVNULL, stdout=PIPE, stderr=STDOUT, env={**os.environ, "COLUMNS": "120"},
    )  # fmt: skip
    assert shop.stdout is not None
    try:
        printed = ""
        while "List the services" not in printed:
            line = await shop.stdout.readline()
            assert line, printed
            printed += line.decode()
        programs = Path(f"/proc/{shop.pid}/task/{shop.pid}/children").read_text().split()
    finally:
        shop.terminate()
        rest, _ = await shop.communicate()
    assert shop.returncode == 0, printed + rest.decode()
    (trace,) = [block for block in blocks_of(PROJECT / "examples/shop/README.md") if "POST" in block.text]
    assert lines(trace.text) <= lines(printed)
    assert len(programs) == 4
    assert not [pid for pid in programs if Path(f"/proc/{pid}").exists()]
