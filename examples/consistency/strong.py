"""Strong consistency: every read returns the latest write from any client, as if there were only one copy.

Reads from a replica may be stale, so read from the primary instead. Three clients read and write at random, and a
checker tests whether their history is linearizable, meaning that a single copy could have produced it.

The cost is that every read goes to the primary, however far away it is, and reads fail while it is unreachable.
"""

import asyncio

import rpcfw
from examples.consistency.copies import Copy, start, url
from examples.consistency.lesson import expect
from rpcfw.testing import Conditions, History, Simulation, check_kv

READ_AT = "primary"


async def use(simulation: Simulation, client: str, read_at: str, history: History) -> None:
    """Run a client that writes to the primary, reads from `read_at` and records the results in `history`."""
    price = f"price, read at the {read_at}"
    async with rpcfw.connect(url("primary")) as primary, rpcfw.connect(url(read_at)) as copy:
        for number in range(20):
            await asyncio.sleep(simulation.rng.random())
            if simulation.rng.random() < 0.3:
                value = f"{client}{number}"
                writing = history.begin(client, "write", price, [value])
                await primary.stub(Copy).write(price, value)
                writing.ok()
            else:
                reading = history.begin(client, "read", price)
                reading.ok((await copy.stub(Copy).read(price)).text or None)


async def play(simulation: Simulation) -> None:
    """Run three clients that read from a replica, then three that read from the primary."""
    await start(simulation, {"replica": 1.0})
    simulation.network.set("test", "primary", Conditions(latency_s=0.04))
    print("Three clients read and write a price. The replica is near, the primary is 80 ms away.\n")
    print("reads at     a read takes  linearizable")
    for read_at, is_promised in (("replica", False), (READ_AT, True)):
        history = History()
        async with asyncio.TaskGroup() as clients:
            for client in ("a", "b", "c"):
                clients.create_task(use(simulation, client, read_at, history))
        times = sorted(read.returned - read.called for read in history if read.op == "read" and read.returned)
        is_strong = bool(check_kv(history))
        print(f"the {read_at}  {times[len(times) // 2] * 1000:9.0f} ms  {'yes' if is_strong else 'no'}")
        expect(is_strong == is_promised, f"reads at the {read_at}: {check_kv(history)}")
