"""Services for the console's tests, and a console that runs in the test's process."""

import asyncio
import contextlib
import dataclasses
import io
import json
from collections.abc import AsyncIterator

import httpx

import rpcfw
from rpcfw._cli.access import Access
from rpcfw._cli.console.command import ConsoleOptions, serve

ADMIN, STATISTICS = "admin-0123456789abcdef", "statistics-0123456789abcdef"
MARKUP = "<img/src=x/onerror=alert(1)>"


class Missing(rpcfw.ServiceError):
    sku: str


@dataclasses.dataclass
class Tree:
    id: int
    children: list["Tree"]


@rpcfw.service("shop.Stock")
class Stock:
    """Holds <b>stock</b>."""

    async def echo(
        self, number: int, text: str = "default", data: bytes | None = None
    ) -> tuple[int, str, bytes | None]:
        """Return <script>alert(1)</script> the arguments."""
        return number, text, data

    async def tree(self, tree: Tree) -> Tree:
        return tree

    @rpcfw.method(raises=[Missing])
    async def take(self, sku: str) -> None:
        raise Missing(sku) if sku else rpcfw.RpcError(rpcfw.Code.INTERNAL, "broken")

    async def add(self, numbers: AsyncIterator[int]) -> int:
        return sum([number async for number in numbers])

    async def forever(self) -> AsyncIterator[str]:
        self.cancelled = asyncio.Event()
        try:
            yield MARKUP
            await asyncio.Event().wait()
        finally:
            self.cancelled.set()


@rpcfw.service("shop.Orders")
class Orders:
    async def ping(self) -> None: ...


def listing(folder, services):
    """Write a file registry and return its URL."""
    (folder / "new.json").write_text(json.dumps({"services": services}))
    (folder / "new.json").replace(folder / "services.json")
    return f"file://{folder}/services.json?interval_s=0.05"


@contextlib.asynccontextmanager
async def console_at(registry, folder, *, admin=ADMIN, statistics=STATISTICS, **options):
    """Run a console, and yield an HTTP client for it."""
    for name, token in (("admin", admin), ("statistics", statistics)):
        if token:
            options[f"{name}_token_file"] = folder / f"{name}.token"
            options[f"{name}_token_file"].write_text(f"{token}\n")
    serving = asyncio.create_task(serve(ConsoleOptions(Access(registry), **options)))
    try:
        with contextlib.redirect_stdout(io.StringIO()) as output:
            while not output.getvalue():
                if (await asyncio.wait([serving], timeout=0.01))[0]:
                    serving.result()
        async with httpx.AsyncClient(
            base_url=output.getvalue().split()[-1], trust_env=False, timeout=60
        ) as web:
            yield web
    finally:
        serving.cancel()
        await asyncio.wait([serving])


async def state_where(web, condition):
    """Return the first state of the console that meets a condition."""
    async with (
        asyncio.timeout(60),
        web.stream("GET", "events") as response,
        contextlib.aclosing(response.aiter_lines()) as lines,
    ):
        async for line in lines:
            if (state := json.loads(line)["result"])["services"] and condition(state):
                return state
    raise AssertionError("the stream ended")


@contextlib.asynccontextmanager
async def repeating(call):
    """Call a function repeatedly during the block."""

    async def repeat():
        while True:
            await call()
            await asyncio.sleep(0.005)

    task = asyncio.create_task(repeat())
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait([task])
    assert task.cancelled(), task.exception()
