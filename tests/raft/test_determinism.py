"""`check_determinism` names the first command that would make members differ."""

import collections
import contextlib
import itertools
import random
import time
import uuid

import pydantic
import pytest

import rpcfw
from rpcfw import raft
from rpcfw.auth import Login, StaticTokens, hash_token

COUNTER = itertools.count()
SOURCES = {
    "safe": lambda: (raft.now(), raft.random().random()),
    "caller": lambda: rpcfw.current_call().principal.name,
    "uuid": uuid.uuid4,
    "random": random.random,
    "counter": COUNTER.__next__,
    "day": lambda: time.time() // 86400,
    "set": lambda: {*"abcdefghijklmnop"},
}


@raft.replicated
@rpcfw.service
class Notes:
    notes: list[str]
    groups: dict[str, list[int]]

    async def note(self, source: str) -> None:
        self.notes.append(str(SOURCES[source]()))

    async def echo(self, *, source: str) -> str:
        return str(SOURCES[source]())

    async def alias(self) -> None:
        self.groups["a"] = self.groups["b"] = []

    async def default(self) -> None:
        self.groups = collections.defaultdict(lambda: [0])

    async def misfit(self) -> None:
        self.notes.append(object())

    async def reject(self) -> None:
        raise rpcfw.RpcError(rpcfw.Code.NOT_FOUND, "no such note")

    @raft.reads
    async def count(self) -> int:
        return len(self.notes)

    @raft.reads
    async def take(self) -> str:
        return self.notes.pop()


async def test_a_scenario_uses_an_ordinary_stub():
    async def scenario(notes):
        notes = rpcfw.with_options(notes, metadata={"authorization": "Bearer t"})
        for _ in range(2):
            await rpcfw.with_options(notes, metadata={":key": "k"}).note("safe")
        assert (await notes.count(), await notes.echo(source="caller")) == (1, "ada")
        await notes.alias()  # snapshots keep shared objects
        await notes.reject()

    login = Login(StaticTokens({hash_token("t"): rpcfw.Principal("ada")}))
    with pytest.raises(rpcfw.RpcError, match="no such note"):
        await raft.check_determinism(Notes, scenario, hash_seeds=(), middleware=[login])


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda notes: notes.note("uuid"), r"command 2, note\('uuid'\): Notes.notes is"),
        (lambda notes: notes.note("random"), r"command 2, note\('random'\): Notes.notes is"),
        (
            lambda notes: notes.echo(source="counter"),
            r"command 2, echo\('counter'\): the result is '\d+', but",
        ),
        (lambda notes: notes.default(), r"command 2, .*groups holds a defaultdict"),
        (lambda notes: notes.misfit(), r"command 2, misfit\(\): a snapshot cannot store"),
        (lambda notes: notes.take(), r"the read take after command 1, .*Notes.notes is"),
    ],
)
async def test_the_first_difference_is_reported_although_the_scenario_catches_it(call, message):
    async def scenario(notes):
        await notes.note("safe")
        with contextlib.suppress(Exception):
            await call(notes)
        await notes.note("uuid")

    with pytest.raises(raft.Diverged, match=f"^{message}"):
        await raft.check_determinism(Notes, scenario, hash_seeds=())


async def test_state_that_a_snapshot_omits_is_found_by_its_effect(caplog):
    class Hidden(pydantic.BaseModel):
        _count: complex = 0j  # a snapshot cannot store this type

    @raft.replicated
    @rpcfw.service
    class Counter:
        hidden: Hidden = Hidden()

        async def add(self) -> int:
            self.hidden._count += 1
            return int(self.hidden._count.real)

    async def scenario(counter):
        await counter.add()
        await counter.add()

    with pytest.raises(raft.Diverged, match=r"command 2, add\(\): the result is 2, but 1"):
        await raft.check_determinism(Counter, scenario, hash_seeds=())
    assert "a snapshot cannot store Hidden._count" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("source", ["set", "day"])
async def test_a_new_process_finds_an_earlier_difference(source):
    async def scenario(notes):
        for each in "safe", source, "uuid":
            await notes.note(each)

    with pytest.raises(raft.Diverged, match=r"command 2, .*PYTHONHASHSEED=4711"):
        await raft.check_determinism(Notes, scenario, hash_seeds=[4711])


@pytest.mark.slow
async def test_a_replay_passes_only_if_it_has_run(monkeypatch):
    await raft.check_determinism(Notes, lambda notes: notes.note("safe"), hash_seeds=[1])
    monkeypatch.setattr(Notes, "__module__", "__main__")
    with pytest.raises(RuntimeError, match="importable module"):
        await raft.check_determinism(Notes, lambda notes: notes.note("safe"))
