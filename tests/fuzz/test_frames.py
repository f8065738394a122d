"""A short fuzzer run, and checks that the fuzzer detects planted faults."""

from __future__ import annotations

import asyncio
import itertools
import mmap
import random
import time
from collections.abc import Callable
from typing import Any

import pytest

import rpcfw
import rpcfw._protocols.native.server.requests as serving
from rpcfw._core.budget import Budget
from rpcfw._core.metadata import pack_metadata
from rpcfw._protocols.dispatcher.dispatcher import Dispatcher
from rpcfw._protocols.native.datagram import DatagramServer
from rpcfw._protocols.native.frame_writer import FrameWriter
from rpcfw._protocols.native.server.exchange import ServerExchange
from rpcfw._protocols.native.wire.frames import (
    END_METADATA,
    METHOD_NAME,
    ONEWAY,
    REQUEST,
    TICKS_PER_S,
    frame,
    with_metadata,
)
from rpcfw._protocols.native.wire.handshake import Hello
from tests.fuzz import frames
from tests.fuzz.frames import MEMORY_LIMIT_MB, Datagrams, ErrorLog, Findings, Fuzzer, fuzz, recorded
from tests.fuzz.mutation import Mutator
from tests.fuzz.services import Unary
from tests.protocols.native.wire.ends import serve
from tests.seed import SEED
from tests.support.virtual_time import virtual_time

pytestmark = pytest.mark.usefixtures("small_heap")

FRAMES = 20_000
FAULTS_SEED = 20260203
"""With this seed a short run reaches each planted fault."""


@pytest.mark.slow
def test_mutated_frames_let_no_exception_escape_and_leave_nothing_behind() -> None:
    print(f"seed {SEED}: python tests/fuzz/frames.py --frames {FRAMES} --seed {SEED}")
    fuzzer = fuzz(FRAMES, SEED)
    assert not fuzzer.findings.kinds
    assert fuzzer.growth_mb < MEMORY_LIMIT_MB
    assert fuzzer.findings.frames >= FRAMES
    assert fuzzer.served > FRAMES / 20, "too few frames got as far as a handler for the run to mean anything"
    assert fuzzer.refused > FRAMES / 40, "too few frames were refused for the run to mean anything"


def test_a_seed_replays_its_mutations() -> None:
    asked, _ = recorded()
    runs = [[Mutator(asked, random.Random(FAULTS_SEED)).conversation() for _ in range(20)] for _ in range(2)]
    assert runs[0] == runs[1]


def test_a_seed_replays_its_run_on_a_slower_machine(monkeypatch):
    def record_and_fuzz():
        recorded.cache_clear()
        fuzzer = fuzz(500, SEED)
        return recorded(), fuzzer.served, fuzzer.refused, fuzzer.rng.getstate()

    expected = record_and_fuzz()
    with monkeypatch.context() as patch:
        readings = itertools.count(time.monotonic(), step=0.01)
        patch.setattr(time, "monotonic", lambda: next(readings))
        replayed = record_and_fuzz()
    assert replayed == expected


@pytest.mark.parametrize(
    ("timeout_s", "logged", "is_finding"), [(1, "the deadline was exceeded", False), (3, "planted", True)]
)
@virtual_time
async def test_a_failed_datagram_is_a_finding_unless_it_expired(timeout_s, logged, is_finding, caplog):
    class FailsLater(Unary):
        async def note(self, text: str) -> None:
            await asyncio.sleep(2)
            raise rpcfw.RpcError(rpcfw.Code.INTERNAL, "planted")

    caplog.set_level("ERROR", "rpcfw")  # repeats are not counted at DEBUG
    server = serve(FailsLater())
    method = server._dispatcher.methods["fuzz.Unary/note"]
    body = with_metadata(pack_metadata({METHOD_NAME: method.path}), method.codec.encode_arguments(("hello",)))
    request = frame(REQUEST, END_METADATA | ONEWAY, 0, 0, int(timeout_s * TICKS_PER_S), body)
    receiver = DatagramServer(server._dispatcher)
    receiver.connection_made(Datagrams())
    for port in range(20):  # enough for the server to log a count of the repeats
        # The compiled core only runs requests that arrive outside a task.
        asyncio.get_running_loop().call_soon(receiver.datagram_received, request, ("fake", port))
    await asyncio.sleep(0.1)
    await server._dispatcher.idle()
    await server.close()

    errors = [record for record in caplog.records if record.levelname == "ERROR"]
    assert "more like this" in errors[-1].getMessage()
    for record in errors:
        assert logged in record.getMessage()
        findings = Findings(SEED)
        ErrorLog(findings).emit(record)
        assert bool(findings.total) is is_finding


def _raise(*arguments: object, **named: object) -> Any:
    raise ZeroDivisionError("planted")


def _parser_fails(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(serving, "split_metadata", _raise)


def _handshake_checks_nothing(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Hello, "unpack", lambda body: _raise())


def _reply_fails(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ServerExchange, "fail", _raise)


def _handlers_are_not_cancelled(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Dispatcher, "cancel", lambda *arguments, **options: None)


def _memory_is_kept(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Budget, "give", lambda *arguments: None)


def _callbacks_fail(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(FrameWriter, "_end_turn", _raise)


def _connections_are_kept(patch: pytest.MonkeyPatch) -> None:
    kept: list[mmap.mmap] = []
    check = Fuzzer._check

    def keep(self: Fuzzer, server: rpcfw.Server) -> None:
        check(self, server)
        kept.append(mmap.mmap(-1, 100_000))  # not from the heap, which may still have room from tests before
        kept[-1].write(b"x" * 100_000)

    patch.setattr(Fuzzer, "_check", keep)


def _frames_hang(patch: pytest.MonkeyPatch) -> None:
    def hang(*arguments: object) -> Any:
        while True:
            pass

    patch.setattr(frames, "HANG_S", 0.02)
    patch.setattr(serving, "split_metadata", hang)


@pytest.mark.long_cases
@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("plant", "found"),
    [
        (_parser_fails, "escaped from the parser: ZeroDivisionError"),
        (_handshake_checks_nothing, "escaped from the parser: ZeroDivisionError"),
        (_reply_fails, "Task exception was never retrieved: ZeroDivisionError"),
        (_handlers_are_not_cancelled, "handlers left running"),
        (_memory_is_kept, "memory of the budget not given back"),
        (_callbacks_fail, "told to the loop: Exception in callback"),
        (_frames_hang, "escaped from the parser: Hung"),
    ],
)
def test_a_planted_fault_is_found(
    plant: Callable[[pytest.MonkeyPatch], None], found: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    recorded()  # before the fault
    plant(monkeypatch)
    fuzzer = fuzz(1500, FAULTS_SEED)
    assert any(found in kind for kind in fuzzer.findings.kinds), fuzzer.findings.kinds


@pytest.mark.slow
def test_planted_growth_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    _connections_are_kept(monkeypatch)
    assert fuzz(10_000, FAULTS_SEED).growth_mb > MEMORY_LIMIT_MB


def test_the_program_ends_with_its_figures_and_fails_when_something_was_found(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("sys.argv", ["frames.py", "--frames", "500", "--seed", "3"])
    assert frames.main() == 0
    last = capsys.readouterr().out.splitlines()[-1]
    assert last.startswith("frames 5"), last
    assert "escaped exceptions 0, memory " in last
    _parser_fails(monkeypatch)
    assert frames.main() == 1
