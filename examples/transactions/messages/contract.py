"""The services of the broker and of the mailboxes."""

from __future__ import annotations

from typing import Annotated, Protocol

import msgspec

import rpcfw
from examples.transactions.contract import Name

MOST_AT_ONCE = 20
"""Messages in one call."""
LONGEST_BODY = 100_000
"""In characters."""


class Envelope(msgspec.Struct, frozen=True):
    """A message in transit.

    Attributes:
        id: the same one however often it is sent.
        topic: by which the broker finds the subscribers.
        body: JSON.
    """

    id: Name
    topic: Name
    body: Annotated[str, msgspec.Meta(max_length=LONGEST_BODY)]


class Undelivered(msgspec.Struct, frozen=True):
    """A message that a service has yet to take; or a half message, of which its sender has yet to say what it is.

    Attributes:
        id: of the message.
        topic: of the message.
        service: that has to take it, or that has sent half of it.
        trouble: why the broker has stopped trying. `resume` has it try again, `abandon` gives the message up.
    """

    id: str
    topic: str
    service: str
    trouble: str


@rpcfw.service("transactions.Broker")
class Broker(Protocol):
    """Keeps messages on its disk until all subscribers have them."""

    @rpcfw.idempotent
    async def publish(
        self, messages: Annotated[list[Envelope], msgspec.Meta(max_length=MOST_AT_ONCE)]
    ) -> None:
        """Deliver messages, each at least once."""

    @rpcfw.idempotent
    async def prepare(self, message: Envelope, sender: Name) -> None:
        """Keep a half message. It is delivered if its sender says so; a silent sender is asked."""

    @rpcfw.idempotent
    async def settle(self, id: Name, commit: bool) -> None:
        """Deliver a half message, or forget it."""

    @rpcfw.idempotent
    async def undelivered(self) -> list[Undelivered]:
        """What is still here, 1,000 at most, with what is in trouble first."""
        ...

    @rpcfw.idempotent
    async def resume(self, id: Name) -> None:
        """Try again where the broker has stopped trying."""

    @rpcfw.idempotent
    async def abandon(self, id: Name) -> None:
        """Forget a message that is in trouble."""


@rpcfw.service("transactions.Mailbox")
class Mailbox(Protocol):
    """What the broker calls at each service. For nobody else: keep outsiders from reaching it."""

    @rpcfw.method(idempotent=True, timeout_s=5.0)
    async def deliver(self, message: Envelope) -> None:
        """Take a message. It has its effect once."""

    @rpcfw.method(idempotent=True, timeout_s=5.0)
    async def check(self, id: Name) -> bool:
        """Whether the local transaction of a half message is committed. If it is not by now, it never will be."""
        ...
