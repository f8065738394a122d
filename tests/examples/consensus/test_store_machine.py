"""The store's state machine: the effect of each command, and determinism across members."""

from __future__ import annotations

import random

import msgspec
import pytest

from examples.consensus.store import changes, machine
from examples.consensus.store.changes import Change, Changes
from examples.consensus.store.commands import (
    AnyCommand,
    Append,
    CompareAndSet,
    Delete,
    End,
    Grant,
    Put,
    Refusal,
    Result,
    encode,
)
from examples.consensus.store.machine import MAX_VALUE_BYTES, StoreMachine
from rpcfw.raft import Sessions, UnknownCommand


def run(store: StoreMachine, *commands: AnyCommand) -> list[Result]:
    return [store.apply(encode(command)) for command in commands]


def contents(store: StoreMachine) -> dict[str, bytes]:
    return {key: entry.value for key, entry in store.entries.items()}


def anything(key: str) -> bool:
    return True


@pytest.mark.parametrize(
    ("commands", "results", "left"),
    [
        ([Put("a", b"1"), Put("a", b"2")], [1, 2], {"a": b"2"}),
        ([Append("a", b"1"), Append("a", b"2")], [1, 2], {"a": b"12"}),
        ([Put("a", b"1"), Delete("a"), Delete("a")], [1, 2, 0], {}),
        ([CompareAndSet("a", 0, b"1"), CompareAndSet("a", 0, b"2")], [1, 0], {"a": b"1"}),
        ([Put("a", b"1"), CompareAndSet("a", 1, b"2"), CompareAndSet("a", 1, b"3")], [1, 2, 0], {"a": b"2"}),
        ([Put("a", b"1"), CompareAndSet("a", 1, None)], [1, 2], {}),
        ([CompareAndSet("a", 0, None)], [0], {}),
        ([Put("a", b"1", 9), CompareAndSet("a", 0, b"1", 9)], [Refusal.NO_LEASE] * 2, {}),
        ([Put("a", b"1" * (MAX_VALUE_BYTES + 1))], [Refusal.TOO_LONG], {}),
        # a lease takes its keys along, but for those that have been set without it since
        ([Grant(1.0), Put("a", b"1", 1), Append("a", b"2"), End(1), End(1)], [1, 2, 3, 1, 0], {}),
        ([Grant(1.0), Put("a", b"1", 1), Put("a", b"2"), End(1)], [1, 2, 3, 1], {"a": b"2"}),
        # the second in line gets the lock when the first is done, and its token is higher
        (
            [Grant(1.0, "l"), Grant(1.0, "l"), Put("a", b"1", 0, 2), End(1), Put("a", b"2", 0, 2)],
            [1, 2, Refusal.NOT_HELD, 1, 3],
            {"a": b"2"},
        ),
        (
            [
                *(Grant(1.0, "l"), Put("a", b"1", 0, 1), End(1)),
                *(
                    Put("a", b"2", 0, 1),
                    Append("a", b"2", 1),
                    Delete("a", 1),
                    CompareAndSet("a", 2, b"2", 0, 1),
                ),
            ],
            [1, 2, 1, *[Refusal.NOT_HELD] * 4],
            {"a": b"1"},
        ),
        ([Grant(1.0), Put("a", b"1", 0, 1)], [1, Refusal.NOT_HELD], {}),  # a lease without a lock is no token
    ],
)
def test_each_command_has_its_documented_effect(commands, results, left):
    store = StoreMachine()
    assert run(store, *commands) == results
    assert contents(store) == left


def test_a_lock_passes_to_the_next_waiter_even_if_some_cancel():
    store = StoreMachine()
    run(store, *[Grant(1.0, "l")] * 4, End(3), End(1))
    assert store.holder("l") == 2
    run(store, End(2))
    assert store.holds(4)
    run(store, End(4))
    assert store.holder("l") == 0


def test_a_full_store_takes_no_more_but_can_be_emptied(monkeypatch):
    monkeypatch.setattr(machine, "MAX_BYTES", 1000)
    monkeypatch.setattr(machine, "MAX_LEASES", 1)
    store = StoreMachine()
    assert run(store, Put("a", b"1" * 850), Put("b", b"2"), Append("a", b"1" * 50)) == [
        1,
        Refusal.FULL,
        Refusal.FULL,
    ]
    assert run(store, Grant(1.0), Grant(1.0)) == [2, Refusal.FULL]
    assert run(store, Put("a", b"3"), Put("b", b"2"), End(2), Grant(1.0)) == [3, 4, 2, 5]
    assert store.bytes_used == sum(100 + len(key) + len(value) for key, value in contents(store).items())


def test_changes_can_be_asked_for_from_any_revision_that_is_kept(monkeypatch):
    monkeypatch.setattr(changes, "MAX_CHANGES", 8)
    monkeypatch.setattr(changes, "MAX_BATCH", 3)
    kept = Changes()
    for revision in range(1, 10):
        kept.add(Change("ab"[revision % 2], b"", revision))
    assert (kept.after, len(kept.kept)) == (5, 4)
    assert kept.since(5, anything) == ([Change("ab"[n % 2], b"", n) for n in (6, 7, 8)], 8)
    assert kept.since(7, "a".__eq__) == ([Change("a", b"", 8)], 9)
    assert kept.since(9, anything) == ([], 9)


def test_changes_are_bounded_in_bytes_but_the_latest_is_kept(monkeypatch):
    monkeypatch.setattr(changes, "MAX_BYTES", 1000)
    kept = Changes()
    for revision in range(1, 100):
        kept.add(Change("a", b"1" * 100, revision))
        assert sum(change.size for change in kept.kept) <= 1000
    kept.add(Change("a", b"1" * 2000, 100))
    assert [change.revision for change in kept.kept] == [100]
    assert kept.after == 99


def random_command(rng: random.Random, store: StoreMachine) -> AnyCommand:
    key = rng.choice("abcdef")
    lease = rng.choice([0, 0, rng.randrange(max(1, store.revision), store.revision + 2), *store.leases])
    token = rng.choice([0, 0, 0, *store.leases])
    value = b"%d" % rng.randrange(100)
    known = store.entries.get(key)
    revision = known.revision if known and rng.random() < 0.7 else 0
    return rng.choice(
        [
            Put(key, value, lease, token),
            Append(key, value, token),
            CompareAndSet(key, revision, rng.choice([value, None]), lease, token),
            Delete(key, token),
            Grant(1.0, rng.choice(["", "l", "m"])),
            End(lease),
        ]
    )


def test_a_member_from_a_snapshot_continues_like_the_others(monkeypatch):
    """A snapshot at any moment, and all that follows from it: results, keys, leases, lines for locks, changes."""
    monkeypatch.setattr(changes, "MAX_CHANGES", 20)
    monkeypatch.setattr(machine, "_MANY", 2)
    for seed in range(6):
        rng = random.Random(seed)
        first, second = StoreMachine(), StoreMachine()
        watched: dict[str, bytes] = {}
        seen = 0
        for _ in range(100):
            command = encode(random_command(rng, first))
            before = first.save()
            result = first.apply(command)
            assert second.apply(command) == result, seed
            if isinstance(result, Refusal) or result == 0:
                assert first.save() == before, seed
            if rng.random() < 0.05:
                second = StoreMachine()
                second.load(first.save())
            assert first.save() == second.save(), seed
            for change in first.changes.since(seen, anything)[0]:
                assert change.revision > seen
                seen = change.revision
                watched.pop(change.key, None) if change.value is None else watched.update(
                    {change.key: change.value}
                )
            assert watched == contents(first), seed
            assert [entry.key for entry in second.scan("")] == sorted(watched), seed
            assert second.bytes_used == sum(100 + len(key) + len(value) for key, value in watched.items()), (
                seed
            )


def test_keys_are_listed_by_prefix_and_from_any_key_on():
    store = StoreMachine()
    run(store, *(Put(key, b"") for key in ("b/2", "a", "b/1", "b", "c", "b/3")))
    assert [entry.key for entry in store.scan("b/")] == ["b/1", "b/2", "b/3"]
    assert [entry.key for entry in store.scan("b/", after="b/1")] == ["b/2", "b/3"]
    assert [entry.key for entry in store.scan("", after="b/3")] == ["c"]


def test_a_command_of_a_newer_version_is_not_taken_for_one_that_has_failed():
    sessions = Sessions(StoreMachine())
    client = sessions.apply(Sessions.OPEN)
    with pytest.raises(UnknownCommand, match="newer version of the store has written a command: update"):
        sessions.apply(Sessions.once(client, 1, msgspec.msgpack.encode(["Increment", "a"])))


def test_a_snapshot_of_a_newer_version_is_rejected(monkeypatch):
    with monkeypatch.context() as newer:
        newer.setattr(machine, "FORMAT", 2)
        state = StoreMachine().save()
    with pytest.raises(ValueError, match="written by a newer version: its format is 2, not 1"):
        StoreMachine().load(state)
