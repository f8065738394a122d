"""Read your writes: a client always sees its own earlier writes.

A web application writes to the primary and reads from a replica, so a user who saves a new name and reloads the page
may see the old one. To prevent this, a write returns its version, and the browser sends it as `seen` with each request.
`Propagate` forwards `seen` to the replica, which waits for that version before it replies.

The cost is that an early read waits until the replica has caught up.
"""

from typing import Any

import rpcfw
from examples.consistency.copies import Copy, start, url, version_seen
from examples.consistency.lesson import expect
from rpcfw.middleware import Propagate
from rpcfw.testing import Simulation


@rpcfw.service("examples.Website")
class Website:
    """The web application. It does not need to handle `seen` itself."""

    def __init__(self, primary: Copy, replica: Copy) -> None:
        self._primary = primary
        self._replica = replica

    async def rename(self, name: str) -> int:
        """Save the user's name, and return the version of this write."""
        return await self._primary.write("name", name)

    async def page(self) -> str:
        """Return the user's name from the replica."""
        return (await self._replica.read("name")).text


def wait_for_seen(copy: Copy) -> rpcfw.Middleware:
    """Return middleware that delays a call until the copy has the version that the caller has seen."""

    def middleware(handler: rpcfw.Handler) -> rpcfw.Handler:
        async def wait(call: rpcfw.Call) -> Any:
            await copy.reach(version_seen(call))
            return await handler(call)

        return wait

    return middleware


async def play(simulation: Simulation) -> None:
    """Save a name and load the page, without the version and with it."""
    await start(simulation, {"replica": 1.0}, middleware=wait_for_seen)
    async with (
        rpcfw.connect(url("primary")) as primary,
        rpcfw.connect(url("replica"), middleware=[Propagate("seen")]) as replica,
        rpcfw.serve(Website(primary.stub(Copy), replica.stub(Copy)), listen="tcp://0.0.0.0:8000"),
        rpcfw.connect("tcp://test:8000") as browser,
    ):
        website = browser.stub(Website)
        print("Ada saves a new name and loads the page at once. The replica is a second behind.\n")
        print("                saved   page shows  after")

        await website.rename("Ada")
        began = simulation.elapsed_s
        page = await website.page()
        print(f"without `seen`  Ada     {page or 'no name':10}  {simulation.elapsed_s - began:.1f} s")
        expect(page != "Ada", "without `seen` the page is late")

        seen = await website.rename("Grace")
        began = simulation.elapsed_s
        page = await rpcfw.with_options(website, metadata={"seen": str(seen)}).page()
        print(f"with `seen`     Grace   {page or 'no name':10}  {simulation.elapsed_s - began:.1f} s")
        expect(page == "Grace", "with `seen` the page shows what was saved")
