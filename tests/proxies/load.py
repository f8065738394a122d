"""Calls a method that is not idempotent through a balancer, with every protocol at once."""

import asyncio
import collections
import contextlib
import functools
import itertools

import httpx

import rpcfw
from tests.examples.http_clients.conftest import TIMEOUT_S
from tests.proxies.app import Orders
from tests.proxies.deployment import URLS, until

CALLERS = 4
"""The number of concurrent callers for each protocol."""


async def charge_over_http(client, order):
    response = await client.post("/shop.Orders/charge", json={"order": order})
    return response.raise_for_status().json()


class Load(contextlib.AsyncExitStack):
    """Callers that place one order after another, until the block ends. Running calls finish before it does.

    Attributes:
        replies: the number of replies, by protocol and server's process ID.
        errors: the exception of each failed order.
    """

    def __init__(self, deployment):
        super().__init__()
        self.replies = collections.Counter()
        self.errors = {}
        self._deployment = deployment
        self._numbers = itertools.count()
        self._callers = []
        self._is_stopping = False

    async def __aenter__(self):
        self._is_stopping = False
        for protocol in [*URLS] * CALLERS:
            await self.add_caller(protocol)
        return self

    async def __aexit__(self, *exception):
        self._is_stopping = True
        try:
            await asyncio.gather(*self._callers)
        finally:
            await super().__aexit__(*exception)

    async def add_caller(self, protocol):
        """Start a caller with its own connection, and return its first order."""
        charge = await self._connect(protocol)
        order = self._new_order(protocol)
        self._callers.append(asyncio.create_task(self._call(protocol, charge, order)))
        return order

    async def reaches(self, server):
        """Wait until the balancer sends each protocol to a server.

        Native clients stay with their server, so this opens new connections until one of them arrives there.
        """
        await until(lambda: self.replies["grpc", server.pid] and self.replies["http", server.pid])
        async with asyncio.timeout(TIMEOUT_S):
            while not self.replies["native", server.pid]:
                async with rpcfw.connect(self._deployment.url("native"), timeout_s=TIMEOUT_S) as client:
                    await self._place_order("native", client.stub(Orders).charge, self._new_order("native"))

    async def continues(self):
        """Wait until each protocol has received many more replies."""
        before = self.replies.copy()

        def new_replies(protocol):
            return sum(count for (each, _), count in (self.replies - before).items() if each == protocol)

        await until(lambda: all(new_replies(protocol) >= 10 * CALLERS for protocol in URLS))

    async def _connect(self, protocol):
        url = self._deployment.url(protocol)
        if protocol == "http":
            client = httpx.AsyncClient(base_url=url, timeout=TIMEOUT_S, trust_env=False, verify=False)
            return functools.partial(charge_over_http, await self.enter_async_context(client))
        client = await self.enter_async_context(rpcfw.connect(url, timeout_s=TIMEOUT_S))
        return client.stub(Orders).charge

    def _new_order(self, protocol):
        return f"{protocol}-{next(self._numbers)}"

    async def _call(self, protocol, charge, order):
        while not self._is_stopping:
            await self._place_order(protocol, charge, order)
            order = self._new_order(protocol)

    async def _place_order(self, protocol, charge, order):
        try:
            self.replies[protocol, await charge(order)] += 1
        except (rpcfw.RpcError, httpx.HTTPError) as error:
            self.errors[order] = error
