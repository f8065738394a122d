"""Each lesson demonstrates its guarantee and fails without it."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from examples.consistency import __main__ as command
from examples.consistency import base, cache, cap, causal, eventual, monotonic_reads, read_your_writes, strong
from examples.consistency.bloom import BloomFilter
from examples.consistency.lesson import NotKept
from rpcfw.balancer import RoundRobin
from rpcfw.testing import simulate


async def for_ever(*_: Any) -> None:
    await asyncio.Event().wait()


def no_middleware(_: Any) -> Any:
    return lambda handler: handler


@pytest.mark.slow_cases
@pytest.mark.parametrize("name", command.NAMES)
def test_a_lesson_demonstrates_its_guarantee(name: str) -> None:
    simulate(command.lesson(name).play, seed=1)  # the documentation runs seed 0


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("lesson", "owner", "name", "mutant"),
    [
        (strong, strong, "READ_AT", "replica"),
        (eventual, eventual, "follow", eventual.listen),
        (read_your_writes, read_your_writes, "wait_for_seen", no_middleware),
        (read_your_writes, read_your_writes, "Propagate", no_middleware),
        (monotonic_reads, monotonic_reads, "PINNED", RoundRobin()),
        (causal, causal, "in_order", causal.follow),
        (cap, cap, "ConsistentCart", cap.AvailableCart),
        (cap, cap.AvailableCart, "gossip", for_ever),
        (base, cap.AvailableCart, "gossip", for_ever),
        (cache, cache.Catalog, "_join", lambda self, product_id: self.database.find(product_id)),
        (cache, BloomFilter, "__contains__", lambda *_: True),
    ],
)
def test_a_lesson_fails_without_its_guarantee(
    lesson: Any, owner: Any, name: str, mutant: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(owner, name, mutant)
    with pytest.raises(NotKept):
        simulate(lesson.play)


def test_the_command_reports_a_violated_guarantee(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(causal, "in_order", causal.follow)
    monkeypatch.setattr("sys.argv", ["consistency", "causal"])
    assert command.main() == 1
    assert capsys.readouterr().err.startswith("causal: this did not hold: ")


def test_the_command_lists_the_lessons(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("sys.argv", ["consistency"])
    assert command.main() == 0
    assert [line.split()[0] for line in capsys.readouterr().out.splitlines()] == command.NAMES


def test_a_bloom_filter_has_all_that_was_added() -> None:
    members = [str(number) for number in range(500)]
    found = BloomFilter(len(members), false_positives=0.5)
    for member in members:
        found.add(member)
    assert all(member in found for member in members)
