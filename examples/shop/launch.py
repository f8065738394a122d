"""Run the whole shop locally: a registry, three services with two workers each, and the web application."""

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
HTTP_SERVICES = ("catalog", "cart")
WORKERS = 2
PASSWORDS = {"ada": "countess", "grace": "admiral"}
"""Ada is a customer and Grace is a staff member."""


@dataclasses.dataclass(frozen=True, slots=True)
class RunningShop:
    """The addresses and processes of a running shop.

    Attributes:
        url: URL of the web application.
        apis: the base URL of each service that serves HTTP, and MCP at ``/mcp``.
        registry: URL of the service registry.
        metrics: URLs of the services' metrics endpoints.
        folder: the directory that contains the databases and logs.
        services: the service processes by name.
    """

    url: str
    apis: Mapping[str, str]
    registry: str
    metrics: Sequence[str]
    folder: Path
    services: Mapping[str, Program]


@contextlib.asynccontextmanager
async def launched(folder: Path, cors_origins: Sequence[str] = ()) -> AsyncIterator[RunningShop]:
    """Start the shop with its data in `folder`, and stop it when the block exits.

    Pages from `cors_origins` may call the services from a browser.
    """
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
        http = " --http --mcp" + "".join(f" --cors-origin {origin}" for origin in cors_origins)
        services = {}
        for name in SERVICES:
            arguments = f"run examples.shop.{name}:create {options}{http if name in HTTP_SERVICES else ''}"
            services[name] = await start(name, "rpcfw", arguments)
        website = await start("website", "uvicorn", "--factory examples.shop.website:create --port 0")

        metrics = []
        for service in services.values():
            await service.printed("registered at")
            metrics += await service.printed(r"metrics: (\S+)")
        apis = {name: (await services[name].printed(r"HTTP: (\S+)"))[0] for name in HTTP_SERVICES}
        (url,) = await website.printed(r"running on (\S+)")
        yield RunningShop(url, apis, registry, metrics, folder, services)
