"""Eventual consistency: all copies converge some time after the last write. Until then, any copy may be stale.

Even this guarantee takes care. A replica that only receives live updates misses the writes made during a partition and
never recovers. To prevent this, the replica sends its version and receives all later writes.

The cost is that staleness is unbounded, and the primary must keep its writes for replicas that reconnect.
"""

import asyncio

import rpcfw
from examples.consistency.copies import Copy, follow, start, url
from examples.consistency.lesson import expect
from rpcfw.testing import Simulation


async def listen(copy: Copy, primary: Copy) -> None:
    """Apply only live updates, as a broadcast listener would."""
    while True:
        try:
            async for note in primary.changes():
                await copy.add(note)
        except rpcfw.RpcError:
            await asyncio.sleep(0.1)


async def play(simulation: Simulation) -> None:
    """Partition one replica of each kind for a minute."""
    copies = await start(simulation, {"listener": 0.1, "follower": 0.1}, listener=listen, follower=follow)
    print(
        "Two replicas are cut off for a minute. The price of tea rises meanwhile, and that of sugar afterwards.\n"
    )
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
