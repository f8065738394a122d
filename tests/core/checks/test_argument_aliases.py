"""Deprecated argument names work like the current ones, and passing both is an error."""

from __future__ import annotations

import dataclasses

import msgspec
import pydantic
import pytest

from rpcfw import ClusterOptions, ConnectionOptions, Limits
from rpcfw.detector import HeartbeatTimeout


def test_a_deprecated_name_sets_reads_and_replaces_a_field() -> None:
    options = ClusterOptions(linger_s=7.0)
    assert options == ClusterOptions(stale_node_grace_s=7.0)
    assert options.linger_s == options.stale_node_grace_s == 7.0
    assert dataclasses.replace(options, linger_s=8.0).stale_node_grace_s == 8.0
    assert dataclasses.replace(options, stale_node_grace_s=9.0).linger_s == 9.0
    assert dataclasses.replace(options, wait_s=1.0).linger_s == 7.0


def test_an_argument_keeps_its_place_and_is_shown_by_its_name() -> None:
    options = ClusterOptions((), 3.0, 5)
    assert options.misses == options.max_missed_heartbeats == 5
    assert "max_missed_heartbeats=5" in repr(options)
    assert "misses=" not in repr(options)


def test_both_names_of_an_argument_are_rejected() -> None:
    with pytest.raises(
        TypeError,
        match=r"got both max_missed_heartbeats and its deprecated alias misses=2; pass only max_missed_heartbeats",
    ):
        ClusterOptions(max_missed_heartbeats=4, misses=2)
    with pytest.raises(TypeError, match=r"^HeartbeatTimeout\(\) got .* pass only max_missed_heartbeats"):
        HeartbeatTimeout(3.0, 4, misses=2)


def test_a_changed_field_can_be_replaced_by_its_default() -> None:
    options = ClusterOptions(misses=7)
    assert dataclasses.replace(options, max_missed_heartbeats=3) == ClusterOptions()
    assert dataclasses.replace(options, misses=3) == ClusterOptions()


def test_a_subclass_takes_an_older_name_and_gives_it_another_default() -> None:
    @dataclasses.dataclass(frozen=True)
    class Ours(ClusterOptions):
        linger_s: float = 1.0

    assert (Ours().stale_node_grace_s, Ours(misses=7).max_missed_heartbeats) == (1.0, 7)


@pytest.mark.parametrize("cls", [Limits, ConnectionOptions])
@pytest.mark.parametrize("name", ["spin_turns", "busy_poll_turns"])
def test_options_from_a_configuration_take_either_name(cls, name) -> None:
    wanted = cls(busy_poll_turns=0)
    assert msgspec.convert({name: 0}, cls) == wanted
    assert pydantic.TypeAdapter(cls).validate_python({name: 0}) == wanted
    assert dataclasses.asdict(wanted)[name] == 0
    assert msgspec.convert({**msgspec.to_builtins(cls(busy_poll_turns=5)), name: 0}, cls) == wanted
