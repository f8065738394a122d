"""AT on SQLite, PostgreSQL and MariaDB: an undo restores every column exactly, or the statement is rejected."""

from __future__ import annotations

import contextlib
import json

import pytest

from examples.transactions import undo
from examples.transactions.database import database_at
from examples.transactions.recorder import Recorder
from examples.transactions.statements import Unsupported
from tests.examples.transactions.database_servers import SERVERS

UUID = "123e4567-e89b-12d3-a456-426614174000"
COMMON = {
    "NUMERIC(30,8)": "1234567890123456789.12345678",
    "BOOLEAN": "TRUE",
    "UUID": f"'{UUID}'",
    "DATE": "'2024-02-29'",
    "TIME(6)": "'01:02:03.000004'",
    "TIMESTAMP(6)": "'2024-02-29 01:02:03.000004'",
    "FLOAT(24)": "1.2345678",
    "DOUBLE PRECISION": "0.30000000000000004",
    "JSON": """'{"hex": 1.10}'""",
    "INTEGER GENERATED ALWAYS AS (n * 2) STORED": None,
}
COLUMNS = {
    "sqlite": COMMON | {"BLOB": "x'00ff'"},
    "postgresql": COMMON
    | {
        "JSONB": """'{"a": [1.10, null]}'""",
        "TIMESTAMPTZ": "'infinity'",
        "INTERVAL": "'1 month 2 days'",
        "INTEGER[]": "'{1,NULL}'",
        "BYTEA": "decode('00ff', 'hex')",
        "INTEGER GENERATED ALWAYS AS IDENTITY": None,
    },
    "mariadb": COMMON
    | {
        "BLOB": "x'00ff'",
        "BIT(9)": "257",
        "DATETIME(6) ON UPDATE CURRENT_TIMESTAMP(6)": "'2024-02-29 01:02:03'",
        "SET('a', 'b')": "'a,b'",
    },
}
"""Column types, each with a value unless the database provides it."""


@pytest.fixture(params=["sqlite", *SERVERS])
def dialect(request):
    return request.param


@pytest.fixture
def run(dialect, request):
    """Return a function that creates tables and calls a function in a transaction."""
    url = ":memory:" if dialect == "sqlite" else request.getfixturevalue(dialect).new_url()

    async def run(work, *schema):
        database = database_at(url, [undo.TABLE, *schema])
        try:
            await database.transact(work)
        finally:
            await database.close()

    return run


@contextlib.contextmanager
def undone(tables, query):
    """Record the block's changes, and check that the undo restores the query's result."""
    before, recorder = tables.rows(query), Recorder(tables)
    yield recorder
    assert tables.rows(query) != before
    undo.write(tables, "at-1", "a", recorder.changes)
    assert undo.undo(tables, "at-1") == ""
    assert tables.rows(query) == before


@pytest.mark.parametrize("kind", ["UPDATE", "DELETE", "INSERT"])
async def test_undo_restores_columns_of_every_type_exactly(run, dialect, kind):
    types = {f"c{number}": type for number, type in enumerate(COLUMNS[dialect])}
    values = {name: value for name, type in types.items() if (value := COLUMNS[dialect][type])}
    insert = f"INSERT INTO item (id, n, {', '.join(values)}) VALUES (?, 5, {', '.join(values.values())})"
    exact = {"sqlite": "quote({})", "postgresql": "{}::text", "mariadb": "HEX(CONCAT({}))"}[dialect]
    query = f"SELECT n, CAST(c6 * 1e9 AS INTEGER), {', '.join(map(exact.format, types))} FROM item"

    def work(tables):
        tables.run(insert, 1)
        with undone(tables, query) as recorder:
            if kind == "UPDATE":
                recorder.run("UPDATE item SET n = 4, c0 = c0 + 1, c1 = FALSE WHERE id = ?", 1)
            else:
                recorder.run(*((insert, 2) if kind == "INSERT" else ("DELETE FROM item",)))

    columns = ", ".join(f"{name} {type}" for name, type in types.items())
    await run(work, f"CREATE TABLE item (id INTEGER PRIMARY KEY, n INTEGER, {columns})")


@pytest.mark.parametrize(
    ("type", "keys"),
    [
        ("UUID", [UUID[:-1] + digit for digit in "123"]),
        ("TIMESTAMP(6)", [f"2024-02-29 01:02:03.00000{digit}" for digit in "123"]),
        ("NUMERIC(30,0)", [f"123456789012345678{digit}" for digit in "123"]),
    ],
)
async def test_rows_are_found_by_keys_of_any_type(run, type, keys):
    def work(tables):
        tables.add("item", id=keys[0], n=0)
        with undone(tables, "SELECT id, n FROM item") as recorder:
            recorder.run("INSERT INTO item VALUES (?, 1)", keys[1])
            recorder.add("item", id=keys[2], n=2)
            recorder.run("UPDATE item SET n = 7 WHERE n = 1")
            recorder.run("DELETE FROM item WHERE n = 0")
            assert len(recorder.locks) == 3

    await run(work, f"CREATE TABLE item (id {type} PRIMARY KEY, n INTEGER)")


async def test_quoted_names_keep_their_case(run):
    def work(tables):
        tables.run('INSERT INTO "Order Line" VALUES (1, 5, 1), (2, 5, 2)')
        with undone(tables, 'SELECT * FROM "Order Line" ORDER BY 1') as recorder:
            recorder.run('UPDATE "Order Line" SET "Größe" = 6, PLAIN = 9 WHERE "Id" = 1')
            recorder.run('DELETE FROM "Order Line" WHERE "Id" = 2')
            recorder.run('INSERT INTO "Order Line" ("Id", "Größe") VALUES (3, 1)')
            assert recorder.add('"Order Line"', **{'"Id"': 4})
            assert recorder.rows('SELECT plain FROM "Order Line" WHERE "Id" = 1 FOR UPDATE') == [(9,)]

    await run(
        work, 'CREATE TABLE "Order Line" ("Id" INTEGER PRIMARY KEY, "Größe" INTEGER, Plain INTEGER UNIQUE)'
    )


async def test_a_query_that_writes_is_rejected_before_it_runs(run):
    def work(tables):
        for query in [
            "UPDATE item SET n = 0 RETURNING n",
            "WITH one AS (UPDATE item SET n = 0 RETURNING n) SELECT * FROM one",
            "WITH one AS (DELETE FROM item RETURNING n) SELECT * FROM one",
            "WITH one AS (INSERT INTO item VALUES (2, 2) RETURNING n) SELECT * FROM one",
            "SELECT * INTO other FROM item",
            "SELECT 1; TRUNCATE item",
            "SELECT 'unterminated",
        ]:
            with pytest.raises(Unsupported, match="cannot be part of"):
                Recorder(tables).rows(query)
        assert Recorder(tables).rows("SELECT n AS \"update\", 'delete;' FROM item;") == [(5, "delete;")]

    await run(work, "CREATE TABLE item (id INTEGER PRIMARY KEY, n INTEGER)", "INSERT INTO item VALUES (1, 5)")


@pytest.mark.parametrize("dialect", SERVERS[:1])
async def test_a_stored_function_that_may_write_is_rejected(run):
    def work(tables):
        with pytest.raises(Unsupported, match="the function wipe may change rows"):
            Recorder(tables).rows("SELECT WIPE()")
        assert Recorder(tables).rows("SELECT COUNT(*) FROM item") == [(0,)]

    body = "LANGUAGE SQL AS 'DELETE FROM item; SELECT 1'"
    await run(
        work, "CREATE TABLE item (id INTEGER PRIMARY KEY)", f"CREATE FUNCTION wipe() RETURNS INTEGER {body}"
    )


TREE = """CREATE TABLE node (
    id INTEGER PRIMARY KEY, parent INTEGER, place INTEGER UNIQUE, FOREIGN KEY (parent) REFERENCES node (id)
)"""


async def test_rows_that_depend_on_each_other_must_be_changed_one_at_a_time(run):
    def work(tables):
        tables.run("INSERT INTO node VALUES (2, NULL, 3), (3, 2, 2), (4, 2, 1), (9, NULL, 7), (8, 9, 8)")
        for statement in [
            "INSERT INTO node VALUES (5, 5, NULL)",
            "INSERT INTO node VALUES (6, NULL, NULL), (5, 6, NULL)",
            "DELETE FROM node WHERE id > 7",
            "UPDATE node SET place = CASE id WHEN 2 THEN 10 ELSE 3 END WHERE id IN (2, 3)",
        ]:
            tables.run("SAVEPOINT one")
            recorder = Recorder(tables)
            with pytest.raises(Unsupported, match="Change one row at a time"):
                recorder.run(statement)
            assert recorder.refused
            tables.run("ROLLBACK TO SAVEPOINT one")
        with undone(tables, "SELECT * FROM node ORDER BY 1") as recorder:
            recorder.run("DELETE FROM node WHERE parent = 2")
            recorder.run("UPDATE node SET parent = id")

    await run(work, TREE)


async def test_a_reference_locks_its_parent_so_that_both_can_be_undone(run):
    def work(tables):
        parent, child = Recorder(tables), Recorder(tables)
        parent.run("INSERT INTO parent VALUES (1, 2)")
        child.run("INSERT INTO child VALUES (7, 2, 1)")
        assert parent.locks & child.locks == {"parent [2, 1]"}

    await run(
        work,
        "CREATE TABLE parent (a INTEGER, b INTEGER, PRIMARY KEY (b, a))",
        "CREATE TABLE child (id INT PRIMARY KEY, x INT, y INT, FOREIGN KEY (x, y) REFERENCES parent (b, a))",
    )


@pytest.mark.parametrize("dialect", ["sqlite", SERVERS[0]])
@pytest.mark.parametrize("index", ["(abs(n))", "(n) WHERE id > 0"])
async def test_changes_under_a_computed_unique_index_share_a_lock(run, index):
    def work(tables):
        one, other = Recorder(tables), Recorder(tables)
        one.run("INSERT INTO item VALUES (1, 1), (2, 2)")
        other.run("INSERT INTO item VALUES (3, 3)")
        assert one.locks & other.locks == {"item"}

    await run(
        work, "CREATE TABLE item (id INT PRIMARY KEY, n INT)", f"CREATE UNIQUE INDEX one ON item {index}"
    )


@pytest.mark.parametrize("action", ["ON DELETE CASCADE", "ON UPDATE SET NULL"])
async def test_a_cascading_foreign_key_is_rejected(run, action):
    def work(tables):
        with pytest.raises(Unsupported, match=r"foreign key .* may change other rows"):
            Recorder(tables).run("DELETE FROM node")

    await run(work, TREE.replace("node (id)", f"node (id) {action}"))


@pytest.mark.parametrize("dialect", SERVERS[:1])
async def test_an_identity_key_is_restored_but_never_generated(run):
    def work(tables):
        tables.run("INSERT INTO item (n) VALUES (1), (2)")
        with undone(tables, "SELECT * FROM item ORDER BY 1") as recorder:
            recorder.run("UPDATE item SET n = n + 1")
            recorder.run("DELETE FROM item WHERE id = 1")
            with pytest.raises(Unsupported, match="Provide the key"):
                recorder.run("INSERT INTO item VALUES (DEFAULT, 1)")

    await run(work, "CREATE TABLE item (id INTEGER GENERATED ALWAYS AS IDENTITY PRIMARY KEY, n INTEGER)")


async def test_a_record_without_casts_is_undone(run):
    def work(tables):
        changes = json.dumps([["item", ["id"], ["id", "n"], [1, 2.5], [1, 1.5]]])
        tables.add("undo_records", gid="at-1", number=1, branch="a", changes=changes)
        assert undo.undo(tables, "at-1") == ""
        assert tables.rows("SELECT n FROM item") == [(2.5,)]

    await run(
        work, "CREATE TABLE item (id INT PRIMARY KEY, n NUMERIC(5,2))", "INSERT INTO item VALUES (1, 1.5)"
    )
