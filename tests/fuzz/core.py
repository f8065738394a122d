"""Mutated frames through the compiled core, hundreds at a time: `python tests/fuzz/core.py --frames 1000000 --seed 7`.

`frames.py` feeds the same connections frame by frame. This driver finds bugs that need many frames: invalid memory
accesses if the core was built with AddressSanitizer (`make fuzz-core`), and leaks with ``--leaks``.
"""

from __future__ import annotations

import abc
import argparse
import asyncio
import contextlib
import dataclasses
import functools
import gc
import itertools
import math
import random
import sys
import time
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path
from types import ModuleType
from typing import Any

if not __package__:
    sys.path.insert(0, str(Path(__file__).parents[2]))

import rpcfw
from rpcfw._core import speedups as core
from rpcfw._core.call import Call
from rpcfw._core.interface import spec_of
from rpcfw._core.limits import ConnectionLimits
from rpcfw._core.metadata import pack_metadata
from rpcfw._core.observers.observer import Observer, Side
from rpcfw._protocols.calls.stub import make_stub
from rpcfw._protocols.native.client.connection import ClientConnection
from rpcfw._protocols.native.datagram import DatagramServer
from rpcfw._protocols.native.wire.frames import (
    END,
    END_METADATA,
    HEADER,
    HEADER_BYTES,
    METHOD_NAME,
    ONEWAY,
    REPLY,
    REQUEST,
    RESET,
    frame,
    split_metadata,
    with_metadata,
)
from rpcfw.errors import Code
from rpcfw.telemetry.calls import CallMetrics
from tests.fuzz.frames import MEMORY_LIMIT_MB, Caller, Datagrams, Findings, Fuzzer, recorded, watching
from tests.fuzz.loop import run_repeatably
from tests.fuzz.mutation import HARMLESS_BITS, Mutator
from tests.fuzz.services import EXPECTED, ORDER, Orders, Streams, Unary
from tests.protocols.native.wire.ends import CLIENT, QUIET, SERVER, Ends, serve
from tests.protocols.native.wire.links import FakeLink, parse, split, turn

BATCH = 400
"""Frames that arrive together at most."""
BATCHES = 12
"""Of one connection."""
CACHED = 2000
"""Objects, or references to them, by which caches may grow,"""
LEAKED_SHARE = 0.002
"""and the share of the frames that may add one more."""
SETTLED = 0.3
"""The share of the run after which objects are counted for the first time."""
CALLED: dict[str, tuple[Any, ...]] = {
    "now": (ORDER, 1),
    "number": (7,),
    "later": (ORDER,),
    "seen": ("tea", 2.5, b"data"),
    "fail": (ORDER,),
    "fail_later": (7,),
}
"""The calls of `Orders`, by name."""
_WEIGHTS = [40, 40, 10, 10, 1, 1]
USER = b"\x81\xa4user\xa3ada"
"""The metadata of half of the requests."""
_IMMORTAL = 900_000_000
"""An object with as many references is never freed: Python does not count them, or began with this number."""
_STREAM_AT = 8
"""Where a header has the number of its stream."""


class Options(argparse.Namespace):
    """Of one run."""

    frames: int
    seed: int
    leaks: bool


class Sampling(Observer):
    """Wants to be told of one call in 16."""

    sides = (Side.SERVER,)

    def __init__(self) -> None:
        self.asked = 0

    def skips_served(self, metadata: bytes) -> bool:
        """Return whether the compiled core may skip this call."""
        self.asked += 1
        return self.asked % 16 > 0

    def skip(self, call: Call) -> Call | None:
        """Decide whether the Python path may skip this call."""
        return call if self.skips_served(call.metadata_bytes) else None


@dataclasses.dataclass(frozen=True)
class Template:
    """A frame to make others of.

    Attributes:
        harmless: where a byte may change, and it can be decoded all the same.
    """

    frame: bytes
    harmless: Sequence[int]

    @classmethod
    def of(cls, frame: bytes, decode: Callable[[bytes], Any]) -> Template:
        """Find the harmless places."""

        def is_harmless(at: int) -> bool:
            for change in range(1, 1 + (1 << HARMLESS_BITS)):
                try:
                    decode(b"%b%c%b" % (frame[HEADER_BYTES:at], frame[at] ^ change, frame[at + 1 :]))
                except Exception:
                    return False
            return True

        return cls(frame, [at for at in range(HEADER_BYTES, len(frame)) if is_harmless(at)])

    def spoiled(self, stream: int, mutator: Mutator) -> bytes:
        """The frame of another stream, with another body."""
        frame = self.frame
        frame = b"%b%b%b" % (frame[:_STREAM_AT], stream.to_bytes(4, "little"), frame[_STREAM_AT + 4 :])
        return mutator.spoil(frame, self.harmless)


class CoreFuzzer(Fuzzer):
    """One run.

    Args:
        options: its number of frames, its seed, and whether it looks for leaks.
        findings: what goes wrong.

    Attributes:
        answered: calls that ended with a result.
        failed: and with an error.
        grown: what there is more of at the end than after `SETTLED` of the run; see `alive`.
    """

    def __init__(self, options: Options, findings: Findings) -> None:
        super().__init__(options.frames, options.seed, findings, recorded())
        self._looks_for_leaks = options.leaks
        services = Unary(), Streams(), Orders()
        observers = CallMetrics(Side.SERVER), Sampling()
        self.servers = [
            serve(*services),
            serve(*services, middleware=[self._count]),
            rpcfw.serve(*services, listen=(), limits=QUIET, observers=observers),
        ]
        self.answered = self.failed = 0
        self.grown: Counter[str] = Counter()
        self._before: Counter[str] = Counter()
        self._counted_at = 0
        self._requests, self._replies = orders()

    @property
    def handled(self) -> int:
        """Calls whose handler has ended."""
        return sum(server._dispatcher.served for server in self.servers)

    async def run(self) -> None:
        """Feed the requested number of frames."""
        await super().run()
        if self._before:
            self.grown = self._count_alive() - self._before

    def leaks(self) -> dict[str, int]:
        """Return the counts that grew with the number of frames."""
        limit = CACHED + (self.findings.frames - self._counted_at) * LEAKED_SHARE
        return {what: more for what, more in self.grown.items() if more > limit}

    def _progress(self, started: float) -> None:
        super()._progress(started)
        if self._looks_for_leaks and not self._before and self.findings.frames >= self.frames * SETTLED:
            self._counted_at, self._before = self.findings.frames, self._count_alive()

    def _count_alive(self) -> Counter[str]:
        self._loop.drop_cancelled_timers()  # in a short run, they would look like a leak
        return alive()

    async def _serve(self, frames: list[bytes], mutator: Mutator | None = None) -> None:
        """Fuzz one server connection with batches of requests, then frames of every kind."""
        if mutator is None:
            await super()._serve(frames)
            return
        server, rng = self.rng.choice(self.servers), self.rng
        link = FakeLink(server._connections.accept(), limit=rng.choice((None, 20_000))).open()
        await self._feed(link, frames[:1], None)
        weights = _WEIGHTS * rng.choice((1, 2))  # without metadata, or also with some
        stream = 1000  # above those of the frames that come later
        for _ in range(rng.randrange(2 * BATCHES)):
            chosen = rng.choices(self._requests[: len(weights)], weights, k=rng.randrange(1, 2 * BATCH))
            batch = [template.spoiled(stream + i, mutator) for i, template in enumerate(chosen)]
            given_up = rng.choices(range(stream, stream + len(chosen)), k=5)
            await self._deliver(link, batch + [frame(RESET, 0, 0, each, Code.CANCELLED) for each in given_up])
            stream += len(chosen)
        await self._notify(server, link, stream, mutator)
        await self._feed(link, frames[1:], mutator)
        await self._end(link)
        self._check(server)

    async def _notify(self, server: rpcfw.Server, link: FakeLink, stream: int, mutator: Mutator) -> None:
        """Send a batch of one-way requests over a connection, and another as datagrams."""
        method = server._dispatcher.methods["fuzz.Unary/note"]
        number = server._connections.table.entries.index(method)
        body = method.codec.encode_arguments(("hello",))
        template = Template.of(frame(REQUEST, END | ONEWAY, number, 0, 0, body), method.decode_record)
        await self._deliver(link, [template.spoiled(stream + i, mutator) for i in range(BATCH // 4)])
        receiver = DatagramServer(server._dispatcher)
        receiver.connection_made(Datagrams())
        named = with_metadata(pack_metadata({METHOD_NAME: method.path}), body)
        valid = frame(REQUEST, END_METADATA | ONEWAY, 0, 0, 0, named)
        for port in range(BATCH // 4):
            data = self.rng.choice((valid, mutator.mutate(valid)))
            # The core only runs requests that arrive outside a task.
            self._loop.call_soon(self._guard, receiver.datagram_received, data, ("fake", port))
            self.findings.frames += 1
        await turn(1)
        await server._dispatcher.idle()

    async def _call(self, mutator: Mutator) -> None:
        """Fuzz one client connection with batches of replies to pending calls."""
        if self.rng.random() < 0.2:
            await super()._call(mutator)
            return
        rng, names = self.rng, list(CALLED)
        client = ClientConnection("fake", self.resources, ConnectionLimits(), lambda: None)
        link = FakeLink(client.session).open()
        link.deliver(self.servers[0]._connections.table.hello.pack())
        stub = make_stub(Orders, Caller(client))
        methods, metadata = spec_of(Orders).methods, rng.choice((b"", USER))
        deadline = rng.choice((math.inf, client.clock() + 60))
        made = {name: Call(methods[name], CALLED[name], deadline, metadata) for name in names}
        for _ in range(2 * BATCHES):
            callers = [asyncio.ensure_future(getattr(stub, name)(*CALLED[name])) for name in names]
            callers += [asyncio.ensure_future(client.call(made[name])) for name in names]
            await turn(3)
            now = client.clock()
            begun = [
                client.begin(made[name], now)
                for name in rng.choices(names, _WEIGHTS, k=rng.randrange(1, 2 * BATCH))
            ]
            waiting = [future for future in begun if future is not None]
            for future in waiting[:3]:
                future.cancel()
            calls = [(stream, codec.spec.name) for stream, (_, codec, _) in client._pending.items()]
            replies = [self._replies[name].spoiled(stream, mutator) for stream, name in calls]
            await self._deliver(link, replies + replies[::50])
            for caller in callers:
                caller.cancel()
            await asyncio.wait(callers)
            for stream, _ in calls:
                client.give_up(stream, Code.CANCELLED)
            self._look_at([*callers, *waiting])
        await self._end(link)
        if client.pending:
            self.findings.add("calls left on a client")

    async def _deliver(self, link: FakeLink, batch: list[bytes]) -> None:
        """Deliver frames together, split at random. Frames after the connection closes are not counted."""
        if link.is_closing():
            return
        data, rng = b"".join(batch), self.rng
        cuts = sorted(rng.randrange(len(data) + 1) for _ in range(rng.randrange(5)))
        for start, end in itertools.pairwise([0, *cuts, len(data)]):
            self._loop.call_soon(self._take, link, data[start:end])
        await turn(rng.randrange(1, 4))
        link.written.clear()
        if not link.is_closing():
            self.findings.frames += len(batch)
            link.relieve()

    def _look_at(self, futures: list[asyncio.Future[Any]]) -> None:
        for future in futures:
            if future.done() and not future.cancelled():
                error = future.exception()
                self.answered += error is None
                self.failed += error is not None
                if error is not None and not isinstance(error, EXPECTED):
                    self.findings.add("raised into a call", error)


@functools.cache
def orders() -> tuple[list[Template], dict[str, Template]]:
    """Requests of all calls of `CALLED`, then the same with metadata; and the reply to each."""
    return run_repeatably(_record())


async def _record() -> tuple[list[Template], dict[str, Template]]:
    server = serve(Unary(), Streams(), Orders())
    ends = await Ends(server, timeout_s=60.0).open()
    for name, arguments in CALLED.items():
        with contextlib.suppress(*EXPECTED):
            await getattr(ends.stub(Orders), name)(*arguments)
    asked = [frame for frame in split(ends.bytes_of(CLIENT)) if parse(frame)[0] == REQUEST]
    answered = [frame for frame in split(ends.bytes_of(SERVER)) if parse(frame)[0] == REPLY]
    await ends.close()
    await server.close()
    requests, more, replies = [], [], {}
    for name, request, reply in zip(CALLED, asked, answered, strict=True):
        _, _, method, stream, extra, body = parse(request)
        entry = server._connections.table.entries[method]
        assert entry is not None
        requests.append(Template.of(request, entry.decode_record))
        replies[name] = Template.of(reply, entry.codec.decode_small)
        body = with_metadata(USER, bytes(body))
        request = HEADER.pack(len(body), REQUEST, END_METADATA, method, stream, extra) + body
        more.append(Template.of(request, functools.partial(_without_metadata, entry.decode_record)))
    return requests + more, replies


def _without_metadata(decode: Callable[[Any], Any], body: bytes) -> Any:
    return decode(split_metadata(body, len(body))[1])


def alive() -> Counter[str]:
    """References to all objects that the collector can find, by the type of the object, and the blocks of memory."""
    # The first `isinstance` of a class with an ABC adds a weak reference to the caches of all the ABC's subclasses.
    for each in gc.get_objects():
        if issubclass(type(each), abc.ABCMeta):
            each._abc_caches_clear()
    del each  # the last object may be garbage, and would keep a whole server alive
    gc.collect()
    # modules may refer to objects that they have freed and keep for reuse
    objects = [each for each in gc.get_objects() if type(each) is not ModuleType]
    known = {id(each): each for each in [*objects, *gc.get_referents(*objects)]}
    counts: Counter[str] = Counter(blocks=sys.getallocatedblocks())
    for each in known.values():
        references = sys.getrefcount(each)
        if references < _IMMORTAL:
            counts[f"references to {type(each).__name__}"] += references
    return counts


async def _fuzz(options: Options, findings: Findings) -> CoreFuzzer:
    fuzzer = CoreFuzzer(options, findings)
    await fuzzer.run()
    return fuzzer


def fuzz(options: Options) -> CoreFuzzer:
    """Run the fuzzer on a new event loop."""
    findings = Findings(options.seed)
    recorded()
    orders()
    if not options.leaks:
        gc.freeze()  # rescanning all modules would take a tenth of the run time
    try:
        with watching(findings):
            return run_repeatably(_fuzz(options, findings))
    finally:
        gc.unfreeze()


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--frames", type=int, default=1_000_000, help="how many frames to feed (1000000)")
    parser.add_argument(
        "--seed", type=int, default=random.SystemRandom().randrange(1 << 32), help="replays a run"
    )
    parser.add_argument(
        "--leaks", action="store_true", help="fail if memory or references grow with the frames"
    )
    options = parser.parse_args(namespace=Options())
    print(f"seed {options.seed}, {core.FORM} core", flush=True)
    started = time.perf_counter()
    fuzzer = fuzz(options)
    findings, leaks = fuzzer.findings, fuzzer.leaks() if options.leaks else {}
    print()
    for kind, times in findings.kinds.most_common():
        print(f"  {times:>8,} x {kind}")
    for what, more in leaks.items():
        print(f"  LEAK: {more:,} more {what} after {findings.frames - fuzzer._counted_at:,} frames")
    print(
        f"seed {options.seed}: {findings.frames:,} frames in {time.perf_counter() - started:,.0f} s on "
        f"{findings.connection:,} connections; {fuzzer.handled:,} calls handled, {fuzzer.answered:,} answered, "
        f"{fuzzer.failed:,} failed; findings {findings.total:,}, leaks {len(leaks)}, memory {fuzzer.growth_mb:+.1f} MB"
    )
    return 1 if findings.total or leaks or (options.leaks and fuzzer.growth_mb > MEMORY_LIMIT_MB) else 0


if __name__ == "__main__":
    sys.exit(main())
