"""How a call gets to one of the nodes of its service.

Most calls take the way in `fast_path`. Those that are retried, routed or explained, and all that are made while a
breaker is not closed, go through `call_with_routing`. Which nodes there are is in `known_nodes`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any

from rpcfw._client.cluster.choice import Choice, unavailable
from rpcfw._client.cluster.handover import moved
from rpcfw._client.cluster.known_nodes import KnownNodes, PoolOwner
from rpcfw._client.cluster.node import Node
from rpcfw._client.cluster.priority import in_charge
from rpcfw._core.call import Call, Recover
from rpcfw._core.call_route import CallRoute, Outcomes
from rpcfw._core.runtime.deadlines import LATE_S
from rpcfw._protocols.native.client.attempts import Abandoned, Unsent
from rpcfw.balancer import ClockAware
from rpcfw.errors import RpcError

_TOLD = 5
"""The number of nodes that an error names."""


class Pool(KnownNodes):
    """The nodes of one service, and the calls to them."""

    def __init__(self, service: str, owner: PoolOwner) -> None:
        super().__init__(service, owner)
        if isinstance(owner.balancer, ClockAware):
            owner.balancer.use_clock(self._loop.time)
        self._choice = Choice(service, owner.options, owner.balancer)

    async def ready(self, count: int) -> None:
        """Wait until `count` nodes take calls. Raises RpcError UNAVAILABLE when the client is closed meanwhile."""
        while len(self._ready) < count:
            if self._closed:
                raise unavailable("this client was closed", {"waited_s": 0.0})
            await self._waiting.next_change()

    # ---------------------------------------------------------------------------------------- with routing

    async def call_with_routing(self, call: Call, recover: Recover | None) -> Any:
        """Make a call at one of the nodes, or at each; what `recover` makes of a failure is the outcome."""
        while True:
            began = self._loop.time()
            try:
                if call.route is not None and call.route.every:
                    return await self._call_every(call)
                return await self._call_at_one(call)
            except Abandoned as error:
                call = moved(call, error, self._loop.time())
            except Unsent:
                pass  # its connection closed before its turn came: any node may take it
            except RpcError as error:
                if recover is None:
                    raise
                again = recover(call, began, error)
                break
        return await again

    async def _call_at_one(self, call: Call) -> Any:
        node = await self._choose(call)
        if call.route is not None and node.address not in call.route.tried:
            call.route.tried.append(node.address)
        return await node.handler(call)

    async def _call_every(self, call: Call) -> Outcomes:
        """Make a call at each node; a pair of address and result, or exception, for each."""
        wait = Wait(self._loop, self._options.wait_s, call.deadline)
        in_time = not wait.is_over()
        while in_time and not self._all_tried() and not self._closed:
            in_time = await self._waiting.changes_before(wait.ends_at) or not wait.is_over()
        nodes = in_charge(self.nodes.values())
        if not call.method.oneway:
            nodes = [node for node in nodes if not node.peer.one_way] or nodes
        if not nodes:
            raise self._none_there()
        outcomes = await asyncio.gather(*(self._at(node, call) for node in nodes), return_exceptions=True)
        return Outcomes((node.address, outcome) for node, outcome in zip(nodes, outcomes, strict=True))

    def _all_tried(self) -> bool:
        return bool(self.nodes) and all(node.peer.up or node.peer.attempted for node in self.nodes.values())

    async def _at(self, node: Node, call: Call) -> Any:
        if not node.peer.up:
            raise unavailable(f"{node.address} cannot be reached: {node.peer.reason}", {})
        try:
            return await node.handler(call)
        except Unsent:
            return await node.handler(call)  # over another connection

    async def _choose(self, call: Call) -> Node:
        """The node that takes a call. Raises RpcError UNAVAILABLE, after a while, when there is none."""
        route, told = call.route, False
        wait = Wait(self._loop, self._options.wait_s, call.deadline)
        in_time = not wait.is_over()
        while True:
            now = self._loop.time()
            self._refresh_stale()
            nodes: Sequence[Node] = self._ready if call.method.oneway else self._replying
            if route is not None and route.pinned is not None:
                # also one that is ejected, as the call can go to no other
                node = self.nodes.get(route.pinned)
                nodes = [node] if node is not None and node.peer.up else []
            if nodes:
                return self._choice.narrow(nodes, call, now)
            if self._closed:
                raise unavailable("this client was closed", {"waited_s": 0.0})
            if route is not None and route.redirects and self._is_hopeless(route):
                raise self._not_pinned(route)
            if not in_time:
                raise self._none_there() if route is None or route.pinned is None else self._not_pinned(route)
            if route is not None and not told:
                told = True
                route.note(now, "cluster", f"waits for {route.pinned or self._why_none()}")
            in_time = await self._waiting.changes_before(wait.ends_at) or not wait.is_over()

    # ------------------------------------------------------------------------------------------------- errors

    def _why_none(self) -> str:
        problem = self._owner.problem()
        if not self._known:
            return f"the registry has not answered yet{': ' + problem if problem else ''}"
        if not self.nodes:
            return f"the registry lists no server of {self.service}{'; ' + problem if problem else ''}"
        told = [
            f"{node.address}: {node.peer.reason or ('unhealthy' if node.peer.up else 'not connected')}"
            for node in list(self.nodes.values())[:_TOLD]
        ]
        more = len(self.nodes) - len(told)
        return "; ".join(told) + (f"; and {more} more" if more > 0 else "")

    def _none_there(self) -> RpcError:
        return unavailable(
            f"no server of {self.service} can be reached: {self._why_none()}",
            {"waited_s": self._options.wait_s},
        )

    def _is_hopeless(self, route: CallRoute) -> bool:
        """Whether the node that a server has named for a call is unknown, or cannot be reached."""
        node = self.nodes.get(route.pinned or "")
        return route.pinned is not None and (node is None or node.peer.attempted)

    def _not_pinned(self, route: CallRoute) -> RpcError:
        """Without `waited_s`, which would keep `Retry` from trying this node again."""
        if route.redirects and route.pinned not in self.nodes:
            known = ", ".join(list(self.nodes)[:_TOLD])
            return unavailable(f"{route.pinned} is none of the nodes that this client knows: {known}", {})
        message = f"{route.pinned}, the only node that may take this call, cannot be reached"
        return unavailable(message, {})


class Wait:
    """How long one call waits. The time is granted again, once, where this process did not run during it.

    Attributes:
        ends_at: when it is over.
    """

    __slots__ = ("_again", "_deadline", "_loop", "_wait_s", "ends_at")

    def __init__(self, loop: asyncio.AbstractEventLoop, wait_s: float, deadline: float) -> None:
        self._loop = loop
        self._wait_s = wait_s
        self._deadline = deadline
        self._again = True
        self.ends_at = min(deadline, loop.time() + wait_s)

    def is_over(self) -> bool:
        """Whether the time has passed."""
        now = self._loop.time()
        if self._again and now - self.ends_at > LATE_S:
            self._again = False
            self.ends_at = min(self._deadline, now + self._wait_s)
        return now >= self.ends_at
