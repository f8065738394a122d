"""The replicated store reads the commands and snapshots of earlier versions.

Never regenerate these bytes. Add samples for each new format.
"""

from __future__ import annotations

from examples.consensus.store.machine import Entry, StoreMachine

COMMANDS_1 = [
    (b"\x93\xa5Grant\xcb@\x14\x00\x00\x00\x00\x00\x00\xa1l", 1),
    (b"\x95\xa3Put\xa1a\xc4\x011\x01\x01", 2),
    (b"\x94\xa6Append\xa1a\xc4\x012\x00", 3),
    (b"\x96\xadCompareAndSet\xa1b\x00\xc4\x013\x00\x00", 4),
    (b"\x95\xa3Put\xa1c\xc4\x014\x00\x00", 5),
    (b"\x93\xa6Delete\xa1c\x00", 6),
    (b"\x96\xadCompareAndSet\xa1b\x04\xc0\x00\x01", 7),
    (b"\x93\xa5Grant\xcb@\x14\x00\x00\x00\x00\x00\x00\xa1l", 8),
    (b"\x92\xa3End\x08", 8),
]
SNAPSHOT_1 = (
    b"\x96\x01\x08\x91\x84\xa3key\xa1a\xa5value\xc4\x0212\xa8revision\x03\xa5lease\x01\x91\x83\xa6number\x01\xa5ttl_s"
    b"\xcb@\x14\x00\x00\x00\x00\x00\x00\xa4lock\xa1l\x00\x96\x83\xa3key\xa1a\xa5value\xc4\x011\xa8revision\x02\x83"
    b"\xa3key\xa1a\xa5value\xc4\x0212\xa8revision\x03\x83\xa3key\xa1b\xa5value\xc4\x013\xa8revision\x04\x83\xa3key\xa1c"
    b"\xa5value\xc4\x014\xa8revision\x05\x83\xa3key\xa1c\xa5value\xc0\xa8revision\x06\x83\xa3key\xa1b\xa5value\xc0"
    b"\xa8revision\x07"
)


def test_commands_of_format_1_keep_their_effect() -> None:
    store = StoreMachine()
    assert [store.apply(command) for command, _ in COMMANDS_1] == [result for _, result in COMMANDS_1]
    assert store.entries == {"a": Entry("a", b"12", 3, 1)}


def test_a_snapshot_of_format_1_opens() -> None:
    store = StoreMachine()
    store.load(SNAPSHOT_1)
    assert store.entries == {"a": Entry("a", b"12", 3, 1)}
    assert (store.revision, store.holder("l"), len(store.changes.kept)) == (8, 1, 6)
