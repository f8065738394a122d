"""Reads and writes raw registrations without rpcfw, in Redis, etcd, ZooKeeper and multicast DNS.

`python -m tests.released.holdings FOLDER` records it: it registers a server with the rpcfw that is imported, at
private servers and on loopback, and writes a file for each into the folder.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import dataclasses
import json
import re
import socket
import struct
import sys
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import aiohttp
import redis.asyncio
from kazoo.client import KazooClient

from rpcfw import Endpoint, Registration, open_registry
from tests.registry.servers import Etcd, Redis, ZooKeeper, owned

GROUP = "released"
"""Of the zeroconf registries, so that they see nobody else on this host."""
SERVER = Registration(
    "shop.Orders",
    Endpoint.parse("tcp://127.0.0.1:7001?weight=50&zone=a&note=B%C3%BCcher"),
    version="2.1",
    instance="0123456789abcdef",
    started_at=1_700_000_000.5,
)
WILDCARD_SERVER = dataclasses.replace(
    SERVER, endpoint=Endpoint.parse("tcp://127.0.0.1:7001?wildcard=127.0.0.2")
)
"""One address of a wildcard listener, whose label names the first address of its host."""
MULTICAST = ("224.0.0.251", 5353)
Holdings = dict[str, Any]


class RedisHoldings:
    """The keys of a Redis. Moments are kept as milliseconds from now."""

    file = "redis.json"

    def __init__(self, port: int) -> None:
        self.url = f"redis://127.0.0.1:{port}"

    async def dump(self) -> Holdings:
        async with self._client() as (client, now):
            held: Holdings = {}
            for key in sorted(await client.keys()):
                kind = await client.type(key)
                if kind == "hash":
                    held[key] = await client.hgetall(key)
                elif kind == "zset":
                    held[key] = {
                        name: round(moment - now)
                        for name, moment in await client.zrange(key, 0, -1, withscores=True)
                    }
                else:
                    held[key] = await client.get(key)
            return held

    async def restore(self, held: Holdings) -> None:
        async with self._client() as (client, now):
            for key, value in held.items():
                if isinstance(value, str):
                    await client.set(key, value)
                elif all(isinstance(one, str) for one in value.values()):
                    await client.hset(key, mapping=value)
                else:
                    await client.zadd(key, {name: round(now + left) for name, left in value.items()})

    @contextlib.asynccontextmanager
    async def _client(self) -> AsyncIterator[tuple[Any, float]]:
        client = redis.asyncio.Redis.from_url(self.url, decode_responses=True)
        try:
            seconds, microseconds = await client.time()
            yield client, seconds * 1000 + microseconds / 1000
        finally:
            await client.aclose()


class EtcdHoldings:
    """The keys of an etcd, by its JSON gateway."""

    file = "etcd.json"

    def __init__(self, port: int) -> None:
        self.url = f"etcd://127.0.0.1:{port}"
        self._gateway = f"http://127.0.0.1:{port}/v3/kv"

    async def dump(self) -> Holdings:
        every = {"key": _coded("\0"), "range_end": _coded("\0")}
        found = await self._ask("range", every)
        return {_plain(pair["key"]): _plain(pair["value"]) for pair in found.get("kvs", [])}

    async def restore(self, held: Holdings) -> None:
        for key, value in held.items():
            await self._ask("put", {"key": _coded(key), "value": _coded(value)})

    async def _ask(self, what: str, question: dict[str, str]) -> Any:
        async with (
            aiohttp.ClientSession() as session,
            session.post(f"{self._gateway}/{what}", json=question) as answer,
        ):
            return await answer.json()


class ZooKeeperHoldings:
    """The registrations in a ZooKeeper. The random token in a node's name is replaced with zeros."""

    file = "zookeeper.json"

    def __init__(self, port: int) -> None:
        self._hosts = f"127.0.0.1:{port}"
        self.url = f"zookeeper://{self._hosts}"

    async def dump(self) -> Holdings:
        def read() -> Holdings:
            held, folder = {}, f"/rpcfw/{SERVER.service}"
            with self._client() as client:
                for name in client.get_children(folder):
                    masked = re.sub(r"(?<=@).*", lambda token: "0" * len(token[0]), name)
                    held[f"{folder}/{masked}"] = client.get(f"{folder}/{name}")[0].decode()
            return held

        return await asyncio.to_thread(read)

    async def restore(self, held: Holdings) -> None:
        def write() -> None:
            with self._client() as client:
                for path, data in held.items():
                    if not client.exists(path):
                        client.create(path, data.encode(), makepath=True)

        await asyncio.to_thread(write)

    @contextlib.contextmanager
    def _client(self) -> Iterator[KazooClient]:
        client = KazooClient(self._hosts)
        client.start()
        try:
            yield client
        finally:
            client.stop()
            client.close()


class NetworkHoldings:
    """The packets that a server sends to the multicast address of loopback."""

    file = "zeroconf.json"
    url = f"zeroconf://127.0.0.1?group={GROUP}"

    def __init__(self) -> None:
        self.heard: list[bytes] = []

    async def dump(self) -> Holdings:
        async with asyncio.timeout(10):
            while not self.heard:
                await asyncio.sleep(0.01)
        return {"packet": self.heard[0].hex()}

    async def restore(self, held: Holdings) -> None:
        with _speaker() as speaker:
            speaker.sendto(bytes.fromhex(held["packet"]), MULTICAST)

    @contextlib.asynccontextmanager
    async def listening(self) -> AsyncIterator[None]:
        """Listen for announcements from the group's servers."""
        listener = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        listener.bind(MULTICAST)
        membership = struct.pack("4s4s", socket.inet_aton(MULTICAST[0]), socket.inet_aton("127.0.0.1"))
        listener.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, membership)
        listener.setblocking(False)
        loop = asyncio.get_running_loop()

        def hear() -> None:
            packet = listener.recv(65536)
            if packet[2] & 0x80 and f"group={GROUP}".encode() in packet:
                self.heard.append(packet)

        loop.add_reader(listener, hear)
        try:
            yield
        finally:
            loop.remove_reader(listener)
            listener.close()


def _speaker() -> socket.socket:
    speaker = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    speaker.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, socket.inet_aton("127.0.0.1"))
    speaker.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_LOOP, 1)
    speaker.bind(("127.0.0.1", 0))
    return speaker


def _coded(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def _plain(text: str) -> str:
    return base64.b64decode(text).decode()


Place = RedisHoldings | EtcdHoldings | ZooKeeperHoldings | NetworkHoldings


@contextlib.asynccontextmanager
async def places(stored: Path | None = None) -> AsyncIterator[list[Place]]:
    """Yield an empty registry of each kind, or of each kind that is recorded in a release's `stored` folder."""
    with owned(Redis()) as in_redis, owned(Etcd()) as in_etcd, owned(ZooKeeper()) as in_zookeeper:
        await asyncio.gather(in_redis.start(), in_etcd.start())
        found: list[Place] = [RedisHoldings(in_redis.port), EtcdHoldings(in_etcd.port)]
        if stored is None or (stored / ZooKeeperHoldings.file).exists():
            await in_zookeeper.start()
            found.append(ZooKeeperHoldings(in_zookeeper.port))
        network = NetworkHoldings()
        async with network.listening():
            yield [*found, network]


@contextlib.asynccontextmanager
async def registered(url: str, server: Registration = SERVER) -> AsyncIterator[None]:
    """Register a server. The default one has every field set."""
    registry = open_registry(url)
    try:
        async with registry.register(server):
            yield
    finally:
        await registry.close()


async def _record(folder: Path) -> None:
    async with places() as all_places:
        for place in all_places:
            async with registered(place.url):
                held = await place.dump()
            (folder / place.file).write_text(json.dumps(held, indent=1, ensure_ascii=False) + "\n")
    network = NetworkHoldings()
    async with network.listening(), registered(network.url, WILDCARD_SERVER):
        held = await network.dump()
    (folder / "zeroconf_wildcard.json").write_text(json.dumps(held, indent=1) + "\n")


if __name__ == "__main__":
    asyncio.run(_record(Path(sys.argv[1])))
