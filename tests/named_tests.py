"""A pytest plugin with which `make test` runs the tests that `ARGS` names, even if they are not fast.

A path or `-k` also selects slow tests and scenarios, and a node ID selects any test. An explicit `-m` turns this off.
"""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest

OTHER_TARGETS = {"long": "test-long", "peers": "test-peers", "integration": "test-integration"}
"""The markers of tests that take minutes or need other programs, with their targets. The first match applies."""

left_out = pytest.StashKey[dict[str, int]]()


def names_tests(config: pytest.Config) -> bool:
    """Return whether the command line names tests, and has no `-m` besides that of the Makefile."""
    marker_options = [argument for argument in config.invocation_params.args if argument.startswith("-m")]
    has_names = config.args_source is pytest.Config.ArgsSource.ARGS or bool(config.option.keyword)
    return has_names and len(marker_options) <= 1


def other_target(item: pytest.Item) -> str | None:
    """Return the target of a long test or an integration test, and otherwise None."""
    for marker, target in OTHER_TARGETS.items():
        if item.get_closest_marker(marker):
            return target
    return None


def pytest_configure(config: pytest.Config) -> None:
    """Remove the selection by markers if tests are named."""
    if names_tests(config):
        config.option.markexpr = ""


@pytest.hookimpl(trylast=True)  # after `-k`, so that only matching tests are counted
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Deselect and count the long tests and integration tests, unless a node ID names them."""
    if not names_tests(config):
        return
    node_ids = [argument for argument in config.args if "::" in argument]
    files = {config.invocation_params.dir / node_id.partition("::")[0] for node_id in node_ids}
    targets = {item: target for item in items if item.path not in files and (target := other_target(item))}
    config.hook.pytest_deselected(items=[*targets])
    items[:] = [item for item in items if item not in targets]
    config.stash[left_out] = dict(Counter(targets.values()))
    if hasattr(config, "workeroutput"):
        config.workeroutput["left_out"] = config.stash[left_out]


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node: Any) -> None:
    """Take the counts from a worker of pytest-xdist, whose main process collects no tests."""
    if counts := getattr(node, "workeroutput", {}).get("left_out"):
        node.config.stash[left_out] = counts


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    """Name the targets that run the deselected tests."""
    for target, count in config.stash.get(left_out, {}).items():
        terminalreporter.write_line(f"{count} not run: use `make {target}` with the same ARGS", yellow=True)
