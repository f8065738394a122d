"""Only authorized callers learn why a request is invalid. Others are asked to authenticate."""

import asyncio
from typing import Any

import rpcfw
from rpcfw._protocols.dispatcher import ServerContext
from rpcfw.auth import Login, public, refused, requires
from tests.auth.shop import BOB, static_login


@rpcfw.service("shop.Doors")
class Doors:
    async def open(self, number: int) -> int:
        return number

    @requires("admin")
    async def lock(self, number: int) -> int:
        return number

    @public
    async def knock(self, number: int) -> int:
        return number


async def told(stub: Any, method: str, token: str | None) -> str:
    """The code of the error for a text in the place of a number."""
    metadata = {} if token is None else {"authorization": f"Bearer {token}"}
    try:
        await getattr(rpcfw.with_options(stub, metadata=metadata), method)("secret type")
    except rpcfw.RpcError as error:
        return f"{error.code.name} {error.executed}"
    return "OK"


@rpcfw.service("shop.Doors")
class Texts:
    """The same service as a client without the contract would guess it."""

    async def open(self, number: Any) -> int: ...  # type: ignore[empty-body]

    async def lock(self, number: Any) -> int: ...  # type: ignore[empty-body]

    async def knock(self, number: Any) -> int: ...  # type: ignore[empty-body]


async def test_only_authorized_callers_see_validation_errors():
    async with (
        rpcfw.serve(Doors(), middleware=[static_login()]) as server,
        rpcfw.connect(server.endpoint) as client,
    ):
        stub = client.stub(Texts)
        assert await told(stub, "open", None) == "UNAUTHENTICATED False"
        assert await told(stub, "knock", None) == "INVALID_ARGUMENT False"
        assert await told(stub, "open", BOB) == "INVALID_ARGUMENT False"
        assert await told(stub, "lock", BOB) == "PERMISSION_DENIED False"


class Context(ServerContext, eq=False):
    """A call of a protocol of the test's own."""

    answer: asyncio.Future[Any]

    def fail(self, method: Any, error: Exception, *, refused: bool) -> None:
        self.answer.set_result((error, refused))


async def test_an_anonymous_caller_cannot_discover_whether_a_method_exists():
    async def nobody(call: rpcfw.Call) -> None:
        raise refused("log in")

    user = Login(lambda call: rpcfw.Principal("ada"))
    for login, code in ((Login(nobody), "UNAUTHENTICATED"), (user, "UNIMPLEMENTED")):
        async with rpcfw.serve(Doors(), middleware=[login]) as server:
            context = Context(answer=asyncio.get_running_loop().create_future())
            server._dispatcher.dispatch(context, "shop.Doors/paint", lambda method: ())
            error, is_refused = await context.answer
            assert (error.code.name, is_refused) == (code, True)
