"""A server process for `tests.faults.consensus`: the demo's store or a decorated one, with or without a bug."""

from __future__ import annotations

import sys

from examples.consensus.demo import server
from rpcfw.raft import Member
from tests.faults import decorated_store


async def read_without_waiting(member: Member) -> None:
    """Replace `Member.read`, so that every member answers from its own state, which may be stale."""


if __name__ == "__main__":
    if "--stale-reads" in sys.argv:
        sys.argv.remove("--stale-reads")
        Member.read = read_without_waiting
    if "--decorated" in sys.argv:
        sys.argv.remove("--decorated")
        server.serving = decorated_store.serving
    server.main()
