"""Dependencies, an override, `around`, `ErrorCodes` and background work."""

import asyncio
from collections.abc import AsyncIterator

import rpcfw
import rpcfw.testing
from rpcfw.middleware import ErrorCodes, around

events = []


async def get_tenant(call: rpcfw.Call) -> str:
    return call.metadata.get("tenant", "nobody")


async def get_changes(tenant: str = rpcfw.Depends(get_tenant)) -> AsyncIterator[list[str]]:
    changes = []
    yield changes
    events.append(f"commit {tenant} {changes}")


@around
async def audit(call: rpcfw.Call) -> AsyncIterator[None]:
    yield
    events.append(call.method.path)


@rpcfw.service
class Notes:
    def __init__(self) -> None:
        self.sent = asyncio.Queue()

    async def add(self, text: str, changes: list[str] = rpcfw.Depends(get_changes)) -> None:
        changes.append(text)
        rpcfw.after_reply(self.sent.put, text)
        if not text:
            raise KeyError(text)


async def main() -> None:
    service, middleware = Notes(), [ErrorCodes({LookupError: rpcfw.Code.NOT_FOUND}), audit]
    async with rpcfw.serve(service, middleware=middleware) as server, rpcfw.connect(server.endpoint) as client:
        notes = client.stub(Notes)
        try:
            await notes.add("")
        except rpcfw.RpcError as error:
            events.append(error.code.name)
        await rpcfw.with_options(notes, metadata={"tenant": "acme"}).add("tea")
        with rpcfw.testing.override_dependency(get_tenant, lambda: "test"):
            await notes.add("milk")
        assert [await service.sent.get(), await service.sent.get()] == ["tea", "milk"]
    assert events == ["NOT_FOUND", "commit acme ['tea']", "Notes/add", "commit test ['milk']", "Notes/add"]


if __name__ == "__main__":
    asyncio.run(main())
