"""Queries for table metadata: columns, keys, and anything that changes rows as a side effect."""

from typing import NamedTuple


class Queries(NamedTuple):
    """Metadata queries for one SQL dialect. Pass the table name for every placeholder.

    Attributes:
        columns: lists the table's name, each column, whether it is in the primary key, and its cast and kind.
        cascades: lists triggers, cascading foreign keys, and other causes of changes that cannot be recorded.
        constraints: lists the columns of unique indexes and of both ends of foreign keys: an ID, the parent table,
            whether the values are unique, the column (NULL for a partial or expression index), and its position.
    """

    columns: str
    cascades: str
    constraints: str


QUERIES = {
    "sqlite": Queries(
        "SELECT lower(?), name, pk > 0, '', iif(hidden > 1, 'generated', '') FROM pragma_table_xinfo(?)",
        """SELECT 'the ' || type || ' ' || name FROM sqlite_master
        WHERE lower(tbl_name) = ? AND (type = 'trigger' OR sql LIKE '%ON CONFLICT REPLACE%')
        UNION SELECT 'a foreign key of ' || name FROM sqlite_master, pragma_foreign_key_list(name)
        WHERE lower("table") = ? AND (on_delete GLOB '[CS]*' OR on_update GLOB '[CS]*')""",  # CASCADE, SET
        """WITH links AS (SELECT lower(name) AS child, lower("table") AS parent, id, seq, "from", "to"
        FROM sqlite_master, pragma_foreign_key_list(name))
        SELECT one.name, '', 1, iif(partial, NULL, part.name), seqno FROM pragma_index_list(?) AS one,
        pragma_index_info(one.name) AS part WHERE "unique" AND origin <> 'pk'
        UNION SELECT id, parent, 0, "from", seq FROM links WHERE child = ?
        UNION SELECT child || id, parent, 1, name, seq FROM links, pragma_table_xinfo(?)
        WHERE parent = ? AND coalesce(lower("to") = lower(name), pk = seq + 1) ORDER BY 5""",
    ),
    "postgresql": Queries(
        """SELECT relname, attname, COALESCE(attnum = ANY (indkey), FALSE),
        CASE WHEN atttypid = ANY ('{int2,int4,int8,text,varchar,bytea}'::regtype[]) THEN '' ELSE 'TEXT' END,
        CASE WHEN attgenerated <> '' THEN 'generated' WHEN attidentity = 'a' THEN 'identity' ELSE '' END
        FROM pg_attribute JOIN pg_class ON oid = attrelid LEFT JOIN pg_index ON indrelid = oid AND indisprimary
        WHERE oid = to_regclass(quote_ident(?)) AND attnum > 0 AND NOT attisdropped ORDER BY attnum""",
        """WITH this AS (SELECT to_regclass(quote_ident(?)) AS id)
        SELECT 'the trigger ' || tgname FROM pg_trigger, this WHERE tgrelid = id AND NOT tgisinternal
        UNION SELECT 'the rule ' || rulename FROM pg_rewrite, this WHERE ev_class = id
        UNION SELECT 'the foreign key ' || conname FROM pg_constraint, this
        WHERE confrelid = id AND (confdeltype IN ('c', 'n', 'd') OR confupdtype IN ('c', 'n', 'd'))""",
        """WITH this AS (SELECT to_regclass(quote_ident(?)) AS id)
        SELECT indexrelid, '', TRUE, CASE WHEN indexprs IS NULL AND indpred IS NULL THEN attname END, attnum
        FROM this, pg_index LEFT JOIN pg_attribute ON attrelid = indrelid AND attnum = ANY (indkey[:indnkeyatts - 1])
        WHERE indrelid = id AND indisunique AND NOT indisprimary
        UNION SELECT link.oid, relname, is_parent, attname, array_position(numbers, attnum) FROM this, pg_attribute,
        pg_class, pg_constraint AS link, LATERAL (VALUES (conrelid, conkey, FALSE), (confrelid, confkey, TRUE))
        AS side (owner, numbers, is_parent)
        WHERE pg_class.oid = confrelid AND owner = id AND attrelid = id AND attnum = ANY (numbers) ORDER BY 5""",
    ),
    "mariadb": Queries(
        """SELECT table_name, column_name, column_key = 'PRI',
        CASE WHEN data_type = 'float' THEN 'DOUBLE' WHEN data_type = 'bit' THEN 'UNSIGNED'
        WHEN data_type IN ('decimal', 'date', 'time', 'datetime', 'timestamp') THEN 'CHAR' ELSE '' END,
        IF(is_generated = 'ALWAYS', 'generated', '') FROM information_schema.columns
        WHERE table_schema = DATABASE() AND table_name = ? ORDER BY ordinal_position""",
        """SELECT 'the trigger ' || trigger_name FROM information_schema.triggers
        WHERE event_object_schema = DATABASE() AND event_object_table = ?
        UNION SELECT 'the foreign key ' || constraint_name FROM information_schema.referential_constraints
        WHERE constraint_schema = DATABASE() AND referenced_table_name = ?
        AND (delete_rule IN ('CASCADE', 'SET NULL') OR update_rule IN ('CASCADE', 'SET NULL'))""",
        """WITH links AS (SELECT *, table_name || constraint_name AS id, referenced_table_name AS parent
        FROM information_schema.key_column_usage WHERE table_schema = DATABASE() AND referenced_table_name <> '')
        SELECT index_name, '', 1, IF(sub_part IS NULL, column_name, NULL), seq_in_index
        FROM information_schema.statistics
        WHERE table_schema = DATABASE() AND table_name = ? AND non_unique = 0 AND index_name <> 'PRIMARY'
        UNION SELECT id, parent, 0, column_name, ordinal_position FROM links WHERE table_name = ?
        UNION SELECT id, parent, 1, referenced_column_name, ordinal_position FROM links WHERE parent = ? ORDER BY 5""",
    ),
}
"""The queries for each `dialect`. Tables without that attribute are treated as SQLite."""
WRITERS = r"""SELECT proname FROM pg_proc JOIN pg_language ON pg_language.oid = prolang WHERE pg_proc.oid >= 16384
    AND provolatile = 'v' AND lanname <> 'c' AND ? ~* ('\m' || regexp_replace(proname, '\W', '.', 'g') || '"? *[(]')"""
"""Lists the user-defined PostgreSQL functions that a statement calls and that may change rows."""
