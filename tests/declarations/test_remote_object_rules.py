"""Whether a direct call of a remote object is checked does not depend on what the process has sent before."""

import asyncio
from collections.abc import AsyncIterator
from typing import Protocol

import pytest

import rpcfw
import rpcfw.http
from rpcfw.auth import Login, Principal, acting_as, requires
from rpcfw.testing.memory import in_memory
from tests.declarations.test_access_rules import outcome

DENIED = "PERMISSION_DENIED"
LOGIN = Login(lambda call: Principal("ada", {call.metadata.get("user", "guest")}))


@rpcfw.service
class Page(Protocol):
    async def write(self) -> str: ...
    async def plain(self) -> str: ...
    async def in_task(self) -> str: ...
    async def detached(self) -> str: ...
    async def provided(self) -> str: ...
    async def delegated(self) -> str: ...
    def in_thread(self) -> str: ...
    def stream(self) -> AsyncIterator[str]: ...


@pytest.fixture(params=[Page, object], ids=["inherits", "matches"])
def draft(request):
    """Return a class of remote objects that no server has sent yet."""

    class Draft(request.param):
        released = asyncio.Queue()
        delegate = None

        @requires("admin")
        async def write(self) -> str:
            return "written"

        async def plain(self) -> str:
            return await self.write()

        async def in_task(self) -> str:
            return await asyncio.create_task(self.write())

        async def detached(self) -> str:
            with rpcfw.detached():
                return await self.write()

        async def _provide(self) -> str:
            return await self.write()

        async def provided(self, value: str = rpcfw.Depends(_provide)) -> str:
            return value

        async def delegated(self) -> str:
            return await self.delegate.write()

        def in_thread(self) -> str:
            return asyncio.run(self.write())

        async def stream(self) -> AsyncIterator[str]:
            for _ in range(2):
                yield await self.write()
                await asyncio.sleep(0)

        @rpcfw.on_release
        async def close(self) -> None:
            [result] = await asyncio.gather(self.write(), return_exceptions=True)
            self.released.put_nowait(result)

    return Draft


@rpcfw.service
class Library:
    def __init__(self, *drafts):
        self._drafts = drafts

    async def open(self, index: int = 0) -> rpcfw.Ref[Page]:
        return self._drafts[index]

    async def write(self) -> str:
        return await self._drafts[0].write()

    async def prepare(self) -> str:
        with acting_as(Principal("library", {"admin"})):
            return await self._drafts[0].write()


async def test_a_direct_call_by_the_owner_is_checked_before_and_after_the_object_is_sent(draft):
    async with in_memory(Library(draft()), middleware=[LOGIN]) as client:
        library = client.stub(Library)
        for _ in range(2):
            assert await outcome(library, "write", "guest") == DENIED
            assert await outcome(library, "write", "admin") == "written"
            assert await outcome(library, "prepare", "guest") == "written"
            page = await library.open()
            assert await page.plain() == "written"
            assert await outcome(page, "write", "guest") == DENIED


@pytest.mark.parametrize("name", ["plain", "in_task", "detached", "provided", "in_thread"])
async def test_a_remote_object_calls_its_own_methods_unchecked(draft, name):
    async with in_memory(Library(draft()), middleware=[LOGIN]) as client:
        page = await client.stub(Library).open()
        assert await outcome(page, name, "guest") == "written"


async def test_a_stream_and_a_cleanup_hook_call_their_object_unchecked(draft):
    async with in_memory(Library(draft()), middleware=[LOGIN]) as client:
        async with await client.stub(Library).open() as page:
            assert [item async for item in page.stream()] == ["written", "written"]
        assert await draft.released.get() == "written"


async def test_the_delegate_of_a_remote_object_is_checked_although_its_class_was_sent(draft):
    class Wrapper(draft): ...

    inner, outer = draft(), Wrapper()
    outer.delegate = inner
    async with in_memory(Library(outer, inner), middleware=[LOGIN]) as client:
        page = await client.stub(Library).open()
        assert await outcome(page, "delegated", "guest") == DENIED
        assert await (await client.stub(Library).open(1)).plain() == "written"
        assert await outcome(page, "delegated", "guest") == DENIED


async def test_describing_a_class_does_not_turn_off_its_rules():
    @rpcfw.service
    class Inner:
        @requires("admin")
        async def write(self) -> str:
            return "written"

    rpcfw.http.openapi(Inner)
    async with in_memory(Library(Inner()), middleware=[LOGIN]) as client:
        assert await outcome(client.stub(Library), "write", "guest") == DENIED


async def test_classes_with_the_same_rules_do_not_share_their_exemption():
    @rpcfw.service
    class Note:
        @requires("admin")
        async def write(self) -> str:
            return "written"

        async def own(self) -> str:
            return await self.write()

        async def other(self) -> str:
            return await Note().write()

    class Memo(Note): ...

    @rpcfw.service
    class Desk:
        async def notes(self) -> list[rpcfw.Ref[Note]]:
            return [Note(), Memo()]

        async def write(self) -> str:
            return await Memo().write()

    async with in_memory(Desk(), middleware=[LOGIN]) as client:
        note, memo = await client.stub(Desk).notes()
        assert [await note.own(), await memo.own(), await note.own()] == ["written"] * 3
        assert await outcome(memo, "other", "guest") == DENIED
        assert await outcome(client.stub(Desk), "write", "guest") == DENIED
