"""The processes and customers of the saga shop."""

import asyncio
import contextlib
import itertools
import random
import time
from collections import Counter

import psycopg

import rpcfw
from examples.ports import free_url
from rpcfw import transactions as tx
from rpcfw.auth import BearerToken
from tests.faults import saga_shop
from tests.faults.processes import PATIENCE_S, ROOT, Server
from tests.faults.saga_network import Proxy, url_of
from tests.faults.saga_shop import CUSTOMER_TOKEN, KEY_PREFIX, NOTE_PREFIX, PRICES, USERS, Declined, Orders

CUSTOMERS = 8
COORDINATORS = ["orders-1", "orders-2"]
SERVICES = ["stock-1", "stock-2", "payments-1", "payments-2", *COORDINATORS]
# A message's body is only hexadecimal in the result of a query, so these show that a relay reads messages.
MESSAGE, NOTED_MESSAGE = (prefix.encode().hex().encode() for prefix in (KEY_PREFIX, NOTE_PREFIX))
_LAUNCH = "import runpy, sys; sys.path.insert(0, {!r}); runpy.run_path({!r}, run_name='__main__')"


class Stalled(Exception):
    """The shop did not reach an expected state."""


class Cluster:
    """Two instances of each service, a registry, and customers. Changed settings apply when a process restarts.

    Attributes:
        versions: The version of the shop that each process runs.
        libraries: The folder from which each process imports rpcfw.
        is_sharded: Whether the second instances of stock and payments have their own databases.
        is_pooled: Whether the processes use pgbouncer. The second instances of stock and payments never do.
        triggers: The triggers of both coordinators' proxies.
        replies: What the customer learned about each order: "committed", "aborted" or "unknown".
        kills: The number of kills of each process.
    """

    def __init__(self, postgresql, pgbouncer, rng):
        self.postgresql, self.pgbouncer, self._rng = postgresql, pgbouncer, rng
        self.versions, self.libraries = dict.fromkeys(SERVICES, 1), dict.fromkeys(SERVICES, ROOT)
        self.is_sharded = self.is_pooled = False
        self.servers, self.proxies, self.triggers = {}, {}, set()
        self.replies, self.kills, self.committed = {}, Counter(), 0
        # The addresses are fixed, because they decide the shard of each key.
        self._addresses = {name: free_url() for name in ["registry", *SERVICES]}
        self._registry = self._addresses["registry"].replace("tcp:", "rpcfw:")
        self._numbers = itertools.count()

    @contextlib.asynccontextmanager
    async def running(self):
        """Run the processes until the block ends."""
        async with contextlib.AsyncExitStack() as stack:
            for name in COORDINATORS:
                proxy = Proxy(self.postgresql.folder / name, [MESSAGE, NOTED_MESSAGE], self.triggers)
                self.proxies[name] = await stack.enter_async_context(proxy)
            stack.push_async_callback(self._destroy)
            await self.start("registry")
            await self.start(*SERVICES)
            yield

    @contextlib.asynccontextmanager
    async def under_load(self):
        """Place orders until the block ends."""
        login, closing = BearerToken(CUSTOMER_TOKEN), asyncio.Event()
        async with (
            rpcfw.connect(self._registry, middleware=[login], timeout_s=10.0) as client,
            asyncio.TaskGroup() as tasks,
        ):
            self.orders = client.stub(Orders)
            for _ in range(CUSTOMERS):
                tasks.create_task(self._buy(random.Random(self._rng.random()), closing))
            yield
            closing.set()

    def connect(self, database):
        return psycopg.connect(url_of(self.postgresql, database), autocommit=True)

    def query(self, database, statement, *values):
        with self.connect(database) as connection:
            return connection.execute(statement, values or None).fetchall()

    def logs(self):
        return "".join(f"\n--- {name}\n{server.said}" for name, server in self.servers.items())

    async def start(self, *names):
        self.servers.update({name: self._server(name) for name in names})
        await asyncio.gather(*(self.servers[name].start() for name in names))

    async def kill(self, *names):
        for name in names:
            self.servers[name].check()
        await asyncio.gather(*(self.servers.pop(name).kill() for name in names))
        self.kills.update(names)

    async def restart(self, *names):
        await self.kill(*names)
        await self.start(*names)

    async def wait_for_orders(self):
        """Wait until the shop works again, so that the next fault interrupts transactions."""
        goal = self.committed + self._rng.randint(2, 10)
        await self.until(lambda: self.committed >= goal, "the shop accepts orders")
        await asyncio.sleep(self._rng.uniform(0.0, 0.1))

    async def until(self, condition, expectation, patience_s=PATIENCE_S):
        """Return the first true result of a function. Raises Stalled."""
        deadline = time.monotonic() + patience_s
        while not (result := condition()):
            for server in self.servers.values():
                server.check()
            if time.monotonic() > deadline:
                raise Stalled(f"expected that {expectation}")
            await asyncio.sleep(0.15)
        return result

    def new_number(self):
        return f"order-{next(self._numbers)}"

    async def place_until(self, expected, user, sku):
        """Place orders until one has the expected type of error. Raises Stalled."""
        deadline = time.monotonic() + PATIENCE_S
        while not isinstance(error := await self.place(self.new_number(), user, sku), expected):
            if time.monotonic() > deadline:
                raise Stalled(f"expected {expected.__name__} for an order, got {error!r}")
            await asyncio.sleep(0.1)

    async def place(self, number, user, sku):
        """Place an order, and return its error or None. If the outcome is unknown, retry once with the same number."""
        error, reply = None, "unknown"
        for _ in range(2):
            try:
                await self.orders.place(number, user, sku)
                error, reply = None, "committed"
            except (Declined, tx.Aborted) as failure:
                error, reply = failure, "aborted"
            except tx.AlreadyStarted as failure:
                error, reply = failure, failure.outcome.replace("open", "unknown")
            except (rpcfw.RpcError, tx.OutcomeUnknown) as failure:
                error = failure
                continue
            break
        self.replies[number] = reply
        self.committed += reply == "committed"
        return error

    async def _buy(self, rng, closing):
        while not closing.is_set():
            [sku] = rng.choices(list(PRICES), [20, 20, 20, 1])
            error = await self.place(self.new_number(), rng.choice(USERS), sku)
            if not isinstance(error, Declined | None):
                await asyncio.sleep(0.3)

    def _server(self, name):
        address = self._addresses[name]
        if name == "registry":
            return Server(["-m", "rpcfw", "registry", "--listen", address, "--lease", "3"], "serving")
        service, _, index = name.partition("-")
        entry = self.pgbouncer if self.is_pooled else self.postgresql
        if name in self.proxies:
            self.proxies[name].target = entry
            store = url_of(self.proxies[name], service)
        else:
            database = f"{service}_{index if self.is_sharded else 1}"
            store = url_of(entry if index == "1" else self.postgresql, database)
        launch = _LAUNCH.format(str(self.libraries[name]), saga_shop.__file__)
        urls = address, self._registry, store, url_of(self.postgresql, "provider")
        return Server(["-c", launch, service, str(self.versions[name]), *urls], "the service is ready")

    async def _destroy(self):
        for server in self.servers.values():
            server.destroy()
        await asyncio.gather(*(server.wait() for server in self.servers.values() if server.pid))
