"""Undo records: changed rows are restored, unless another writer has modified them since."""

from __future__ import annotations

import contextlib
import random
import sqlite3
import sys
from typing import Any

import pytest

from examples.transactions import undo
from examples.transactions.database import SqliteDatabase, Tables
from examples.transactions.recorder import Recorder
from examples.transactions.statements import Unsupported, read

SCHEMA = (
    undo.TABLE,
    "CREATE TABLE IF NOT EXISTS things (place TEXT, number INTEGER, a, b REAL, PRIMARY KEY (place, number))",
    "CREATE TABLE IF NOT EXISTS people (name TEXT PRIMARY KEY, age INTEGER UNIQUE)",
    "CREATE TABLE IF NOT EXISTS notes (text TEXT)",
)
VALUES = [None, 0, -1, 2**62, 1.5, float("inf"), 'it"s', "\0é", b"", b"\xff\0", ""]


def change(tables: Tables, rng: random.Random) -> None:
    """Run a statement at random, on rows that may be there or not."""
    place, number, value = rng.choice("xyz"), rng.randrange(6), rng.choice(VALUES)
    statement, values = rng.choice(
        [
            (
                "INSERT INTO things VALUES (?, ?, ?, 1), (lower('X'), -?, 0, 2) ON CONFLICT DO NOTHING",
                (place, number, value, number),
            ),
            (
                "INSERT INTO things (b, number, place) VALUES (?, ?, ?) ON CONFLICT DO NOTHING",
                (2, number, place),
            ),
            ("UPDATE things SET a = ? WHERE place = ? AND number >= ?", (value, place, number)),
            ("UPDATE Things AS t SET B = b + ?, a = number WHERE t.number IN (?, ?) -- ?", (1, number, 1)),
            ("UPDATE things SET b = (SELECT COUNT(*) FROM things WHERE a = ?)", (value,)),
            ("DELETE FROM things WHERE number = ? OR a IS ?;", (number, value)),
            ("INSERT INTO people VALUES (?, ?) ON CONFLICT DO NOTHING", (place, number)),
            ("UPDATE people SET age = age + 10 WHERE name = ?", (place,)),
            ("DELETE FROM people WHERE age < ?", (number,)),
        ]
    )
    with contextlib.suppress(sqlite3.IntegrityError):  # two of the same age
        tables.run(statement, *values)


def content(tables: Tables) -> list[Any]:
    return [
        tables.rows(f"SELECT * FROM {table} ORDER BY 1, 2") for table in ("things", "people", "undo_records")
    ]


async def test_undoing_random_statements_restores_the_original_rows() -> None:
    def play(tables: Tables) -> None:
        for seed in range(150):
            print("seed", seed)
            rng = random.Random(seed)
            for _ in range(rng.randrange(5)):
                change(tables, rng)
            before = content(tables)
            for branch in "ab":
                recorder = Recorder(tables)
                for _ in range(rng.randrange(1, 6)):
                    change(recorder, rng)
                undo.write(tables, "at-1", branch, recorder.changes)
            assert undo.undo(tables, "at-1") == ""
            assert content(tables) == before

    database = SqliteDatabase(":memory:", SCHEMA)
    await database.transact(play)
    await database.close()


async def test_rows_changed_by_another_writer_are_not_overwritten() -> None:
    def play(tables: Tables) -> None:
        for name in ("ada", "ben"):
            tables.add("people", name=name, age=1 if name == "ada" else 2)
        recorder = Recorder(tables)
        recorder.run("UPDATE people SET age = age + 40")
        recorder.run("UPDATE people SET age = age + 2")
        undo.write(tables, "at-1", "a", recorder.changes)
        tables.run("UPDATE people SET age = 18 WHERE name = 'ben'")
        assert undo.undo(tables, "at-1").startswith('people ["ben"] was changed by another writer')
        assert tables.rows("SELECT * FROM people") == [("ada", 43), ("ben", 18)]
        tables.run("UPDATE people SET age = 2 WHERE name = 'ben'")  # as it was before
        assert undo.undo(tables, "at-1") == ""
        assert tables.rows("SELECT * FROM people") == [("ada", 1), ("ben", 2)]

    database = SqliteDatabase(":memory:", SCHEMA)
    await database.transact(play)
    await database.close()


REFUSED = {
    "REPLACE INTO people VALUES ('ada', 1)": "does not start with one of SELECT, INSERT, UPDATE, DELETE",
    "INSERT OR REPLACE INTO people VALUES ('ada', 1)": "UPDATE the row or, if there is none, INSERT it",
    "INSERT INTO people VALUES ('ada', 1) ON CONFLICT (name) DO UPDATE SET age = 1": "Use ON CONFLICT DO NOTHING",
    "INSERT INTO people SELECT text, 1 FROM notes": "it has no VALUES",
    "INSERT INTO people (age) VALUES (1)": "Provide the key of each new row",
    "INSERT INTO people VALUES (hex(randomblob(8)), 1)": "Pass the keys of new rows as values",
    "INSERT INTO people VALUES ('ada')": "Provide one value per column",
    "UPDATE people SET name = 'ben'": "it sets name",
    "UPDATE things SET rowid = 7": "it sets rowid",
    "UPDATE things SET a = 1 WHERE random() > 0": "is not deterministic",
    "UPDATE people SET age = 1 FROM things WHERE place = name": "SELECT what it needs from other tables first",
    "UPDATE notes SET text = 'x'": "notes has no primary key",
    "DELETE FROM people RETURNING age": "it has RETURNING",
    "DELETE FROM people; DELETE FROM things": "Run them one by one",
    "WITH one AS (SELECT 1) DELETE FROM people": "it has WITH",
    "DELETE FROM people WHERE (": "cannot be parsed",
    "DELETE FROM watched": "the trigger spy may change other rows",
    "SELECT 1": "Use `rows` instead",
}
"""Statements, and what is said of them."""


async def test_a_statement_that_cannot_be_undone_is_rejected_with_an_alternative() -> None:
    def play(tables: Tables) -> None:
        before = content(tables)
        for statement, why in REFUSED.items():
            tables.run("SAVEPOINT one")
            with pytest.raises(Unsupported) as refused:
                Recorder(tables).run(statement)
            assert repr(statement) in str(refused.value)
            assert why in str(refused.value)
            tables.run("ROLLBACK TO SAVEPOINT one")
        assert Recorder(tables).rows("WITH one AS (SELECT 1 AS a) SELECT a FROM one") == [(1,)]
        with pytest.raises(Unsupported, match="Use `run` instead"):
            Recorder(tables).rows("DELETE FROM people")
        with pytest.raises(Unsupported, match="it has a join"):
            Recorder(tables).rows("SELECT * FROM people, things FOR UPDATE")
        assert content(tables) == before

    watched = (
        "CREATE TABLE IF NOT EXISTS watched (id INTEGER PRIMARY KEY)",
        "CREATE TRIGGER IF NOT EXISTS spy AFTER DELETE ON watched BEGIN DELETE FROM notes; END",
    )
    database = SqliteDatabase(":memory:", SCHEMA + watched)
    await database.transact(play)
    await database.close()


def test_the_error_for_a_missing_parser_names_its_package(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "sqlglot", None)
    with pytest.raises(ImportError, match="pip install sqlglot"):
        read("DELETE FROM never_parsed_before")
