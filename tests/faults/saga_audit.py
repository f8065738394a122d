"""The tables of the saga shop, and their audit in SQL."""

from tests.faults.saga_shop import POINTS, PRICES, USERS

_MESSAGES = {
    "counters": "key text PRIMARY KEY, total int",
    "sent": "key text, position int, note text",
    "received": "arrival serial, key text, position int, note text",
}
_STOCK = {
    "units": "sku text, units int DEFAULT 0",
    "moves": "number text, sku text, warehouse text, change int, version int, library text",
    "shipments": "number text",
    "observed": "arrival serial, key text, position int",
    "outages": "reason text",
    **_MESSAGES,
}
_PAYMENTS = {
    "points": "name text, free int DEFAULT 0, held int DEFAULT 0",
    "holds": "number text, free int, held int",
}
TABLES = {
    "orders": {"orders": "number text, name text, sku text, cents int, library text", **_MESSAGES},
    "stock_1": _STOCK,
    "stock_2": _STOCK,
    "payments_1": _PAYMENTS,
    "payments_2": _PAYMENTS,
    "provider": {"ledger": "key text PRIMARY KEY, number text, cents int, payer text"},
}
"""The columns of each table, by database. Balances start at zero. The audit adds the database as the column `shard`."""
_ROWS = {"units": PRICES, "points": USERS}
_NOTES = {
    "replies": "number text, reply text",
    "effects": "effect text, happened bool",
    "resumptions": "key text, delivered int, last_arrival int",
}
"""The tables that hold the observations of the run."""


def _differences(first, second):
    return f"(({first}) EXCEPT ALL ({second})) UNION ALL (({second}) EXCEPT ALL ({first}))"


CHECKS = {
    "acknowledged orders are missing": "SELECT number FROM replies WHERE reply = 'committed' "
    "EXCEPT SELECT number FROM orders",
    "rejected orders exist": "SELECT number FROM replies JOIN orders USING (number) WHERE reply = 'aborted'",
    "charges differ from orders": _differences(
        "SELECT number, cents FROM orders",
        "SELECT number, sum(cents) FROM ledger GROUP BY 1, payer HAVING sum(cents) <> 0",
    ),
    "stock movements differ from orders": _differences(
        "SELECT number, sku, -1 FROM orders",
        "SELECT number, sku, sum(change) FROM moves GROUP BY 1, 2, warehouse, shard HAVING sum(change) <> 0",
    ),
    "a step ran twice": "SELECT number FROM moves GROUP BY number, change HAVING count(*) > 1 "
    "UNION ALL SELECT number FROM holds GROUP BY number, held HAVING count(*) > 1",
    "stock levels differ from orders": _differences(
        "SELECT moves.shard, sku, -count(*) FROM orders JOIN moves USING (number, sku) GROUP BY 1, 2",
        "SELECT shard, sku, units FROM units WHERE units <> 0",
    ),
    "reservations differ from orders": _differences(
        f"SELECT number, -{POINTS}, 0 FROM orders",
        "SELECT number, sum(free), sum(held) FROM holds GROUP BY 1, shard "
        "HAVING sum(free) <> 0 OR sum(held) <> 0",
    ),
    "points differ from orders": _differences(
        f"SELECT holds.shard, name, -{POINTS} * count(*), 0 FROM orders JOIN holds USING (number) "
        "WHERE held > 0 GROUP BY 1, 2",
        "SELECT shard, name, free, held FROM points WHERE free <> 0 OR held <> 0",
    ),
    "shipments differ from orders": _differences("SELECT number FROM orders", "SELECT number FROM shipments"),
    "messages are lost or duplicated": _differences(
        "SELECT key, position FROM sent", "SELECT key, position FROM received"
    ),
    "messages have changed": "SELECT key, position, sent.note, received.note "
    "FROM sent JOIN received USING (key, position) WHERE sent.note <> received.note",
    "messages are out of order": """SELECT key, position FROM (
        SELECT *, lag(position) OVER (PARTITION BY key ORDER BY arrival) AS previous FROM received
    ) AS pairs WHERE position < previous""",
    "the sink without an inbox missed messages": "SELECT key, position FROM sent WHERE shard = 'orders' "
    "EXCEPT SELECT key, position FROM observed",
    # One message of each key may have been on its way when the relay was paused.
    "a paused relay delivered old messages": """SELECT key, count(*) FROM resumptions JOIN observed USING (key)
        WHERE arrival > last_arrival AND position <= delivered GROUP BY key HAVING count(*) > 1""",
    "faults never took effect": "SELECT effect FROM effects WHERE NOT happened",
}
"""Queries that must return no rows."""
_UNFINISHED = """SELECT id, error FROM rpcfw_transactions WHERE delete_at IS NULL
    UNION ALL SELECT id, error FROM rpcfw_outbox
    UNION ALL SELECT transaction_id, state FROM rpcfw_steps
        WHERE transaction_id LIKE 'order-%' AND (delete_at IS NULL OR state = 'running')"""


def create_databases(connect):
    """Create the shop's databases and tables. The library creates its own tables."""
    for database, tables in TABLES.items():
        with connect("postgres") as connection:
            connection.execute(f"CREATE DATABASE {database}")
        with connect(database) as connection:
            for table, columns in tables.items():
                connection.execute(f"CREATE TABLE {table} ({columns})")
                if table in _ROWS:
                    connection.execute(f"INSERT INTO {table} SELECT unnest(%s::text[])", [list(_ROWS[table])])


def unfinished(connect):
    """Yield the transactions, messages and steps that have not ended."""
    for database in TABLES:
        with connect(database) as connection:
            [is_used] = connection.execute("SELECT to_regclass('rpcfw_steps')").fetchone()
            rows = connection.execute(_UNFINISHED).fetchall() if is_used else []
        yield from rows


def audit(connect, **notes):
    """Copy all tables and the run's observations into one session, and return the checks that fail there."""
    with connect("postgres") as session:
        for database, tables in TABLES.items():
            with connect(database) as source:
                for table, columns in tables.items():
                    rows = source.execute(f"SELECT *, current_database() FROM {table}")
                    _copy(session, table, f"{columns}, shard text", rows)
        for table, columns in _NOTES.items():
            _copy(session, table, columns, notes[table])
        found = {problem: session.execute(query).fetchall() for problem, query in CHECKS.items()}
    found["transactions or messages are unfinished"] = list(unfinished(connect))
    return {problem: rows for problem, rows in found.items() if rows}


def _copy(session, table, columns, rows):
    session.execute(f"CREATE TEMP TABLE IF NOT EXISTS {table} ({columns})")
    with session.cursor().copy(f"COPY {table} FROM STDIN") as copy:
        for row in rows:
            copy.write_row(row)
