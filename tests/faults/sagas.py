"""`make faults-sagas`: a shop on `rpcfw.transactions` and PostgreSQL, with faults under load.

    python -m tests.faults.sagas [--kills 50] [--seed 0] [--only FAULT ...] [--upgrade-from COMMIT]

The shop's processes and PostgreSQL are killed at random. The other faults are:

    shards       Stock and payments have two shards each, with a database per shard. One shard is down for a while.
    pgbouncer    The services connect through pgbouncer in transaction mode, with plain URLs.
    deploy       A rolling deployment adds a parameter to a step and a field to a message, receivers first.
    pause        SIGSTOP pauses the relay, in the middle of a backlog, and a shard for longer than their leases.
    pool         Application code takes all connections of a coordinator's pool for longer than its lease.
    silence      The database connections of the relay and a coordinator go silent, and stay open.
    silent-step  The connection of a step or compensation goes silent while it holds row locks.
    failover     PostgreSQL is killed for good. Its address leads to a synchronous standby, which is promoted later.

With --upgrade-from, the library of that commit creates the tables and leaves unfinished work in them. Both libraries
then run side by side for half of the kills. The other faults start when only the current library is left.

The audit checks the data with SQL. It also fails if a fault never took effect, or if PostgreSQL's log shows that
pgbouncer has mixed up prepared statements.
"""

import argparse
import asyncio
import contextlib
import logging
import random
import re
import sys
import time
from collections import Counter

import rpcfw
from rpcfw import transactions as tx
from tests.examples.transactions.database_servers import Postgresql, Standby
from tests.faults import saga_audit
from tests.faults.processes import ROOT, Died, exported
from tests.faults.report import show
from tests.faults.saga_cluster import COORDINATORS, MESSAGE, NOTED_MESSAGE, SERVICES, Cluster, Stalled
from tests.faults.saga_network import Pgbouncer
from tests.faults.saga_shop import LEASE_S, NOTE_PREFIX, Declined
from tests.registry.servers import owned

FAULTS = ["shards", "pgbouncer", "deploy", "pause", "pool", "silence", "silent-step", "failover"]
KILLS_PER_RESTART = 10
_ATTEMPTS = 4
_BACKLOG = 4
_LOG_WRITE = b'"shop.Payments/charge"'
"""A part of a transaction's state in the coordinator's log."""
_STEP_WRITE = NOTE_PREFIX.encode()
"""A value that a step or compensation writes while it holds row locks."""
_OPEN = """SELECT id FROM rpcfw_transactions WHERE delete_at IS NULL AND state LIKE '%shop.Stock/take%'
    AND coalesce(state::json ->> 'outcome', 'open') = 'open'"""
_LEASES = """SELECT id FROM rpcfw_instances WHERE application = 'orders'
    AND expires_at > 1000 * extract(epoch FROM now())"""
_DELIVERED = "SELECT key, total - (SELECT count(*) FROM rpcfw_outbox WHERE message_key = key) FROM counters"


class Run:
    """Injects the faults into a cluster.

    Attributes:
        effects: Whether each planned fault has been seen to take effect.
        resumed_s: The time from the promotion of the standby until a new saga has committed.
        servers: Owns the standby, which the audit reads.
    """

    def __init__(self, cluster, rng, faults, release):
        self.cluster, self._rng, self._release = cluster, rng, release
        self.effects = dict.fromkeys([*faults, *["upgrade"] * bool(release)], False)
        self._resumptions, self._stalls, self._turns = [], [], []
        self._kills, self._start = 0, time.monotonic()
        self.resumed_s = None
        self.servers = contextlib.ExitStack()

    async def play(self, kills):
        """Inject the faults under load, wait for all transactions to end, and return the problems."""
        cluster = self.cluster
        saga_audit.create_databases(cluster.connect)
        if "deploy" not in self.effects and not self._release:
            cluster.versions = dict.fromkeys(SERVICES, 2)
        if self._release:
            cluster.libraries = dict.fromkeys(SERVICES, self._release)
        else:
            self._configure()
        async with cluster.running():
            async with cluster.under_load():
                try:
                    await self._disturb(kills)
                except (Stalled, Died) as error:
                    self._stalls.append(str(error))
                    show(f"{error}{cluster.logs()}")
            self._show("waiting for the transactions and messages to finish")
            with contextlib.suppress(Stalled):  # the audit reports them
                await cluster.until(lambda: not any(saga_audit.unfinished(cluster.connect)), "all work ends")
        if "pgbouncer" in self.effects:
            pooled = map(cluster.pgbouncer.transactions, ["orders", "stock_1", "payments_1"])
            self.effects["pgbouncer"] = all(pooled)
        return self.audit()

    def audit(self):
        """Return the checks that fail, with the rows that show it."""
        problems = saga_audit.audit(
            self.cluster.connect,
            replies=self.cluster.replies.items(),
            effects=self.effects.items(),
            resumptions=self._resumptions,
        )
        log = (self.cluster.postgresql.folder / "log").read_text(errors="replace")
        problems["prepared statements failed"] = re.findall("ERROR: +(.*prepared statement.*)", log)
        problems["the run ended early"] = self._stalls
        return {problem: rows for problem, rows in problems.items() if rows}

    def _configure(self):
        self.cluster.is_sharded = "shards" in self.effects
        self.cluster.is_pooled = "pgbouncer" in self.effects

    def _show(self, event):
        elapsed_s = time.monotonic() - self._start
        show(f"{elapsed_s:4.0f} s, {self._kills} kills, {self.cluster.committed} orders: {event}")

    async def _disturb(self, kills):
        await (self._upgrade if self._release else self._kill_until)((kills + 1) // 2)
        injections = {
            "deploy": self._deploy,
            "shards": self._lose_shard,
            "pool": self._exhaust_pool,
            "pause": self._pause,
            "silence": lambda: self._silence(MESSAGE, _LOG_WRITE),
            "silent-step": self._silence_step,
        }
        for fault, inject in injections.items():
            if fault in self.effects:
                await self.cluster.wait_for_orders()
                self.effects[fault] = await inject()
                self._show(fault)
        await self._kill_until(kills)
        if "failover" in self.effects:  # last, because the old primary must not restart
            self.effects["failover"] = await self._fail_over()
        await self.cluster.wait_for_orders()

    async def _fail_over(self):
        """Replace PostgreSQL with a synchronous standby. Return whether that has interrupted sagas."""
        cluster = self.cluster
        standby = self.servers.enter_context(owned(await asyncio.to_thread(Standby, cluster.postgresql)))
        await standby.start()
        with cluster.connect("postgres") as primary:
            primary.execute("ALTER SYSTEM SET synchronous_standby_names = '*'")
            primary.execute("SELECT pg_reload_conf()")
        synchronous = "SELECT 1 FROM pg_stat_replication WHERE sync_state = 'sync'"
        await self._until_rows("postgres", synchronous, "the standby is synchronous")
        await cluster.wait_for_orders()
        await self._until_rows("orders", _OPEN, "a saga is open")
        cluster.postgresql.kill()
        standby.take_address()
        await cluster.until(
            lambda: b"cannot execute" in (standby.folder / "log").read_bytes(),
            "connections reach the standby",
        )
        await asyncio.sleep(1.5 * LEASE_S)
        interrupted = cluster.query("orders", "SELECT id FROM rpcfw_transactions WHERE delete_at IS NULL")
        await asyncio.to_thread(standby.promote)
        promoted_at = time.monotonic()
        await cluster.place_until(type(None), "ada", "tea")
        self.resumed_s = time.monotonic() - promoted_at
        self._show(f"failover with {len(interrupted)} unfinished sagas")
        return bool(interrupted)

    async def _kill_until(self, kills):
        cluster, rng = self.cluster, self._rng
        while self._kills < kills:
            turns = self._turns or rng.sample(sorted(cluster.servers), len(cluster.servers))
            count = min(rng.randint(1, 3), kills - self._kills)
            names, self._turns = turns[:count], turns[count:]
            await cluster.wait_for_orders()
            await cluster.restart(*names)
            self._kills += len(names)
            if cluster.kills["PostgreSQL"] * KILLS_PER_RESTART < self._kills:
                await cluster.wait_for_orders()
                cluster.postgresql.kill()
                await asyncio.sleep(rng.uniform(0.0, 2.0))  # some outages outlast the leases
                await cluster.postgresql.start()
                cluster.kills["PostgreSQL"] += 1
                names.append("PostgreSQL")
            self._show(f"killed {', '.join(names)}")

    async def _upgrade(self, kills):
        """Replace the release with the current library, first in one instance of each service."""
        cluster, first, second = self.cluster, SERVICES[::2], SERVICES[1::2]
        await cluster.wait_for_orders()
        await cluster.place_until(Declined, "eve", "vase")
        async with self._backlog():
            await self._until_rows("orders", _OPEN, "a saga is open")
            await cluster.kill(*SERVICES)
        sagas = cluster.query("orders", _OPEN)
        messages = cluster.query("orders", "SELECT id FROM rpcfw_outbox")
        self._show(f"the release left {len(sagas)} open sagas and {len(messages)} messages")
        cluster.libraries.update(dict.fromkeys(first, ROOT))
        await cluster.start(*first)  # the current library adopts that work
        await cluster.start(*second)
        for database, table in ("orders", "orders"), ("stock_1", "moves"):
            numbers = [number for (number,) in cluster.query(database, f"SELECT number FROM {table}")]
            both = f"SELECT 1 FROM {table} WHERE number <> ALL(%s) HAVING count(DISTINCT library) = 2"
            await self._until_rows(database, both, "both libraries run steps", numbers)
        await self._kill_until(kills)
        await cluster.wait_for_orders()
        cluster.libraries.update(dict.fromkeys(second, ROOT))
        await cluster.restart(*second)
        await cluster.wait_for_orders()
        self._configure()
        if "deploy" not in self.effects:
            cluster.versions = dict.fromkeys(SERVICES, 2)
        await cluster.restart(*SERVICES)
        self.effects["upgrade"] = bool(sagas and messages)
        self._show("upgrade")

    async def _deploy(self):
        """Deploy version 2 to one process at a time, while a step of version 1 awaits its compensation."""
        cluster = self.cluster

        async def replace(name):
            cluster.versions[name] = 2
            await cluster.restart(name)

        def is_in_stock(query):
            return any(cluster.query(shard, query) for shard in ("stock_1", "stock_2"))

        await cluster.place_until(Declined, "eve", "vase")
        await replace("stock-1")
        await replace("stock-2")
        relay = await self._relay()
        await replace(next(name for name in COORDINATORS if name != relay))
        seen = cluster.proxies[relay].seen
        await cluster.until(lambda: seen[NOTED_MESSAGE], "version 1 reads a message of version 2")
        await cluster.wait_for_orders()
        await replace(relay)
        compensated = "SELECT 1 FROM moves GROUP BY number HAVING min(version) < max(version)"
        await cluster.until(lambda: is_in_stock(compensated), "version 2 compensates a step of version 1")
        return is_in_stock("SELECT 1 FROM moves WHERE warehouse = 'east'")

    async def _lose_shard(self):
        """Keep the second shards down, with follow-ups waiting, until the first shards take over their keys."""
        cluster, names = self.cluster, ["stock-2", "payments-2"]
        for index in "12":
            await self._until_rows(
                f"stock_{index}", "SELECT 1 FROM moves WHERE change > 0", "each shard compensates"
            )
            await self._until_rows(
                f"payments_{index}", "SELECT 1 FROM holds WHERE free > 0", "each shard cancels"
            )
        held = "SELECT 1 FROM points WHERE held > 0"
        for _ in range(_ATTEMPTS):
            await self._until_rows("payments_2", held, "the second shard has an open reservation")
            await cluster.kill(*names)
            await cluster.wait_for_orders()
            # About half of these keys belong to the shards that are down.
            errors = await asyncio.gather(
                *(cluster.place(cluster.new_number(), "ada", "tea") for _ in range(8))
            )
            is_waiting = cluster.query("payments_2", held)
            await cluster.start(*names)
            if is_waiting and not any(errors):
                return True
        return False

    async def _exhaust_pool(self):
        """Commit a saga while its coordinator's pool is exhausted. An earlier fault may still abort an attempt."""
        cluster, errors = self.cluster, []
        for _ in range(_ATTEMPTS):
            number = cluster.new_number()
            try:
                was_exhausted = await cluster.orders.place_with_busy_pool(number, "ada", "tea")
            except (rpcfw.RpcError, tx.Aborted, tx.OutcomeUnknown) as error:
                errors.append(error)
                continue
            cluster.replies[number] = "committed"
            return was_exhausted
        raise Stalled(f"expected that a saga commits while the pool is exhausted, got {errors}")

    async def _pause(self):
        """Pause the relay at the start of a backlog, until the other instance has delivered that backlog."""
        for _ in range(_ATTEMPTS):
            with contextlib.suppress(Stalled):  # the paused process may hold a lock that the other one needs
                return await self._pause_once()
        return False

    async def _pause_once(self):
        cluster = self.cluster
        with contextlib.ExitStack() as paused:
            with cluster.connect("stock_1") as journal, journal.transaction():
                async with self._backlog() as key:
                    relay = await self._relay()
                    journal.execute("LOCK TABLE observed")
                goal = dict(cluster.query("orders", "SELECT * FROM counters"))[key]
                blocked = """SELECT 1 FROM pg_locks WHERE relation = 'observed'::regclass AND NOT granted
                    HAVING count(*) >= %s"""
                keys = cluster.query("orders", "SELECT DISTINCT message_key FROM rpcfw_outbox")
                await self._until_rows("stock_1", blocked, "the relay is delivering each key", len(keys))
                leases = set(cluster.query("orders", _LEASES))
                for name in [relay, *["stock-2"] * cluster.is_sharded]:
                    cluster.servers[name].stop()
                    paused.callback(cluster.servers[name].go_on)
            await cluster.until(lambda: leases - set(cluster.query("orders", _LEASES)), "the lease expires")
            await cluster.until(
                lambda: dict(cluster.query("orders", _DELIVERED))[key] >= goal,
                "the other instance delivers the backlog",
                patience_s=5 * LEASE_S,
            )
            delivered = cluster.query("orders", _DELIVERED)
            [last_arrival] = cluster.query("stock_1", "SELECT max(arrival) FROM observed")
            self._resumptions = [row + last_arrival for row in delivered]
        return True

    async def _silence(self, *triggers):
        """Silence a connection for each trigger, and wait until the work that was open then ends without a restart."""
        cluster = self.cluster
        for trigger in triggers:
            cluster.triggers.add(trigger)
            await cluster.until(lambda: not cluster.triggers, "a connection goes silent")
        work = "SELECT id FROM rpcfw_outbox UNION SELECT id FROM rpcfw_transactions WHERE delete_at IS NULL"
        waiting = set(cluster.query("orders", work))
        await cluster.until(
            lambda: waiting.isdisjoint(cluster.query("orders", work)),
            "sagas and messages finish although connections are silent",
        )
        return bool(waiting)

    async def _silence_step(self):
        return await self._silence(_STEP_WRITE)

    @contextlib.asynccontextmanager
    async def _backlog(self):
        """Reject the order service's messages until the block ends. Yield a key for which several are waiting."""
        self.cluster.query("stock_1", "INSERT INTO outages VALUES ('backlog') RETURNING 1")
        try:
            query = f"SELECT message_key FROM rpcfw_outbox GROUP BY 1 HAVING count(*) >= {_BACKLOG}"
            yield (await self._until_rows("orders", query, "messages are waiting"))[0][0]
        finally:
            self.cluster.query("stock_1", "DELETE FROM outages RETURNING 1")

    async def _relay(self):
        """Return the name of the next coordinator that reads messages from the outbox."""
        proxies = self.cluster.proxies
        for proxy in proxies.values():
            proxy.seen.clear()
        return await self.cluster.until(
            lambda: next((name for name in proxies if proxies[name].seen[MESSAGE]), None), "a relay runs"
        )

    async def _until_rows(self, database, query, expectation, *values):
        return await self.cluster.until(lambda: self.cluster.query(database, query, *values), expectation)


@contextlib.asynccontextmanager
async def shop(seed, faults=FAULTS, upgrade_from=None):
    """Yield a run with its own PostgreSQL and pgbouncer."""
    with (
        exported(upgrade_from) if upgrade_from else contextlib.nullcontext() as release,
        owned(Postgresql("--max_connections=300")) as postgresql,
        owned(Pgbouncer(postgresql, pool_size=50)) as pgbouncer,  # larger than the pools of both coordinators
    ):
        await postgresql.start()
        await pgbouncer.start()
        rng = random.Random(seed)
        run = Run(Cluster(postgresql, pgbouncer, rng), rng, faults, release)
        with run.servers:
            yield run


async def main():
    parser = argparse.ArgumentParser(
        prog="python -m tests.faults.sagas",
        description=__doc__,
        formatter_class=argparse.RawTextHelpFormatter,
    )
    parser.add_argument("--kills", type=int, default=50, help="not counting PostgreSQL and the other faults")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument(
        "--only", nargs="*", choices=FAULTS, default=FAULTS, metavar="FAULT", help="default: all"
    )
    parser.add_argument("--upgrade-from", metavar="COMMIT", help="start with the library of this commit")
    options = parser.parse_args()
    if options.kills < 0:
        parser.error("--kills must not be negative")
    logging.getLogger("rpcfw").setLevel(logging.ERROR)  # lost connections are expected
    async with shop(options.seed, options.only, options.upgrade_from) as run:
        problems = await run.play(options.kills)
        numbers = [str(row[0]) for rows in problems.values() for row in rows[:3]]
        for (state,) in run.cluster.query(
            "orders", "SELECT state FROM rpcfw_transactions WHERE id = ANY(%s)", numbers
        ):
            print(state)
    for title, counts in {
        "kills": run.cluster.kills,
        "orders": Counter(run.cluster.replies.values()),
    }.items():
        print(f"{title}: {', '.join(f'{name} {count}' for name, count in sorted(counts.items()))}")
    print(f"faults that took effect: {', '.join(filter(run.effects.get, run.effects))}")
    if run.resumed_s is not None:
        print(f"a new saga committed {run.resumed_s:.1f} s after the promotion of the standby")
    for problem, rows in problems.items():
        print(f"{problem}: {len(rows)} rows, such as {rows[:3]}")
    print(f"seed {options.seed}: the audit {'failed' if problems else 'balances'}")
    return int(bool(problems))


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
