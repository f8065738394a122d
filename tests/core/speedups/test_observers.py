"""Observers that the core asks about a call, or has asked before."""

from __future__ import annotations

import asyncio

import pytest

import rpcfw


@rpcfw.service
class Greeter:
    async def hello(self) -> str:
        return "hello"


class Interrupted(rpcfw.Observer):
    """It is being asked when the user presses Ctrl-C, once."""

    has_raised = False

    def _ask(self) -> None:
        if not self.has_raised:
            self.has_raised = True
            raise KeyboardInterrupt

    def skip(self, call: rpcfw.Call) -> rpcfw.Call | None:
        self._ask()
        return call

    def skips_served(self, metadata: bytes) -> bool:
        self._ask()
        return True


def test_an_interrupt_while_an_observer_is_asked_ends_the_loop() -> None:
    loop = asyncio.new_event_loop()

    async def start() -> tuple[rpcfw.Server, rpcfw.Client]:
        server = rpcfw.serve(Greeter(), listen="tcp://127.0.0.1:0", observers=[Interrupted()])
        await server.start()
        return server, rpcfw.connect(server.endpoint)

    async def call() -> str:
        return await client.stub(Greeter).hello()

    async def stop() -> None:
        await client.close()
        await server.close()

    server, client = loop.run_until_complete(start())
    calling = loop.create_task(call())
    with pytest.raises(KeyboardInterrupt):
        loop.run_until_complete(calling)
    calling.cancel()
    loop.run_until_complete(stop())
    loop.close()


class Skipping(Interrupted):
    """Overrides `skip`, so the inherited `skips_served` must not be used."""

    asked = 0

    def skip(self, call: rpcfw.Call) -> rpcfw.Call | None:
        self.asked += 1
        return call


async def test_an_observer_with_a_skip_of_its_own_is_asked_about_each_call() -> None:
    served, made = Skipping(), Skipping()
    async with (
        rpcfw.serve(Greeter(), listen="tcp://127.0.0.1:0", observers=[served]) as server,
        rpcfw.connect(server.endpoint, observers=[made]) as client,
    ):
        greeter = client.stub(Greeter)
        for _ in range(3):
            await greeter.hello()
    assert (served.asked, made.asked) == (3, 3)
