"""A server process for `tests.faults.consensus`: the demo's store, optionally with a planted bug."""

from __future__ import annotations

import sys

from examples.consensus.demo import server
from rpcfw.raft import Member


async def read_without_waiting(member: Member) -> None:
    """Replace `Member.read`, so that every member answers from its own state, which may be stale."""


if __name__ == "__main__":
    if "--stale-reads" in sys.argv:
        sys.argv.remove("--stale-reads")
        Member.read = read_without_waiting
    server.main()
