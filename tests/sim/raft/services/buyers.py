"""The clients of the simulated service. They check every answer against all earlier ones."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import random
from collections.abc import Sequence

import rpcfw
from tests.sim.raft.services.members import Member, logger
from tests.sim.raft.services.tickets import Build, Receipt, View, service_of

Tickets = service_of(Build(has_tags=True))


class Buyers:
    """Sends commands, reads and delayed duplicates.

    Attributes:
        sales: the token and receipt at each position, as any reply has shown them.
        is_paused: whether `work` sends nothing.
        uses_tags: whether `work` also sends the command that only some versions have.
        duplicates: the tasks that deliver a command again.
    """

    def __init__(self, rng: random.Random, members: list[Member], tasks: asyncio.TaskGroup) -> None:
        self.sales: dict[int, tuple[int, Receipt]] = {}
        self.is_paused = self.uses_tags = False
        self.duplicates: list[asyncio.Task[None]] = []
        self._rng, self._members, self._tasks = rng, members, tasks
        self._duplicate_ratio = rng.choice((0, 0.3))
        self._tokens = itertools.count(1)
        self._positions: dict[int, int] = {}
        self._tags: set[int] = set()

    async def work(self) -> None:
        """Call through an ordinary stub, which retries on any member, until cancelled."""
        addresses = [member.address for member in self._members]
        async with rpcfw.connect(*addresses, timeout_s=1.0) as client:
            while True:
                await asyncio.sleep(self._rng.random() * 0.3)
                draw = self._rng.random()
                if self.is_paused:
                    continue
                if draw < 0.2:
                    await self.view(client)
                elif draw < 0.25:
                    assert not await self.sell(client, "succeeds"), "a command that always raises succeeded"
                elif draw < 0.6 and self.uses_tags:
                    await self.tag(client)
                else:
                    await self.sell(client)

    async def sell(self, client: rpcfw.Client, quirk: str = "", machines: Sequence[str] = ()) -> bool:
        """Send a new sale, and return whether it was acknowledged."""
        token = next(self._tokens)
        metadata: dict[str, str | bytes] = {}
        if not quirk and self._rng.random() < self._duplicate_ratio:
            metadata[":key"] = f"sale {token}" if self._rng.random() < 0.5 else self._rng.randbytes(16)
            self.duplicates.append(self._tasks.create_task(self._duplicate(token, metadata)))
        return await self._send(client, metadata, token, quirk, machines)

    async def tag(self, client: rpcfw.Client) -> bool:
        """Send the new command, and return whether it was acknowledged."""
        token = next(self._tokens)
        with contextlib.suppress(rpcfw.RpcError):
            await client.stub(Tickets).tag(token)
            logger.info("tag %d is acknowledged", token)
            self._tags.add(token)
        return token in self._tags

    async def view(self, client: rpcfw.Client) -> View | None:
        """Read and check the state. Return None if the call fails."""
        last, tags = max(self.sales, default=-1), {*self._tags}
        try:
            view: View = await client.stub(Tickets).view()
        except rpcfw.RpcError as error:
            logger.info("a read failed: %s", error)
            return None
        assert len(view.sales) > last, f"lost write: a read lacks sale {self.sales[last]}"
        for token, receipt in view.sales:
            self._record(token, receipt)
        assert not view.sales or view.stock == view.sales[-1][1][1], f"changed history: stock {view.stock}"
        if view.tags is not None:
            assert tags <= {*view.tags}, f"lost write: a read lacks the tags {tags - {*view.tags}}"
            assert len(view.tags) == len({*view.tags}), f"doubled write: tags {view.tags}"
        return view

    async def _duplicate(self, token: int, metadata: dict[str, str | bytes]) -> None:
        delay_s = self._rng.random() * 2
        await asyncio.sleep(delay_s)
        if self._rng.random() < 0.5:  # a stub's retry has an age, but a delayed first attempt has none
            metadata = {**metadata, ":age": f"{delay_s + 0.001:.3f}"}
        async with self._rng.choice(self._members).connect() as client:
            await self._send(client, metadata, token, "", ())

    async def _send(
        self,
        client: rpcfw.Client,
        metadata: dict[str, str | bytes],
        token: int,
        quirk: str,
        machines: Sequence[str],
    ) -> bool:
        stub = rpcfw.with_options(client.stub(Tickets), metadata=metadata)
        try:
            receipt = await stub.sell(token, quirk, [*machines])
        except rpcfw.RpcError as error:
            logger.info("sale %d %s failed: %s", token, metadata or quirk, error)
            return False
        logger.info("sale %d %s returned %s", token, metadata or quirk, receipt)
        self._record(token, receipt)
        return True

    def _record(self, token: int, receipt: Receipt) -> None:
        position = receipt[0]
        known = self.sales.setdefault(position, (token, receipt))
        assert known[0] == token, f"lost write: sale {token} took the position of {known}"
        assert known[1] == receipt, f"changed history: sale {token} was {known[1]}, and is now {receipt}"
        first = self._positions.setdefault(token, position)
        assert first == position, f"doubled write: sale {token} is at positions {first} and {position}"
