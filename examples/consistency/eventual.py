"""Eventual consistency: some time after the last write all copies are the same. Until then any may be old.

Even this takes some care. A replica that only hears of writes as they are made misses those made while it is cut off,
and stays wrong for ever. The cure: it says which version it has, and gets all that came after that.

The price: nobody says how old a copy may be, and the primary keeps its writes for replicas that come back.
"""

from __future__ import annotations

import asyncio

import rpcfw
from examples.consistency.copies import Copy, follow, start, url
from examples.consistency.lesson import expect
from rpcfw.testing import Simulation


async def listen(copy: Copy, primary: Copy) -> None:
    """Take over what is written from now on, as the listener of a broadcast does."""
    while True:
        try:
            async for note in primary.changes():
                await copy.add(note)
        except rpcfw.RpcError:
            await asyncio.sleep(0.1)


async def play(simulation: Simulation) -> None:
    """Cut two replicas off for a minute, one of each kind."""
    copies = await start(simulation, {"listener": 0.1, "follower": 0.1}, listener=listen, follower=follow)
    print("Two replicas are cut off for a minute. Meanwhile tea gets dearer, and sugar afterwards.\n")
    print("                   tea  sugar")

    def tell(when: str) -> None:
        for name, copy in copies.items():
            print(f"{when:7}  {name:8}  {copy.notes['tea'].text:>3}  {copy.notes['sugar'].text:>5}")
            when = ""

    async with rpcfw.connect(url("primary")) as client:
        primary = client.stub(Copy)
        await primary.write("tea", "3")
        await primary.write("sugar", "1")
        await asyncio.sleep(1.0)
        simulation.partition("primary", ["listener", "follower"])
        await primary.write("tea", "4")
        await asyncio.sleep(60.0)
        tell("cut off")
        simulation.heal()
        await asyncio.sleep(60.0)
        await primary.write("sugar", "2")
        await asyncio.sleep(600.0)
        tell("later")
    expect(copies["listener"].notes != copies["primary"].notes, "a replica that only listens stays wrong")
    expect(copies["follower"].notes == copies["primary"].notes, "one that sends its version catches up")
