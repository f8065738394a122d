"""Queries for table metadata: columns, keys, triggers and cascading foreign keys."""

from __future__ import annotations

from typing import NamedTuple

from examples.transactions.database import Tables


class Queries(NamedTuple):
    """Metadata queries for one SQL dialect. Each takes the lowercase table name as its parameter.

    Attributes:
        columns: lists the columns and whether each belongs to the primary key.
        cascades: lists triggers, and foreign keys that modify other rows.
        unique: lists unique indexes and their columns, except the primary key.
    """

    columns: str
    cascades: str
    unique: str


QUERIES = {
    "sqlite": Queries(
        "SELECT lower(name), pk > 0 FROM pragma_table_info(?)",
        "SELECT name FROM sqlite_master WHERE type = 'trigger' AND lower(tbl_name) = ?",
        """SELECT one.name, lower(part.name) FROM pragma_index_list(?) AS one, pragma_index_info(one.name) AS part
        WHERE one."unique" AND one.origin <> 'pk' AND part.name IS NOT NULL ORDER BY one.name, part.seqno""",
    ),
    "postgresql": Queries(
        """SELECT one.attname, COALESCE(one.attnum = ANY (key.indkey), FALSE) FROM pg_attribute AS one
        LEFT JOIN pg_index AS key ON key.indrelid = one.attrelid AND key.indisprimary
        WHERE one.attrelid = to_regclass(?) AND one.attnum > 0 AND NOT one.attisdropped ORDER BY one.attnum""",
        """WITH this AS (SELECT to_regclass(?) AS id)
        SELECT tgname FROM pg_trigger, this WHERE tgrelid = id AND NOT tgisinternal
        UNION SELECT conname FROM pg_constraint, this
        WHERE confrelid = id AND (confdeltype IN ('c', 'n', 'd') OR confupdtype IN ('c', 'n', 'd'))""",
        """SELECT one.indexrelid, part.attname FROM pg_index AS one
        JOIN pg_attribute AS part ON part.attrelid = one.indrelid AND part.attnum = ANY (one.indkey)
        WHERE one.indrelid = to_regclass(?) AND one.indisunique AND NOT one.indisprimary
        ORDER BY one.indexrelid, part.attnum""",
    ),
    "mariadb": Queries(
        """SELECT LOWER(column_name), column_key = 'PRI' FROM information_schema.columns
        WHERE table_schema = DATABASE() AND table_name = ? ORDER BY ordinal_position""",
        """WITH this AS (SELECT ? AS name)
        SELECT trigger_name FROM information_schema.triggers, this
        WHERE event_object_schema = DATABASE() AND event_object_table = name
        UNION SELECT constraint_name FROM information_schema.referential_constraints, this
        WHERE constraint_schema = DATABASE() AND referenced_table_name = name
        AND (delete_rule IN ('CASCADE', 'SET NULL') OR update_rule IN ('CASCADE', 'SET NULL'))""",
        """SELECT index_name, LOWER(column_name) FROM information_schema.statistics
        WHERE table_schema = DATABASE() AND table_name = ? AND non_unique = 0 AND index_name <> 'PRIMARY'
        ORDER BY index_name, seq_in_index""",
    ),
}
"""The queries for each `dialect`. Tables without that attribute are treated as SQLite."""


def queries(tables: Tables) -> Queries:
    """Return the metadata queries for the dialect of `tables`."""
    return QUERIES[getattr(tables, "dialect", "sqlite")]
