"""Run the whole shop locally: a registry, three services with two workers each, and the web application."""

import contextlib
import dataclasses
import sysconfig
from collections.abc import AsyncIterator, Mapping, Sequence
from pathlib import Path

import rpcfw
from examples.shop.accounts import Accounts
from examples.shop.programs import Program, running
from examples.shop.tokens import make_keys
from examples.shop.traces import Collector, collecting

SETTINGS = Path(__file__).with_name("rpcfw.toml")
SCRIPTS = Path(sysconfig.get_path("scripts"))
SERVICES = ("catalog", "payment", "cart")
HTTP_SERVICES = ("catalog", "cart")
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
        collector: has the spans of all processes.
    """

    url: str
    apis: Mapping[str, str]
    registry: str
    metrics: Sequence[str]
    folder: Path
    services: Mapping[str, Program]
    collector: Collector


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
        collector = stack.enter_context(collecting())
        # The registry has a free port instead of the one in the file, so that several shops can run at once.
        settings = {"RPCFW_CONFIG": str(SETTINGS), "RPCFW_SERVER__REGISTRIES": registry}

        async def start(name: str, program: str, arguments: str) -> Program:
            command = [str(SCRIPTS / "opentelemetry-instrument"), str(SCRIPTS / program), *arguments.split()]
            environment = settings | collector.environment(name)
            return await stack.enter_async_context(running(name, command, environment, folder))

        http = " --http --mcp" + "".join(f" --cors-origin {origin}" for origin in cors_origins)
        services = {}
        for name in SERVICES:
            arguments = f"run examples.shop.{name}:create{http if name in HTTP_SERVICES else ''}"
            services[name] = await start(name, "rpcfw", arguments)
        website = await start("website", "uvicorn", "--factory examples.shop.website:create --port 0")

        metrics = []
        for service in services.values():
            await service.printed("registered at")
            metrics += await service.printed(r"metrics: (http://[\d.:]+/metrics)")
        apis = {name: (await services[name].printed(r"HTTP: (http://[\d.:]+)"))[0] for name in HTTP_SERVICES}
        (url,) = await website.printed(r"running on (\S+)")
        yield RunningShop(url, apis, registry, metrics, folder, services, collector)
