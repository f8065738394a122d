"""The broker and mailbox services."""

from typing import Annotated, Protocol

import msgspec

import rpcfw
from examples.transactions.contract import Name

MOST_AT_ONCE = 20
"""Maximum number of messages per call."""
LONGEST_BODY = 100_000
"""Maximum length of a message body in characters."""


class Envelope(msgspec.Struct, frozen=True):
    """A message in transit.

    Attributes:
        id: the message ID. It stays the same when the message is resent.
        topic: the topic that determines the subscribers.
        body: the content as JSON.
    """

    id: Name
    topic: Name
    body: Annotated[str, msgspec.Meta(max_length=LONGEST_BODY)]


class Undelivered(msgspec.Struct, frozen=True):
    """A message that a service has not accepted yet, or a half message that its sender has not settled.

    Attributes:
        id: the message ID.
        topic: the message's topic.
        service: the recipient, or the sender of a half message. Empty if the topic is unknown.
        trouble: why the broker stopped retrying. `resume` retries the message and `abandon` discards it.
    """

    id: str
    topic: str
    service: str
    trouble: str


@rpcfw.service("transactions.Broker")
class Broker(Protocol):
    """Stores messages on disk until all subscribers have received them."""

    @rpcfw.idempotent
    async def publish(
        self, messages: Annotated[list[Envelope], msgspec.Meta(max_length=MOST_AT_ONCE)]
    ) -> None:
        """Deliver messages, each at least once and in any order."""

    @rpcfw.idempotent
    async def prepare(self, message: Envelope, sender: Name) -> None:
        """Store a half message until its sender settles it. If the sender does not, the broker checks with it."""

    @rpcfw.idempotent
    async def settle(self, id: Name, commit: bool) -> None:
        """Deliver or discard a half message."""

    @rpcfw.idempotent
    async def undelivered(self) -> list[Undelivered]:
        """List up to 1,000 undelivered messages, starting with the stuck ones."""
        ...

    @rpcfw.idempotent
    async def resume(self, id: Name) -> None:
        """Retry a stuck message."""

    @rpcfw.idempotent
    async def abandon(self, id: Name) -> None:
        """Discard a stuck message."""


@rpcfw.service("transactions.Mailbox")
class Mailbox(Protocol):
    """The service that the broker calls on each subscriber and sender. Do not expose it to other callers."""

    @rpcfw.method(idempotent=True, timeout_s=5.0)
    async def deliver(self, message: Envelope) -> None:
        """Process a message. Duplicates are ignored."""

    @rpcfw.method(idempotent=True, timeout_s=5.0)
    async def check(self, id: Name) -> bool:
        """Return whether a half message's local transaction has committed. If not, it can no longer commit."""
        ...
