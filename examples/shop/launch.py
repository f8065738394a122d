"""Run the whole shop locally: a registry, three services with two workers each, and the web application."""

from __future__ import annotations

import contextlib
import dataclasses
import sys
from collections.abc import AsyncIterator, Mapping, Sequence
from pathlib import Path

import rpcfw
from examples.shop.accounts import Accounts
from examples.shop.programs import Program, running
from examples.shop.tokens import make_keys

SERVICES = ("catalog", "payment", "cart")
WORKERS = 2
PASSWORDS = {"ada": "countess", "grace": "admiral"}
"""Ada is a customer and Grace is a staff member."""


@dataclasses.dataclass(frozen=True, slots=True)
class RunningShop:
    """The addresses and processes of a running shop.

    Attributes:
        url: URL of the web application.
        registry: URL of the service registry.
        metrics: URLs of the services' metrics endpoints.
        folder: the directory that contains the databases and logs.
        services: the service processes by name.
    """

    url: str
    registry: str
    metrics: Sequence[str]
    folder: Path
    services: Mapping[str, Program]


@contextlib.asynccontextmanager
async def launched(folder: Path) -> AsyncIterator[RunningShop]:
    """Start the shop with its data in `folder`, and stop it when the block exits."""
    make_keys(folder)
    accounts = Accounts(folder / "accounts.db")
    accounts.add("ada", PASSWORDS["ada"], ["customer"])
    accounts.add("grace", PASSWORDS["grace"], ["customer", "staff"])
    async with contextlib.AsyncExitStack() as stack:
        endpoint = (await stack.enter_async_context(rpcfw.naming.serve("tcp://127.0.0.1:0"))).endpoint
        registry = f"rpcfw://{endpoint.host}:{endpoint.port}"
        environment = {"SHOP_FOLDER": str(folder), "SHOP_REGISTRY": registry}

        async def start(name: str, module: str, arguments: str) -> Program:
            command = [sys.executable, "-m", module, *arguments.split()]
            return await stack.enter_async_context(running(name, command, environment, folder))

        options = (
            f"--workers {WORKERS} --listen tcp://127.0.0.1:0 --metrics 127.0.0.1:0 --register {registry}"
        )
        services = {
            name: await start(name, "rpcfw", f"run examples.shop.{name}:create {options}")
            for name in SERVICES
        }
        website = await start("website", "uvicorn", "--factory examples.shop.website:create --port 0")

        metrics = []
        for service in services.values():
            await service.printed("registered at")
            metrics += await service.printed(r"metrics: (\S+)")
        (url,) = await website.printed(r"running on (\S+)")
        yield RunningShop(url, registry, metrics, folder, services)
