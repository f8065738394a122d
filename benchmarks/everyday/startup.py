"""The startup of a large application, in rpcfw with gRPC and in FastAPI.

The CPU time covers defining the models, declaring the methods, starting the server and answering the first call. It
begins after the imports, whose cost does not depend on the number of methods.
"""

# Annotations are evaluated immediately in this module, because the handlers refer to local classes.

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from datetime import datetime
from decimal import Decimal
from uuid import UUID

import aiohttp
import fastapi
import pydantic
import uvloop

import rpcfw
from benchmarks.everyday import asgi
from benchmarks.everyday.cases import STARTUP_METHODS
from benchmarks.subject import Sample, Subject, Task, Workload, server_cpu_s
from rpcfw.grpc import Grpc

_VERBS = {"create": "POST", "get": "GET", "update": "PUT", "search": "GET", "delete": "DELETE"}
SERVICES = STARTUP_METHODS // len(_VERBS)
_LAST = SERVICES - 1
_ITEM = {"id": 7, "name": "tea", "lines": [], "labels": {}, "reference": None, "created_at": None}


def define_service(number: int) -> type:
    """Return a class with the five methods of `_VERBS`, and four models of its own."""
    line_type = pydantic.create_model(f"Line{number}", sku=str, price=Decimal, note=(str | None, None))
    draft_type = pydantic.create_model(
        f"Draft{number}", name=str, lines=list[line_type], labels=dict[str, str]
    )
    item_type = pydantic.create_model(
        f"Item{number}",
        __base__=draft_type,
        id=int,
        reference=(UUID | None, None),
        created_at=(datetime | None, None),
    )
    page_type = pydantic.create_model(f"Page{number}", items=list[item_type], cursor=(str | None, None))

    class Items:
        async def create(self, draft: draft_type) -> item_type:
            return item_type(id=1, **dict(draft))

        async def get(self, item_id: int) -> item_type:
            return item_type(id=item_id, name="tea", lines=[], labels={})

        async def update(self, item_id: int, draft: draft_type) -> item_type:
            return item_type(id=item_id, **dict(draft))

        async def search(self, text: str, limit: int = 50) -> page_type:
            return page_type(items=[])

        async def delete(self, item_id: int) -> bool:
            return True

    return Items


def _rpcfw_service(number: int) -> type:
    return rpcfw.service(f"shop.Items{number}")(define_service(number))


@contextlib.asynccontextmanager
async def _serve_rpcfw() -> AsyncIterator[str]:
    service_types = [_rpcfw_service(number) for number in range(SERVICES)]
    services = [service_type() for service_type in service_types]
    async with rpcfw.serve(*services, listen="tcp://127.0.0.1:0", protocols=[Grpc()]) as server:
        yield f"127.0.0.1:{server.endpoint.port}"


async def _call_rpcfw(address: str) -> object:
    async with rpcfw.connect(f"grpc://{address}") as client:
        item = await client.stub(_rpcfw_service(_LAST)).get(_ITEM["id"])
        return item.model_dump()


def _serve_fastapi() -> AbstractAsyncContextManager[str]:
    app = fastapi.FastAPI()
    for number in range(SERVICES):
        service = define_service(number)()
        for name, verb in _VERBS.items():
            app.add_api_route(f"/items{number}/{name}", getattr(service, name), methods=[verb])
    return asgi.serve(app)


async def _call_fastapi(address: str) -> object:
    url = f"http://{address}/items{_LAST}/get?item_id={_ITEM['id']}"
    async with aiohttp.request("GET", url, raise_for_status=True) as reply:
        return await reply.json()


class StartupSubject(Subject):
    """An application whose process yields one sample.

    Args:
        serving: builds and runs the application, and yields its host and port.
        call: calls the last service at that address, and returns the reply as a dict.
    """

    name = "startup"
    workloads = frozenset({Workload.COLD_START})

    def __init__(
        self,
        serving: Callable[[], AbstractAsyncContextManager[str]],
        call: Callable[[str], Awaitable[object]],
    ) -> None:
        self._serving = serving
        self._call = call

    def serve(self, ready: Callable[[str], None]) -> None:
        uvloop.run(self._serve(ready))

    def measure(self, address: str, task: Task) -> Sample:
        host_and_port, imports_cpu_s = address.split()
        reply = uvloop.run(self._call(host_and_port))
        if reply != _ITEM:
            raise ValueError(f"the first answer is {reply}, expected {_ITEM}")
        cpu_s = max(0.0, server_cpu_s() - float(imports_cpu_s))
        return Sample(count=1, elapsed_s=0.0, server_cpu_s=cpu_s)

    async def _serve(self, ready: Callable[[str], None]) -> None:
        imports_cpu_s = time.process_time()
        async with self._serving() as host_and_port:
            ready(f"{host_and_port} {imports_cpu_s}")  # the client subtracts this time
            await asyncio.Event().wait()


SUBJECTS = {
    "rpcfw": StartupSubject(_serve_rpcfw, _call_rpcfw),
    "fastapi": StartupSubject(_serve_fastapi, _call_fastapi),
}
