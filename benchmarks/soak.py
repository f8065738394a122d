"""Check that memory stays flat while native, gRPC and HTTP clients call one server. Requires Linux.

    python -m benchmarks.soak [--minutes 10]

The server checks JWTs and records metrics. In each round, every client makes unary calls, reads a stream, gets errors,
times out and cancels calls, on a long-lived connection and on a new one. The exit status is 1 if memory grows.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import dataclasses
import functools
import gc
import os
import secrets
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Sequence
from pathlib import Path

import httpx
import jwt
import uvloop

import rpcfw
from benchmarks.orders import Order, OrderBook
from benchmarks.processes import Process
from benchmarks.subject import resident_bytes, say
from rpcfw.auth import BearerToken, JwtTokens, Login
from rpcfw.grpc import Grpc
from rpcfw.http import Http
from rpcfw.telemetry import PrometheusMetrics

MAX_GROWTH_BLOCKS, MAX_GROWTH_MIB = 1000, 2.0
"""Some growth is not a leak: the interpreter's attribute cache slowly fills with up to 4,096 names."""
_SAMPLES = 30
_CORE_SHARE = 0.12
"""The share of a core that the clients use. The server adds about half as much."""
_SECRET = "SOAK_SECRET"  # the name of an environment variable
_SHORT_S = 0.02
_ITEMS = 20
_LARGE = bytes(300_000)


@dataclasses.dataclass
class Memory:
    """The resident memory of a process, and the number of blocks that Python has allocated."""

    mib: float
    blocks: int


def _memory() -> Memory:
    gc.collect()
    return Memory(resident_bytes() / 2**20, sys.getallocatedblocks())


@rpcfw.service("Soak")
class Soak:
    """A method for each way that a call can end."""

    def __init__(self) -> None:
        self._book = OrderBook()

    async def get(self, number: int) -> Order:
        if number < 0:
            raise rpcfw.RpcError(rpcfw.Code.NOT_FOUND, f"there is no order {number}")
        return await self._book.get_order(number)

    async def echo(self, body: bytes) -> bytes:
        return body

    async def hang(self) -> None:
        await asyncio.Event().wait()

    async def watch(self, hang: bool) -> AsyncIterator[Order]:
        for number in range(_ITEMS):
            yield await self.get(number)
        if hang:
            await self.hang()

    async def memory(self) -> Memory:
        return _memory()


async def _serve() -> None:
    login = Login(JwtTokens(os.environ[_SECRET], algorithms=["HS256"], issuer=None, audience=None))
    async with rpcfw.serve(
        Soak(), protocols=[Http(), Grpc()], middleware=[login], observers=[PrometheusMetrics()]
    ) as server:
        say({"port": server.endpoint.port})
        await asyncio.to_thread(sys.stdin.read)


def _expect(actual: object, expected: object) -> None:
    if actual != expected:
        raise RuntimeError(f"expected {expected!r}, got {actual!r}")


async def _code(call: Awaitable[object]) -> rpcfw.Code | None:
    try:
        await call
    except rpcfw.RpcError as error:
        return error.code
    return None


async def _cancel(call: Awaitable[object]) -> None:
    with contextlib.suppress(TimeoutError):
        await asyncio.wait_for(call, _SHORT_S)
        raise RuntimeError("a call ended before it was cancelled")


async def _rpc_round(client: rpcfw.Client) -> None:
    stub = client.stub(Soak)

    async def count(hang: bool) -> int:
        return len([order async for order in stub.watch(hang)])

    _expect([order.id for order in await asyncio.gather(*map(stub.get, range(10)))], list(range(10)))
    _expect(len(await stub.echo(_LARGE)), len(_LARGE))
    _expect(await count(False), _ITEMS)
    _expect(await _code(stub.get(-1)), rpcfw.Code.NOT_FOUND)
    timed = rpcfw.with_options(stub, timeout_s=_SHORT_S)
    code, *_ = await asyncio.gather(_code(timed.hang()), _cancel(stub.hang()), _cancel(count(True)))
    _expect(code, rpcfw.Code.DEADLINE_EXCEEDED)


async def _http_round(web: httpx.AsyncClient) -> None:
    _expect((await web.post("get", json={"number": 7})).json()["id"], 7)
    _expect(len((await web.post("watch", json={"hang": False})).text.splitlines()), _ITEMS)
    _expect((await web.post("get", json={"number": -1})).status_code, 404)
    _expect((await web.post("hang", json={}, headers={"Rpcfw-Timeout": str(_SHORT_S)})).status_code, 504)


async def _round_on_new_connections(address: str, token: str) -> None:
    for scheme in ("tcp", "grpc"):
        async with rpcfw.connect(f"{scheme}://{address}", middleware=[BearerToken(token)]) as client:
            await _rpc_round(client)
        async with rpcfw.connect(f"{scheme}://{address}", middleware=[BearerToken(token[:-9])]) as client:
            _expect(await _code(client.stub(Soak).get(7)), rpcfw.Code.UNAUTHENTICATED)
    async with _web(address, token) as web:  # HTTP/1.1 cancels a call by closing its connection
        _expect((await web.post("get", json={}, headers={"Authorization": "Bearer x"})).is_client_error, True)
        for method, arguments in (("hang", {}), ("watch", {"hang": True})):
            with contextlib.suppress(httpx.ReadTimeout):
                await web.post(method, json=arguments, timeout=httpx.Timeout(None, read=_SHORT_S))


def _web(address: str, token: str) -> httpx.AsyncClient:
    headers = {"Authorization": f"Bearer {token}"}
    # No TLS is used, and loading the root certificates would take most of the time.
    return httpx.AsyncClient(
        base_url=f"http://{address}/Soak", headers=headers, timeout=None, verify=False, trust_env=False
    )


async def _soak(address: str, token: str, seconds: float) -> dict[str, list[Memory]]:
    samples: dict[str, list[Memory]] = {"server": [], "client": []}
    connect = functools.partial(rpcfw.connect, middleware=[BearerToken(token)])
    async with (
        connect(f"tcp://{address}") as native,
        connect(f"grpc://{address}") as grpc,
        _web(address, token) as web,
    ):
        print("seconds  rounds  server MiB  server blocks  client MiB  client blocks")
        started, rounds = time.monotonic(), 0
        for number in range(1, _SAMPLES + 1):
            while rounds < number or time.monotonic() < started + seconds * number / _SAMPLES:
                began, used = time.monotonic(), time.process_time()
                await asyncio.gather(
                    _rpc_round(native),
                    _rpc_round(grpc),
                    _http_round(web),
                    _round_on_new_connections(address, token),
                )
                rounds += 1
                await asyncio.sleep(began + (time.process_time() - used) / _CORE_SHARE - time.monotonic())
            samples["server"].append(await native.stub(Soak).memory())
            samples["client"].append(_memory())
            cells = "".join(f"{side[-1].mib:12.1f}{side[-1].blocks:15,}" for side in samples.values())
            print(f"{time.monotonic() - started:7.0f}{rounds:8,}{cells}", flush=True)
    return samples


def report(side: str, samples: Sequence[Memory]) -> bool:
    """Print the growth from the middle third of the samples to the last third, and return whether memory is flat.

    The first third is a warm-up. Each third counts with its minimum, because a leak raises that too.
    """
    third = len(samples) // 3
    before, after = samples[third:-third], samples[-third:]
    mib = min(sample.mib for sample in after) - min(sample.mib for sample in before)
    blocks = min(sample.blocks for sample in after) - min(sample.blocks for sample in before)
    is_flat = mib <= MAX_GROWTH_MIB and blocks <= MAX_GROWTH_BLOCKS
    print(f"{side}: {mib:+.1f} MiB, {blocks:+,} blocks: {'flat' if is_flat else 'growing'}")
    return is_flat


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line and return the exit status."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--minutes", type=float, default=10.0)
    parser.add_argument("--serve", action="store_true", help=argparse.SUPPRESS)
    chosen = parser.parse_args(arguments)
    if not 0 < chosen.minutes < 1e6:
        parser.error(f"--minutes must be a positive number below a million, got {chosen.minutes:g}")
    if chosen.serve:
        uvloop.run(_serve())
        return 0
    secret, seconds = secrets.token_hex(32), chosen.minutes * 60
    token = jwt.encode({"sub": "ada", "exp": time.time() + seconds + 600}, secret)
    command = [sys.executable, "-m", "benchmarks.soak", "--serve"]
    with (
        tempfile.TemporaryDirectory() as folder,
        contextlib.closing(Process(command, {**os.environ, _SECRET: secret}, Path(folder, "log"))) as server,
    ):
        samples = uvloop.run(_soak(f"127.0.0.1:{server.answer(60)['port']}", token, seconds))
    verdicts = [report(side, found) for side, found in samples.items()]
    return 0 if all(verdicts) else 1


if __name__ == "__main__":
    sys.exit(main())
