"""Sends duplicate keyed calls over all protocols to two servers with two workers each, and kills workers at random.

Handlers append every run to a file, which is compared with the replies. No key may run twice, even after an unknown
outcome. With `--per-process`, each worker has its own prefix in Redis, and the run must fail.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import random
import signal
import sys
import uuid
from collections import Counter, defaultdict
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import httpx

import rpcfw
from examples.ports import free_port
from rpcfw.middleware import IdempotencyCache, RedisIdempotencyStore
from tests.protocols.mcp import raw as mcp
from tests.registry.servers import Redis, owned
from tests.seed import SEED

PROTOCOLS = ("tcp", "grpc", "http", "mcp")
CALLERS = 24
UNKNOWN, FAILED = "unknown", "failed"


@rpcfw.service("faults.Payments")
class Payments:
    def __init__(self, ledger: Path) -> None:
        self._ledger = os.open(ledger, os.O_WRONLY | os.O_APPEND)

    @rpcfw.mcp.tool
    async def charge(self, order: int, crash: bool) -> str:
        receipt = uuid.uuid4().hex
        os.write(self._ledger, f"{order} {receipt}\n".encode())
        await asyncio.sleep(order % 10 / 1000)
        if crash:  # the worker's other calls are at arbitrary points
            with contextlib.suppress(FileExistsError):
                os.mkdir(Path(os.environ["FOLDER"], f"killed-{order}"))
                os.kill(os.getpid(), signal.SIGKILL)
        return receipt


def create_server() -> rpcfw.Server:
    url, prefix = os.environ["STORE"].format(pid=os.getpid()).split()
    store = RedisIdempotencyStore(url, keep_s=3600, lease_s=1, prefix=prefix)
    cache = IdempotencyCache(store=store)
    return rpcfw.serve(Payments(Path(os.environ["FOLDER"], "ledger")), middleware=[cache])


@contextlib.asynccontextmanager
async def running(folder: Path, store: str) -> AsyncIterator[int]:
    """Start a server with two workers, and yield its port."""
    port = free_port()
    with (folder / f"{port}.log").open("wb") as log:
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "rpcfw", "run", "tests.faults.idempotency:create_server"),
            *("--workers", "2", "--http", "--grpc", "--mcp", "--listen", f"tcp://127.0.0.1:{port}"),
            cwd=Path(__file__).parents[2],
            env={**os.environ, "FOLDER": str(folder), "STORE": store},
            stdout=log,
            stderr=log,
        )
    try:
        async with asyncio.timeout(90):
            while "2 workers serve" not in (output := (folder / f"{port}.log").read_text()):
                assert process.returncode is None, output
                await asyncio.sleep(0.05)
        yield port
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.terminate()
        await process.wait()


class McpClient(httpx.AsyncClient):
    async def charge(self, arguments: dict[str, Any], key: str) -> str:
        path, body, headers = mcp.tool_call("charge", arguments, {"Idempotency-Key": key})
        message = (await self.post(path, content=body, headers=headers)).json()
        if (error := mcp.error_of(message)) is None:
            return str(message["result"]["structuredContent"]["result"])
        if error["details"].get("outcome") == UNKNOWN:
            return UNKNOWN
        assert error["code"] == "UNAVAILABLE", error
        return FAILED


async def attempt(client: Any, order: int, crash: bool) -> str:
    """Send one call, and return its receipt, `UNKNOWN`, or `FAILED` if the server could not be reached."""
    key = str(uuid.UUID(int=order, version=4))
    try:
        if not isinstance(client, httpx.AsyncClient):
            stub = rpcfw.with_options(client.stub(Payments), metadata={":key": key})
            return str(await stub.charge(order, crash))
        body = {"order": order, "crash": crash}
        if isinstance(client, McpClient):
            return await client.charge(body, key)
        response = await client.post("/faults.Payments/charge", json=body, headers={"Idempotency-Key": key})
    except httpx.TransportError:
        return FAILED
    except rpcfw.RpcError as error:
        if error.code in (rpcfw.Code.UNAVAILABLE, rpcfw.Code.DEADLINE_EXCEEDED):
            return FAILED
        if error.details.get("outcome") != UNKNOWN:
            raise
        return UNKNOWN
    if response.is_success:
        return str(response.json())
    if response.status_code == 503:
        return FAILED
    assert "of this call is unknown" in response.text, response.text
    return UNKNOWN


def connect(protocol: str, port: int) -> Any:
    url = f"{protocol}://127.0.0.1:{port}"
    if protocol in ("http", "mcp"):
        cls = McpClient if protocol == "mcp" else httpx.AsyncClient
        return cls(base_url=f"http://127.0.0.1:{port}", timeout=30, trust_env=False, verify=False)
    return rpcfw.connect(url, timeout_s=30)


async def run(keys: int, kills: int, *, shared: bool = True) -> tuple[Counter[str], Counter[str]]:
    """Send each key over all protocols at once, and once more afterwards. Return the totals and the violations."""
    rng = random.Random(SEED)
    orders, fatal = iter(range(keys)), set(rng.sample(range(keys), kills))
    replies: dict[int, set[str]] = defaultdict(set)
    totals: Counter[str] = Counter(keys=keys)

    async def send(clients: dict[str, list[Any]], protocol: str, order: int) -> None:
        async with asyncio.timeout(120):
            while (reply := await attempt(rng.choice(clients[protocol]), order, order in fatal)) == FAILED:
                totals["resent"] += 1
                await asyncio.sleep(0.1)
        totals["unknown replies" if reply == UNKNOWN else f"{protocol} results"] += 1
        replies[order].add(reply)

    async def call() -> None:
        async with contextlib.AsyncExitStack() as own:
            clients = {
                protocol: [await own.enter_async_context(connect(protocol, port)) for port in ports]
                for protocol in PROTOCOLS
            }
            for order in orders:
                await asyncio.gather(
                    *(send(clients, each, order) for each in rng.sample(PROTOCOLS, len(PROTOCOLS)))
                )
                await send(clients, rng.choice(PROTOCOLS), order)

    with owned(Redis()) as redis:
        await redis.start()
        (redis.folder / "ledger").touch()
        prefix = "rpcfw" if shared else "{pid}"
        store = f"redis://127.0.0.1:{redis.port} {prefix}"
        async with running(redis.folder, store) as one, running(redis.folder, store) as two:
            ports = one, two
            async with asyncio.TaskGroup() as group:
                for _ in range(CALLERS):
                    group.create_task(call())
        totals["kills"] = len(list(redis.folder.glob("killed-*")))
        return totals, audit((redis.folder / "ledger").read_text(), replies)


def audit(ledger: str, replies: dict[int, set[str]]) -> Counter[str]:
    runs: dict[int, set[str]] = defaultdict(set)
    for number, receipt in map(str.split, ledger.splitlines()):
        runs[int(number)].add(receipt)
    violations: Counter[str] = Counter()
    for order, seen in replies.items():
        violations["ran twice"] += len(runs[order]) > 1
        violations["ran twice without an unknown outcome"] += len(runs[order]) > 1 and UNKNOWN not in seen
        violations["wrong receipt"] += bool(seen - runs[order] - {UNKNOWN})
    return +violations


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=10_000)
    parser.add_argument("--kills", type=int, default=20)
    parser.add_argument("--per-process", action="store_true")
    options = parser.parse_args()
    totals, violations = asyncio.run(run(options.keys, options.kills, shared=not options.per_process))
    print(f"seed {SEED}: {dict(totals)}\nviolations: {dict(violations) or 'none'}")
    return int(bool(violations))


if __name__ == "__main__":
    sys.exit(main())
