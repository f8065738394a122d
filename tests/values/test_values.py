"""Generated values of generated types have the same meaning over the native protocol, HTTP, gRPC and MCP.

For a longer run, or to replay an example, use `python -m tests.values`.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.seed import SEED
from tests.values.differences import DIFFERENCES


@pytest.mark.scenarios  # not slow, so that `make test-lowest` and `make test-newest` run the first case
@pytest.mark.long_cases
@pytest.mark.slow_cases
@pytest.mark.parametrize("core", ["default", "plain"])
@pytest.mark.parametrize("examples", [120, pytest.param(320, marks=pytest.mark.slow)])
def test_a_value_arrives_unchanged_or_is_rejected_clearly(core, examples):
    first = 2 * examples + (examples if core == "plain" else 0)  # each case has its own examples
    setting = {"RPCFW_CORE": "plain"} if core == "plain" else {}  # a process cannot change its core
    coverage = ["--all-kinds"] if SEED == 0 else []  # another seed may miss a kind
    done = subprocess.run(
        [
            sys.executable,
            "-m",
            "tests.values",
            f"--seed={SEED}",
            f"--first={first}",
            f"--examples={examples}",
            *coverage,
        ],
        cwd=Path(__file__).parents[2],
        env=os.environ | setting,
        capture_output=True,
        text=True,
        check=False,
    )
    if done.returncode:
        pytest.fail(f"{setting}\n{done.stdout}{done.stderr}", pytrace=False)


@pytest.mark.parametrize("name", DIFFERENCES)
def test_the_manual_lists_each_permitted_difference(name):
    page = (Path(__file__).parents[2] / "docs/reference/messages.md").read_text()
    table = page.partition("## Differences between protocols")[2].partition("\n## ")[0]
    cells = [line.split(" | ") for line in table.splitlines() if line.startswith("| ")]
    rows = {value: protocols for protocols, value, _ in cells}
    protocols = rows[DIFFERENCES[name].text].lower()
    assert protocols == "| all" or all(each.lower() in protocols for each in DIFFERENCES[name].protocols)
