"""The client side of a watch, which presents one stream of changes across server failovers."""

import asyncio
from collections import deque
from collections.abc import AsyncIterator
from types import TracebackType
from typing import Self

import rpcfw
from examples.consensus.store.changes import Change
from examples.consensus.store.contract import News, StoreService

_AGAIN_S = 0.25
_TEMPORARY = (rpcfw.Code.UNAVAILABLE, rpcfw.Code.RESOURCE_EXHAUSTED)


class Watch:
    """An iterator over the changes to some keys. It can be used once. `async with` starts and closes it.

    If its server fails, it resumes on another one after the last change it received. Temporary errors are only raised
    before the first reply. After that, it waits for a server indefinitely.

    Iteration can raise:
        ChangesGone: the reader was too slow or was disconnected for too long. Read the keys again.
    """

    def __init__(
        self, keys: StoreService, key: str, is_prefix: bool, after: int | None, timeout_s: float
    ) -> None:
        self._keys = keys
        self._what = key, is_prefix
        self._known = after
        self._timeout_s = timeout_s
        self._has_begun = False
        self._news: AsyncIterator[News] | None = None
        self._changes: deque[Change] = deque()

    @property
    def revision(self) -> int | None:
        """The revision to pass as `after` to resume from this point, or None if the watch has not started."""
        return self._changes[0].revision - 1 if self._changes else self._known

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Change:
        while not self._changes:
            await self._receive()
        return self._changes.popleft()

    async def __aenter__(self) -> Self:
        while not self._has_begun:
            await self._receive()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.aclose()

    async def aclose(self) -> None:
        """Close the watch."""
        news, self._news = self._news, None
        if news is not None:
            await news.aclose()  # type: ignore[attr-defined]  # stub streams have this method

    async def _receive(self) -> None:
        """Receive the next message, reconnecting if necessary."""
        was_open = self._news is not None
        try:
            if self._news is not None:
                news = await anext(self._news)
            else:
                self._news = self._keys.watch(*self._what, self._known)
                async with asyncio.timeout(self._timeout_s):
                    news = await anext(self._news)
        except (TimeoutError, StopAsyncIteration, rpcfw.RpcError) as error:
            await self.aclose()
            is_temporary = not isinstance(error, rpcfw.RpcError) or error.code in _TEMPORARY
            if not (is_temporary and self._has_begun):
                if isinstance(error, TimeoutError):
                    message = f"no leader was found within {self._timeout_s:g} s"
                    raise rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, message) from None
                raise
            if not was_open:
                await asyncio.sleep(_AGAIN_S)
        else:
            self._has_begun = True
            self._known = news.revision
            self._changes += news.changes
