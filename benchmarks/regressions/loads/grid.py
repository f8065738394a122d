"""The loads: combinations of a protocol, a kind of call, a message size, a concurrency and a consumer."""

import itertools
from collections.abc import Iterator
from dataclasses import dataclass

SIZES = {100: "100B", 64_000: "64KB", 1_000_000: "1MB", 4_000_000: "4MB"}
STREAM_KINDS = ("download", "upload", "both")
HUGE_WINDOW = 2**30
_DEFAULT_WINDOW = 65_535
_DEFAULT_FRAME_BYTES = 16_384


@dataclass(frozen=True)
class Peer:
    """The flow-control windows of a raw HTTP/2 client, and the size of its DATA frames."""

    stream_window: int
    connection_window: int
    frame_bytes: int

    def __str__(self) -> str:
        text = f"stream={self.stream_window} connection={self.connection_window} frame={self.frame_bytes}"
        return text.replace(str(HUGE_WINDOW), "huge")


@dataclass(frozen=True)
class Load:
    """One load. Its name, such as ``grpc upload 4MB x16 slow``, is unique in the grid."""

    protocol: str
    kind: str
    message_bytes: int
    concurrency: int
    consumer: str
    peer: Peer | None = None
    has_slow_link: bool = False

    def __str__(self) -> str:
        name = f"{self.protocol} {self.kind} {SIZES[self.message_bytes]} x{self.concurrency} {self.consumer}"
        if self.peer:
            return f"{name} {self.peer}"
        if self.has_slow_link:
            return f"{name} slowlink"
        return name

    @property
    def is_stream(self) -> bool:
        return self.kind in STREAM_KINDS

    @property
    def concurrent_bytes(self) -> int:
        return self.message_bytes * self.concurrency

    @property
    def is_heavy(self) -> bool:
        """Whether the load comes close to the default memory limits."""
        return self.concurrent_bytes >= 500_000_000


def grid() -> list[Load]:
    """Return all loads."""
    return [*_ordinary_loads(), *_raw_loads(), *_slow_link_loads()]


def select(words: list[str]) -> list[Load]:
    """Return the loads whose names have all the words."""
    return [load for load in grid() if set(words) <= set(str(load).split())]


def _ordinary_loads() -> Iterator[Load]:
    shapes = list(itertools.product(SIZES, (1, 16, 200), ["prompt"]))
    for message_bytes, concurrency in [(64_000, 200), (4_000_000, 16)]:
        shapes.append((message_bytes, concurrency, "slow"))
        shapes.append((message_bytes, concurrency, "cancelling"))
    kinds = ("request", "reply", *STREAM_KINDS, "oneway")
    for kind, shape, protocol in itertools.product(kinds, shapes, ("native", "grpc", "http")):
        load = Load(protocol, kind, *shape)
        if _is_included(load):
            yield load


def _is_included(load: Load) -> bool:
    if load.protocol == "http":
        if load.kind in ("request", "reply"):
            return load.concurrent_bytes < 100_000_000
        return load.kind in ("download", "upload")
    if load.kind == "both":
        return not load.is_heavy  # it would reach the memory limit only in some runs
    if load.kind == "oneway":
        return load.consumer != "cancelling"
    return True


def _slow_link_loads() -> Iterator[Load]:
    for kind, protocol in itertools.product(("request", "reply"), ("native", "grpc", "http")):
        yield Load(protocol, kind, 1_000_000, 16, "prompt", has_slow_link=True)


def _raw_loads() -> Iterator[Load]:
    windows = [(1, _DEFAULT_WINDOW), *itertools.product((1000, HUGE_WINDOW), (1, HUGE_WINDOW))]
    for kind, consumer in [("reply", "slow"), ("download", "prompt")]:
        for stream_window, connection_window in windows:
            peer = Peer(stream_window, connection_window, _DEFAULT_FRAME_BYTES)
            yield Load("raw", kind, 1_000_000, 100, consumer, peer)
    for kind in ("request", "upload"):
        for message_bytes, frame_bytes in [(100, 1), (64_000, 200)]:
            peer = Peer(_DEFAULT_WINDOW, _DEFAULT_WINDOW, frame_bytes)
            yield Load("raw", kind, message_bytes, 16, "prompt", peer)
