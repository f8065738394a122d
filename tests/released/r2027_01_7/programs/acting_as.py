"""`acting_as` gives work outside a call a principal, which the access rules check."""

import asyncio

import rpcfw
from rpcfw.auth import Login, StaticTokens, acting_as, requires


@requires("admin")
async def purge() -> str:
    return "purged"


@rpcfw.service
class Orders:
    async def count(self) -> int:
        return 0


async def failure() -> Exception | None:
    try:
        await purge()
    except Exception as error:
        return error
    return None


async def main() -> None:
    login = Login(StaticTokens({"token-of-ada": rpcfw.Principal("ada")}))
    async with rpcfw.serve(Orders(), middleware=[login]):
        assert isinstance(await failure(), RuntimeError)
        with acting_as(rpcfw.Principal("cleanup", {"admin"})):
            assert await asyncio.create_task(purge()) == "purged"
        with acting_as(rpcfw.Principal("report")):
            assert (await failure()).code is rpcfw.Code.PERMISSION_DENIED


if __name__ == "__main__":
    asyncio.run(main())
