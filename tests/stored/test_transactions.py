"""Transaction coordinators read the replicated log and snapshots of earlier versions.

Never regenerate these bytes. Add samples for each new format.
"""

from __future__ import annotations

import msgspec
import pytest

from examples.transactions.machine import Branch, Decide, Enlist, Event, State
from examples.transactions.replicated_log import LogMachine

COMMANDS_1 = [
    ((b"\x93\x01\xa3log\x00"), (1, "log")),
    (
        (
            b"\x95\x02\x01\x01\xcd\x03\xe8\x94\x94\xa5tcc-1\xc2\xc4\x8a\x86\xa3gid\xa5tcc-1\xa9timeout_s\xcb@\x14\x00\x00\x00\x00\x00\x00"
            b"\xa6action\xa0\xa7outcome\xa4open\xa8branches\x91\x86\xa4name\xa1a\xa6method\xb2s"
            b"hop.Stock/reserve\xaais_pending\xc2\xa7trouble\xa0\xa4note\xa0\xa4row"
            b"s\x90\xa5owner\xa3ada\xc4\x01\xc0\x94\xa5tcc-1\xc2\xc4\x8a\x86\xa3gid\xa5tcc-1\xa9timeout_s\xcb@"
            b"\x14\x00\x00\x00\x00\x00\x00\xa6action\xa0\xa7outcome\xa4open\xa8branches\x91\x86\xa4name\xa1a\xa6m"
            b"ethod\xb2shop.Stock/reserve\xaais_pending\xc2\xa7trouble\xa0\xa4no"
            b"te\xa0\xa4rows\x90\xa5owner\xa3ada\xc46\x84\xa4type\xa6Enlist\xa6branch\xa1a\xa6meth"
            b"od\xb2shop.Stock/reserve\xa4note\xa0\x94\xa5tcc-2\xc3\xc4G\x86\xa3gid\xa5tcc-2"
            b"\xa9timeout_s\xcb@\x14\x00\x00\x00\x00\x00\x00\xa6action\xa0\xa7outcome\xa7aborted\xa8bran"
            b"ches\x90\xa5owner\xa0\xc4\x01\xc0\x94\xa5tcc-2\xc3\xc4G\x86\xa3gid\xa5tcc-2\xa9timeout_s\xcb@"
            b"\x14\x00\x00\x00\x00\x00\x00\xa6action\xa0\xa7outcome\xa7aborted\xa8branches\x90\xa5owner\xa0"
            b"\xc4\x15\x82\xa4type\xa6Decide\xa6commit\xc2"
        ),
        True,
    ),
    ((b"\x92\x03\xcd\x03\xe8"), False),
]
SNAPSHOT_1 = (
    b"\x96\x01\xa3log\x01\x01\x81\xa5tcc-1\x93\xcd\x03\xe8\xc4\x8a\x86\xa3gid\xa5tcc-1\xa9timeout_s\xcb@\x14\x00\x00\x00"
    b"\x00\x00\x00\xa6action\xa0\xa7outcome\xa4open\xa8branches\x91\x86\xa4name\xa1a\xa6metho"
    b"d\xb2shop.Stock/reserve\xaais_pending\xc2\xa7trouble\xa0\xa4note\xa0\xa4"
    b"rows\x90\xa5owner\xa3ada\x92\x92\xcd\x03\xe8\xc4\x01\xc0\x92\xcd\x03\xe8\xc46\x84\xa4type\xa6Enlist\xa6branc"
    b"h\xa1a\xa6method\xb2shop.Stock/reserve\xa4note\xa0\x81\xa5tcc-2\xc4p\x93\xcd\x03\xe8"
    b"\xc4G\x86\xa3gid\xa5tcc-2\xa9timeout_s\xcb@\x14\x00\x00\x00\x00\x00\x00\xa6action\xa0\xa7outcome"
    b"\xa7aborted\xa8branches\x90\xa5owner\xa0\x92\x92\xcd\x03\xe8\xc4\x01\xc0\x92\xcd\x03\xe8\xc4\x15\x82\xa4type\xa6De"
    b"cide\xa6commit\xc2"
)
SNAPSHOT_2 = (
    b"\x97\x02\xa3log\x01\x06\x81\xa5tcc-1\x94\xcd\x03\xe8\xc4\x8a\x86\xa3gid\xa5tcc-1\xa9timeout_s\xcb@\x14\x00\x00\x00"
    b"\x00\x00\x00\xa6action\xa0\xa7outcome\xa4open\xa8branches\x91\x86\xa4name\xa1a\xa6metho"
    b"d\xb2shop.Stock/reserve\xaais_pending\xc2\xa7trouble\xa0\xa4note\xa0\xa4"
    b"rows\x90\xa5owner\xa3ada\x92\x92\xcd\x03\xe8\xc4\x01\xc0\x92\xcd\x03\xe8\xc46\x84\xa4type\xa6Enlist\xa6branc"
    b"h\xa1a\xa6method\xb2shop.Stock/reserve\xa4note\xa0\xc4\x00\x81\xa5tcc-2\xc4\xb9\x94\xcd"
    b"\x03\xe8\xc4G\x86\xa3gid\xa5tcc-2\xa9timeout_s\xcb@\x14\x00\x00\x00\x00\x00\x00\xa6action\xa0\xa7outco"
    b"me\xa7aborted\xa8branches\x90\xa5owner\xa0\x92\x92\xcd\x03\xe8\xc4\x01\xc0\x92\xcd\x03\xe8\xc4\x15\x82\xa4type\xa6"
    b"Decide\xa6commit\xc2\xc4G\x86\xa3gid\xa5tcc-2\xa9timeout_s\xcb@\x14\x00\x00\x00\x00\x00\x00\xa6a"
    b"ction\xa0\xa7outcome\xa7aborted\xa8branches\x90\xa5owner\xa0\x81\xa5tcc-0\xc4w"
    b"\x94\xcd\x03\xe8\xc4S\x86\xa3gid\xa5tcc-0\xa9timeout_s\xcb@\x14\x00\x00\x00\x00\x00\x00\xa6action\xa7conf"
    b"irm\xa7outcome\xa9committed\xa8branches\x90\xa5owner\xa3ada\x91\x92\xcd\x03\xe8\xc4\x15"
    b"\x82\xa4type\xa6Decide\xa6commit\xc3\xc4\x00"
)
OPEN = State("tcc-1", 5.0, owner="ada", branches=(Branch("a", "shop.Stock/reserve"),))
OVER = State("tcc-2", 5.0, outcome="aborted")
EVENTS = {"tcc-1": [None, Enlist("a", "shop.Stock/reserve")], "tcc-2": [None, Decide(False)]}


@pytest.mark.parametrize("is_snapshot", [False, True], ids=["commands", "a snapshot"])
def test_a_log_of_format_1_opens(is_snapshot: bool) -> None:
    machine = LogMachine()
    if is_snapshot:
        machine.load(SNAPSHOT_1)
    else:
        assert [machine.apply(command) for command, _ in COMMANDS_1] == [result for _, result in COMMANDS_1]
    assert (machine.id, machine.epoch, machine.written) == ("log", 1, 1)
    assert ([*machine.open], [*machine.over]) == (["tcc-1"], ["tcc-2"])
    for state in (OPEN, OVER):
        record = machine.find(state.gid)
        assert record is not None
        assert msgspec.msgpack.decode(record.state, type=State) == state
        events = [(at, msgspec.msgpack.decode(event, type=Event | None)) for at, event in record.events]
        assert events == [(1000, event) for event in EVENTS[state.gid]]


def test_a_snapshot_of_format_2_has_the_outcomes_of_old_transactions() -> None:
    machine = LogMachine()
    machine.load(SNAPSHOT_2)
    assert ([*machine.open], [*machine.over], [*machine.past]) == (["tcc-1"], ["tcc-2"], ["tcc-0"])
    record = machine.find("tcc-0")
    assert record is not None
    assert msgspec.msgpack.decode(record.state, type=State) == State(
        "tcc-0", 5.0, "confirm", "committed", owner="ada"
    )
    assert [msgspec.msgpack.decode(event, type=Event) for _, event in record.events] == [Decide(True)]
