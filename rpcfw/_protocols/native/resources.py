"""What all connections of a client or server share: memory, the read buffer, and how the loop waits."""

from __future__ import annotations

import dataclasses

from rpcfw._core.budget import Budget
from rpcfw._protocols.native.busy_poller import BusyPoller
from rpcfw._protocols.native.wire.reader import SCRATCH_BYTES
from rpcfw._protocols.native.write_pacer import WritePacer


def _scratch() -> memoryview:
    return memoryview(bytearray(SCRATCH_BYTES))


@dataclasses.dataclass(slots=True)
class Resources:
    """Shared by the connections of one owner, all on one loop.

    Attributes:
        budget: memory for large messages.
        poller: looks out for frames a little longer before the loop sleeps.
        pacer: a client's, says when the calls of its only connection are written.
        scratch: read buffer; one is enough, as each read is handled at once.
        links: how many are open now.
    """

    budget: Budget
    poller: BusyPoller = dataclasses.field(default_factory=lambda: BusyPoller(0))
    pacer: WritePacer | None = None
    scratch: memoryview = dataclasses.field(default_factory=_scratch)
    links: int = 0
