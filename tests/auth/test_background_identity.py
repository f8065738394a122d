"""`OnBehalf` forwards the caller from `after_reply` work, wherever `Propagate` would forward metadata."""

import asyncio

import pytest

import rpcfw
from rpcfw.auth import BearerToken, Login, OnBehalf, Principal, StaticTokens, acting_as, public


@rpcfw.service("tests.Audit")
class Audit:
    def __init__(self):
        self.callers = asyncio.Queue()

    async def note(self) -> None:
        self.callers.put_nowait(rpcfw.current_call().principal.name)


@rpcfw.service("tests.Cart")
class Cart:
    def __init__(self, audit):
        self._audit = audit

    @public
    async def check_out(self, work: str) -> None:
        rpcfw.after_reply(getattr(self, f"_{work}"))

    async def _direct(self):
        await self._audit.note()

    async def _nested(self):
        rpcfw.after_reply(self._audit.note)

    def _from_thread(self):
        rpcfw.after_reply(self._audit.note)

    async def _detached(self):
        with rpcfw.detached():
            await self._audit.note()

    async def _nested_and_detached(self):
        with rpcfw.detached():
            rpcfw.after_reply(self._audit.note)

    async def _acting(self):
        with acting_as(Principal("cleanup")):
            await self._audit.note()


@pytest.mark.parametrize(
    ("token", "work", "caller"),
    [
        ("a", "direct", "ada"),
        ("a", "nested", "ada"),
        ("a", "from_thread", "ada"),
        ("a", "detached", "cart"),
        ("a", "nested_and_detached", "cart"),
        ("a", "acting", "cart"),
        (None, "direct", "cart"),
    ],
)
async def test_background_work_calls_as_its_user_unless_it_is_detached(token, work, caller):
    services = Login(StaticTokens({"c": Principal("cart", {"delegate"})}), delegates="delegate")
    users = Login(StaticTokens({"a": Principal("ada")}))
    async with (
        rpcfw.serve(audit := Audit(), middleware=[services]) as backend,
        rpcfw.connect(backend.endpoint, middleware=[OnBehalf(), BearerToken("c")]) as to_backend,
        rpcfw.serve(Cart(to_backend.stub(Audit)), middleware=[users]) as cart,
        rpcfw.connect(cart.endpoint, middleware=[BearerToken(token)] if token else []) as client,
    ):
        await client.stub(Cart).check_out(work)
        assert await audit.callers.get() == caller
