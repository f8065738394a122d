"""Keeps the traffic rules up to date for the clients and servers of one event loop."""

import asyncio
import contextvars
import os
from collections.abc import Callable, Sequence
from typing import Any

from rpcfw._core.text.logs import get_logger
from rpcfw.config.config import _opened
from rpcfw.config.copies import Copy, checkpoint_of, continue_from
from rpcfw.config.files import DiskSource
from rpcfw.config.rules.layers import combine, environment, split
from rpcfw.config.rules.loss import LossRecorder
from rpcfw.config.rules.model import Rules
from rpcfw.config.source import ConfigError, Folder, Source

logger = get_logger("rpcfw.rules")

FIRST_READ_S = 2.0
"""How long calls and servers wait for the first version of the rules."""
_RETRY_S = 1.0


def open_all(given: Sequence[str | os.PathLike[str] | Source]) -> list[Source]:
    """Open the sources, and return them in the order in which they override each other."""
    # Files and folders come first, so that stores override them. The sort keeps the order within each group.
    return sorted(map(_opened, given), key=lambda source: not isinstance(source, DiskSource))


def first_document(source: Source) -> dict[str, Any]:
    """Return the document to use until a source has been read. Raises ConfigError for an unreadable file."""
    document = Copy(source, "rules").restore(source)
    if document is None and isinstance(source, DiskSource):
        document = source.read_now()
        if not isinstance(document, Folder):  # one file's error must not disable the others
            split(source.name, document)  # raises if the rules table is malformed
    return document or {}


class Follower:
    """Follows each source independently, until its last user releases it.

    Args:
        given: The paths, URLs or sources.
        initial: Each source of `open_all` with its `first_document`. The follower updates this list in place with its
            sources and their last valid documents, so that a later follower can start from the same rules.
        on_change: Called with each new version of the rules.
        on_end: Called when this follower accepts no more users. It may be called more than once.

    Attributes:
        rules: The current version of the rules.
        is_ready: Whether the first read of each source has succeeded, failed or timed out.
        users: The number of clients and servers that use this follower.
    """

    def __init__(
        self,
        given: Sequence[Any],
        initial: list[tuple[Source, dict[str, Any]]],
        on_change: Callable[[Rules], None],
        on_end: Callable[[Follower], None],
    ) -> None:
        loop = asyncio.get_running_loop()
        sources = open_all(given)
        self._sources = sources
        for source, (earlier, _) in zip(sources, initial, strict=True):
            continue_from(earlier, source)
        self._last_valid = [
            Copy(source, "rules").restore(source) or first
            for source, (_, first) in zip(sources, initial, strict=True)
        ]
        # Each read replaces a layer with the document as it was read, which may have invalid rules.
        self._layers = [
            *zip((source.name for source in sources), self._last_valid, strict=True),
            environment(),
        ]
        self._recorders = [LossRecorder(source) for source in sources]
        self._for_next_follower = initial
        self._unread = set(range(len(sources)))
        self._problems: list[str] = []
        self._on_change = on_change
        self.rules = Rules()
        self._combine()
        self.is_ready = False
        self.users = 0
        self._on_end = on_end
        self._ready: asyncio.Future[None] = loop.create_future()  # completes when `is_ready` is set
        # An empty context keeps the task from retaining the call that started it. In a simulation, the context must
        # still identify the host, so that the task stops when that host crashes. `SimLoop.own_context` provides that.
        context = getattr(loop, "own_context", contextvars.Context)()
        self._timer = loop.call_later(FIRST_READ_S, self._time_out, context=context)
        self._task = loop.create_task(self._run(sources, given), name="rpcfw rules", context=context)
        self._task.add_done_callback(self._ended)

    @property
    def has_earlier_rules(self) -> bool:
        """Whether a local copy or an earlier client provides rules for each source that has not been read."""
        return all(self._last_valid[index] for index in self._unread)

    async def wait(self, timeout_s: float = FIRST_READ_S) -> None:
        """Wait until `is_ready` is true, or the timeout expires."""
        # A call without a deadline passes infinity. The cap only has to exceed `FIRST_READ_S`, so that `_time_out` sets
        # `is_ready` first. Otherwise, `calls.py` would report that the call's deadline has expired.
        await asyncio.wait([self._ready], timeout=min(max(timeout_s, 0.0), 2 * FIRST_READ_S))

    async def release(self) -> None:
        """Remove one user. After the last one, close the sources."""
        self.users -= 1
        if not self.users:
            self._on_end(self)
            self._task.cancel()
            await asyncio.wait([self._task])

    async def _run(self, sources: list[Source], given: Sequence[Any]) -> None:
        try:
            async with asyncio.TaskGroup() as group:
                for index, source in enumerate(sources):
                    group.create_task(self._follow(index, source), name="rpcfw rules")
                    group.create_task(self._recorders[index].run(), name="rpcfw rules")
        finally:
            for source in sources:
                if source not in given:  # a `Source` object belongs to the user who passed it
                    await source.close()

    async def _follow(self, index: int, source: Source) -> None:
        copy, problem = Copy(source, "rules"), ""
        while True:
            try:
                problem = await self._read(index, source, copy, problem)
                if not problem:
                    async for _ in source.changes():
                        problem = await self._read(index, source, copy, problem)
            except Exception:
                logger.exception("failed to follow %s; retrying", source.name)
            await asyncio.sleep(_RETRY_S)

    async def _read(self, index: int, source: Source, copy: Copy, reported: str) -> str:
        """Apply the rules of one source. Returns the error message if it cannot be read.

        `reported` is the result of the previous read, so that the same error is not logged twice in a row.
        """
        try:
            document = await source.read()
            layer = source.name, document
            # Folders compare by their merged contents, which can be equal although the files have changed.
            if layer != self._layers[index] or isinstance(document, Folder):
                self._layers[index] = layer
                self._combine()
            copy.save(checkpoint_of(source), self._last_valid[index])
            self._recorders[index].on_read(self._last_valid[index])
        except ConfigError as error:
            self._recorders[index].on_failure(self._last_valid[index])
            if str(error) != reported:
                logger.warning("cannot read the traffic rules; %s: %s", self._describe_fallback(index), error)
            return str(error)
        finally:
            self._unread.discard(index)
            if not self._unread:
                self._set_ready()
        return ""

    def _combine(self) -> None:
        combined = combine(self._layers, self._last_valid)
        for problem in dict.fromkeys(combined.problems):
            if problem not in self._problems:
                logger.warning("invalid traffic rule; keeping the previous version, if any: %s", problem)
        self._last_valid, self._problems = combined.documents, combined.problems
        # The last document is that of the environment, which has no source.
        self._for_next_follower[:] = zip(self._sources, self._last_valid, strict=False)
        if combined.rules != self.rules:
            self.rules = combined.rules
            logger.info("loaded %d traffic rules", len(combined.origins))
            self._on_change(self.rules)

    def _describe_fallback(self, index: int) -> str:
        return "keeping the previous ones" if self._last_valid[index] else "continuing without them"

    def _time_out(self) -> None:
        for index in self._unread:
            message = "the traffic rules of %s have not arrived within %g s; %s"
            logger.warning(message, self._layers[index][0], FIRST_READ_S, self._describe_fallback(index))
        self._set_ready()

    def _set_ready(self) -> None:
        if not self.is_ready:
            self.is_ready = True
            self._timer.cancel()
            self._ready.set_result(None)

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._set_ready()
        # The task can also be cancelled without `release`, such as when the loop shuts down. After an error, the
        # follower stays in use with its last rules.
        if task.cancelled():
            self._on_end(self)
        elif task.exception():
            logger.error("stopped following the traffic rules", exc_info=task.exception())
