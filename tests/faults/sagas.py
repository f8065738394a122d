"""`make faults-sagas`: a shop on `rpcfw.transactions` and PostgreSQL, whose processes are killed under load.

    python -m tests.faults.sagas [--kills 50] [--seed 0]

PostgreSQL is killed too, and halfway through, a deployment adds a parameter to a step. The audit uses only SQL.
"""

import argparse
import asyncio
import contextlib
import itertools
import logging
import random
import sys
import time
from collections import Counter

import psycopg

import rpcfw
from examples.ports import free_port
from rpcfw import transactions as tx
from rpcfw.auth import BearerToken
from tests.examples.transactions.database_servers import Postgresql
from tests.faults.processes import PATIENCE_S, Server
from tests.faults.report import show
from tests.faults.saga_shop import CUSTOMER_TOKEN, POINTS, PRICES, USERS, Declined, Orders
from tests.registry.servers import owned

CUSTOMERS = 8
KILLS_PER_RESTART = 10
SERVICES = ["stock", "payments", "orders-1", "orders-2"]
_MESSAGES = {"sent": "key text, total int DEFAULT 0", "received": "arrival serial, key text, position int"}
TABLES = {
    "orders": {"orders": "number text, name text, sku text, cents int", **_MESSAGES},
    "stock": {
        "units": "sku text, units int DEFAULT 0",
        "moves": "number text, sku text, warehouse text, change int, version int",
        "shipments": "number text",
        **_MESSAGES,
    },
    "payments": {"points": "name text, free int DEFAULT 0, held int DEFAULT 0"},
    "provider": {"ledger": "key text PRIMARY KEY, number text, cents int"},
}
"""The columns of each table, by database. Balances start at zero."""
_ROWS = [
    ("orders", "sent", USERS),
    ("stock", "sent", PRICES),
    ("stock", "units", PRICES),
    ("payments", "points", USERS),
]


def _differences(first, second):
    return f"(({first}) EXCEPT ALL ({second})) UNION ALL (({second}) EXCEPT ALL ({first}))"


CHECKS = {
    "acknowledged orders are missing": "SELECT number FROM replies WHERE reply = 'committed' "
    "EXCEPT SELECT number FROM orders",
    "rejected orders exist": "SELECT number FROM replies JOIN orders USING (number) WHERE reply = 'aborted'",
    "charges differ from orders": _differences(
        "SELECT number, cents FROM orders",
        "SELECT number, sum(cents) FROM ledger GROUP BY 1 HAVING sum(cents) <> 0",
    ),
    "stock movements differ from orders": _differences(
        "SELECT number, sku, -1 FROM orders",
        "SELECT number, sku, sum(change) FROM moves GROUP BY 1, 2, warehouse HAVING sum(change) <> 0",
    ),
    "a step ran twice": "SELECT number FROM moves GROUP BY number, change HAVING count(*) > 1",
    "stock levels differ from orders": _differences(
        "SELECT sku, -count(*) FROM orders GROUP BY 1", "SELECT sku, units FROM units WHERE units <> 0"
    ),
    "points differ from orders": _differences(
        f"SELECT name, -{POINTS} * count(*), 0 FROM orders GROUP BY 1",
        "SELECT name, free, held FROM points WHERE free <> 0 OR held <> 0",
    ),
    "shipments differ from orders": _differences("SELECT number FROM orders", "SELECT number FROM shipments"),
    "messages are lost or duplicated": _differences(
        "SELECT key, generate_series(1, total) FROM sent", "SELECT key, position FROM received"
    ),
    "messages are out of order": """SELECT key, position FROM (
        SELECT *, lag(position) OVER (PARTITION BY key ORDER BY arrival) AS previous FROM received
    ) AS pairs WHERE position < previous""",
    "version 2 compensated no step of version 1": """SELECT 0 WHERE NOT EXISTS (
        SELECT FROM moves GROUP BY number HAVING min(version) < max(version))""",
    "the new parameter was never used": "SELECT 0 WHERE NOT EXISTS (SELECT FROM moves WHERE warehouse = 'east')",
}
"""Queries that must return no rows."""
_UNFINISHED = {
    "orders": "SELECT id, error FROM rpcfw_transactions WHERE delete_at IS NULL "
    "UNION ALL SELECT id, error FROM rpcfw_outbox",
    "stock": "SELECT id, state FROM rpcfw_steps WHERE delete_at IS NULL "
    "UNION ALL SELECT id, error FROM rpcfw_outbox",
    "payments": "SELECT id, state FROM rpcfw_steps WHERE delete_at IS NULL OR state = 'running'",
}


class Run:
    """The shop's processes and customers.

    Attributes:
        replies: What the customer learned about each order: "committed", "aborted" or "unknown".
        kills: The number of kills of each process.
    """

    def __init__(self, postgresql, seed):
        self.replies, self.kills = {}, Counter()
        self._postgresql, self._rng = postgresql, random.Random(seed)
        self._database = postgresql.url.replace("/postgres?", "/{}?")
        self._address = f"127.0.0.1:{free_port()}"
        self._versions = dict.fromkeys(SERVICES, 1)
        self._servers = {}
        self._numbers = itertools.count()
        self._committed = 0
        self._is_closing = False

    async def play(self, kills):
        """Inject the faults under load, wait for all transactions to end, and return the problems."""
        self._create_databases()
        try:
            await self._start("registry")
            await asyncio.gather(*map(self._start, SERVICES))
            login = BearerToken(CUSTOMER_TOKEN)
            async with (
                rpcfw.connect(f"rpcfw://{self._address}", middleware=[login], timeout_s=10.0) as client,
                asyncio.TaskGroup() as tasks,
            ):
                for _ in range(CUSTOMERS):
                    tasks.create_task(self._buy(client.stub(Orders), random.Random(self._rng.random())))
                await self._disturb(kills, client.stub(Orders))
                self._is_closing = True
            show("waiting for the transactions and messages to finish")
            with contextlib.suppress(TimeoutError):  # the audit reports them
                await self._until(lambda: not self._unfinished(), "some work is unfinished")
        finally:
            for server in self._servers.values():
                server.destroy()
            await asyncio.gather(*(server.wait() for server in self._servers.values() if server.pid))
        return self.audit()

    def audit(self):
        """Copy all tables into one session, and return the checks that fail there."""
        with self.connect("postgres") as audit:
            for database, tables in TABLES.items():
                with self.connect(database) as source:
                    for table, columns in tables.items():
                        audit.execute(f"CREATE TEMP TABLE IF NOT EXISTS {table} ({columns})")
                        _copy(audit, table, source.execute(f"SELECT * FROM {table}"))
            audit.execute("CREATE TEMP TABLE replies (number text, reply text)")
            _copy(audit, "replies", self.replies.items())
            found = {problem: audit.execute(query).fetchall() for problem, query in CHECKS.items()}
        found["transactions or messages are unfinished"] = self._unfinished()
        return {problem: rows for problem, rows in found.items() if rows}

    def connect(self, database):
        return psycopg.connect(self._database.format(database), autocommit=True)

    def _create_databases(self):
        for database, tables in TABLES.items():
            with self.connect("postgres") as connection:
                connection.execute(f"CREATE DATABASE {database}")
            with self.connect(database) as connection:
                for table, columns in tables.items():
                    connection.execute(f"CREATE TABLE {table} ({columns})")
        for database, table, keys in _ROWS:
            with self.connect(database) as connection:
                connection.execute(f"INSERT INTO {table} SELECT unnest(%s::text[])", [list(keys)])

    def _unfinished(self):
        rows = []
        for database, query in _UNFINISHED.items():
            with self.connect(database) as connection:
                rows += connection.execute(query)
        return rows

    async def _disturb(self, kills, orders):
        start, done, restarts, is_deployed, turns = time.monotonic(), 0, 0, False, []
        while done < kills:
            turns = turns or self._rng.sample(list(self._servers), len(self._servers))
            count = min(self._rng.randint(1, 3), kills - done)
            names, turns = turns[:count], turns[count:]
            await self._wait_for_orders()
            await asyncio.gather(*map(self._restart, names))
            done += len(names)
            if restarts * KILLS_PER_RESTART < done:
                await self._wait_for_orders()
                self._postgresql.kill()
                await asyncio.sleep(self._rng.uniform(0.0, 2.0))  # some outages outlast the leases
                await self._postgresql.start()
                self.kills["PostgreSQL"] = restarts = restarts + 1
                names.append("PostgreSQL")
            if not is_deployed and 2 * done >= kills:
                await self._deploy(orders)
                is_deployed = True
                names.append("version 1")
            elapsed_s = time.monotonic() - start
            show(
                f"{elapsed_s:4.0f} s, {done}/{kills} kills, {self._committed} orders: killed {', '.join(names)}"
            )
        await self._wait_for_orders()

    async def _deploy(self, orders):
        """Upgrade the stock service and then its callers, while a step of version 1 awaits its compensation."""
        await self._place_until(Declined, orders, "eve", "vase")
        for names in (["stock"], ["orders-1", "orders-2"]):
            self._versions.update(dict.fromkeys(names, 2))
            await asyncio.gather(*map(self._restart, names))
        await self._place_until(type(None), orders, "ada", "tea")

    async def _place_until(self, expected, *order):
        async with asyncio.timeout(PATIENCE_S):
            while not isinstance(await self._place(*order), expected):
                await asyncio.sleep(0.1)

    async def _start(self, name):
        if name == "registry":
            command = ["-m", "rpcfw", "registry", "--listen", f"tcp://{self._address}", "--lease", "3"]
            self._servers[name] = Server(command, "serving")
        else:
            service = name.partition("-")[0], str(self._versions[name])
            command = ["-m", "tests.faults.saga_shop", *service, f"rpcfw://{self._address}", self._database]
            self._servers[name] = Server(command, "the service is ready")
        await self._servers[name].start()

    async def _restart(self, name):
        self._servers[name].check()
        await self._servers[name].kill()
        self.kills[name] += 1
        await self._start(name)

    async def _wait_for_orders(self):
        """Wait until the shop works again, so that the next fault interrupts transactions."""
        goal = self._committed + self._rng.randint(2, 10)
        await self._until(lambda: self._committed >= goal, "the shop accepts no orders")
        await asyncio.sleep(self._rng.uniform(0.0, 0.1))

    async def _until(self, condition, problem):
        deadline = time.monotonic() + PATIENCE_S
        while not condition():
            for server in self._servers.values():
                server.check()
            if time.monotonic() > deadline:
                logs = "".join(f"\n--- {name}\n{server.said}" for name, server in self._servers.items())
                raise TimeoutError(problem + logs)
            await asyncio.sleep(0.1)

    async def _buy(self, orders, rng):
        while not self._is_closing:
            [sku] = rng.choices(list(PRICES), [20, 20, 20, 1])
            error = await self._place(orders, rng.choice(USERS), sku)
            if not isinstance(error, Declined | None):
                await asyncio.sleep(0.3)

    async def _place(self, orders, user, sku):
        """Place an order, and return its error or None. If the outcome is unknown, retry once with the same number."""
        number, error, reply = f"order-{next(self._numbers)}", None, "unknown"
        for _ in range(2):
            try:
                await orders.place(number, user, sku)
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
        self._committed += reply == "committed"
        return error


def _copy(connection, table, rows):
    with connection.cursor().copy(f"COPY {table} FROM STDIN") as copy:
        for row in rows:
            copy.write_row(row)


@contextlib.asynccontextmanager
async def shop(seed):
    """Yield a run with its own PostgreSQL server."""
    with owned(Postgresql()) as postgresql:
        await postgresql.start()
        yield Run(postgresql, seed)


async def main():
    parser = argparse.ArgumentParser(prog="python -m tests.faults.sagas")
    parser.add_argument("--kills", type=int, default=50, help="not counting PostgreSQL and the deployment")
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    if options.kills < 1:
        parser.error("--kills must be at least 1")
    logging.getLogger("rpcfw").setLevel(logging.ERROR)  # lost connections are expected
    async with shop(options.seed) as run:
        problems = await run.play(options.kills)
    for title, counts in {"kills": run.kills, "orders": Counter(run.replies.values())}.items():
        print(f"{title}: {', '.join(f'{name} {count}' for name, count in sorted(counts.items()))}")
    for problem, rows in problems.items():
        print(f"{problem}: {len(rows)} rows, such as {rows[:3]}")
    print(f"seed {options.seed}: the audit {'failed' if problems else 'balances'}")
    return int(bool(problems))


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
