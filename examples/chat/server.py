"""The chat server. Run it with `rpcfw run examples.chat.server:Chat`."""

import contextlib
from typing import Protocol

import rpcfw


@rpcfw.service
class Listener(Protocol):
    """Receives a room's messages. Each client implements this interface."""

    @rpcfw.method(oneway=True, timeout_s=2)
    async def receive(self, line: str) -> None: ...


@rpcfw.service
class Member(rpcfw.Remote):
    """One user in one room. The user leaves when the reference is released."""

    def __init__(self, name: str, listener: Listener, members: list[Member]) -> None:
        self._name, self._listener, self._members = name, listener, members

    async def say(self, text: str) -> None:
        for member in [*self._members]:
            with contextlib.suppress(rpcfw.RpcError):  # this member is unreachable or too far behind
                await member._listener.receive(f"{self._name}: {text}")

    @rpcfw.on_release
    async def leave(self) -> None:
        self._members.remove(self)
        await self.say("(left)")


@rpcfw.service
class Room:
    """A group of members that receive each other's messages."""

    def __init__(self) -> None:
        self._members: list[Member] = []

    async def join(self, name: str, listener: rpcfw.Ref[Listener]) -> rpcfw.Ref[Member]:
        # Nothing is awaited here, so the call cannot be cancelled before the member is exported.
        member = Member(name, listener, self._members)
        self._members.append(member)
        return member


@rpcfw.service
class Chat:
    """Creates rooms on first use."""

    def __init__(self) -> None:
        self._rooms: dict[str, Room] = {}

    async def room(self, name: str) -> rpcfw.Ref[Room]:
        return self._rooms.setdefault(name, Room())
