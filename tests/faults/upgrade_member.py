"""A member for `tests.faults.upgrade`. It also runs on the old release, so it can only use that release's API."""

import asyncio
import dataclasses
import signal
import sys
from typing import Any

import pydantic

import rpcfw
import rpcfw.raft


@dataclasses.dataclass
class Refused(rpcfw.ServiceError):
    position: int


class Signer(pydantic.BaseModel):
    note: str = pydantic.Field("", exclude=True)
    token: int


@rpcfw.raft.replicated
@rpcfw.service("faults.Ledger")
class Ledger:
    tokens: list[int]

    @rpcfw.method(raises=[Refused])
    async def append(self, token: int, ending: str = "result") -> int:
        """Store the token, and then return its position or raise. An error does not undo the change."""
        position = len(self.tokens)
        self.tokens.append(token)
        if ending == "declared":
            raise Refused(position)
        if ending == "rpc":
            raise rpcfw.RpcError(rpcfw.Code.NOT_FOUND, "as requested", {"position": position})
        if ending == "undeclared":
            raise KeyError(token)
        return position

    async def sign(self, token: int) -> dict[str, Any]:
        """Return a value whose checksum has an encoding revision."""
        return {"signer": Signer(note="private", token=token)}

    @rpcfw.raft.reads
    async def read(self) -> list[int]:
        return [*self.tokens]


async def main(folder: str, address: str, *peers: str) -> None:
    # Small limits, so that both libraries read each other's snapshots and compare their states.
    options = rpcfw.raft.MemberOptions(compact_after_bytes=32 * 1024, keep_entries=100, compare_state_s=0.2)
    closing = []
    async with rpcfw.raft.serve(
        Ledger, address, peers=peers, data=folder, options=options, grace_s=1.0
    ) as server:
        asyncio.get_running_loop().add_signal_handler(
            signal.SIGTERM, lambda: closing.append(asyncio.create_task(server.close()))
        )
        print("serving with", rpcfw.__file__, flush=True)
        await server.wait_closed()
    assert closing, "the server stopped without a signal"


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
