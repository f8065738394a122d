"""The checks that rpcfw has for registries, run over one as its author does; and what names stand for."""

import asyncio
import json
import pathlib

import rpcfw
from rpcfw.registry import FileRegistry, MemoryRegistry, MemoryStore
from rpcfw.testing import registry_contract, run
from rpcfw.testing.registry_contract import (
    LEASES,
    ORDERS,
    OUTAGES,
    REGISTERING,
    STOCK,
    WATCHING,
    Leases,
    Offers,
    Outages,
    Place,
    Store,
    name_of,
    registration,
)


class Memory:
    """A place, with what the release told of places, and no more."""

    patience_s = 20.0

    def __init__(self) -> None:
        self.store = MemoryStore(lease_s=10.0)

    def open(self) -> rpcfw.Registry:
        return MemoryRegistry(self.store)

    async def stop_backend(self) -> None:
        self.store.stop()

    async def start_backend(self) -> None:
        self.store.start()


class Listed:
    """A place for a registry that only reads: a file."""

    patience_s = 20.0

    def __init__(self) -> None:
        self.path = pathlib.Path("services.json").resolve()
        self.services: dict[str, list[str]] = {}
        self.write()

    def write(self) -> None:
        self.path.write_text(json.dumps({"services": self.services}))

    def open(self) -> rpcfw.Registry:
        return FileRegistry(self.path, interval_s=0.5)

    async def offer(self, service: str, endpoints: list[rpcfw.Endpoint]) -> None:
        self.services[service] = [str(endpoint) for endpoint in endpoints]
        self.write()


def main() -> None:
    for check in (*REGISTERING, *OUTAGES):
        run(lambda check=check: check(Memory()))
    for check in WATCHING:
        run(lambda check=check: check(Listed()))
    assert set(registry_contract.ALL) >= {*REGISTERING, *LEASES, *OUTAGES}
    assert all("_" in name_of(check) for check in LEASES)
    assert (ORDERS, STOCK) == ("shop.Orders", "shop.Stock")
    made = registration(7002, service=STOCK, weight=50, zone="b")
    assert made.endpoint == rpcfw.Endpoint.parse("tcp://127.0.0.1:7002?weight=50&zone=b")
    assert all(isinstance(kind, type) for kind in (Place, Offers, Leases, Outages, Store))
    assert asyncio.iscoroutinefunction(LEASES[0])


if __name__ == "__main__":
    main()
