"""Liveness and readiness over HTTP."""

import asyncio
import urllib.request

from greeting import Greeter

import rpcfw
from rpcfw.probes import Check, Probes
from rpcfw.registry import MemoryRegistry


async def main() -> None:
    server = rpcfw.serve(Greeter())
    membership = rpcfw.register(server, MemoryRegistry())
    probing = Probes(server, "127.0.0.1:0", memberships=[membership], max_lag_s=10.0)
    async with probing as probes, server, membership:
        url = f"http://{probes.address}/readyz?verbose"
        with await asyncio.to_thread(urllib.request.urlopen, url) as answer:
            assert answer.status == 200
            assert "[+]service hall.Greeter ok" in answer.read().decode()
        assert not any(check.problem for check in [*probes.alive(), *probes.ready()])
        assert Check("listening", problem="").name == "listening"


if __name__ == "__main__":
    asyncio.run(main())
