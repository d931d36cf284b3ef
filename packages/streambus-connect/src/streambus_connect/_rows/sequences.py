"""The sequences that supply a PostgreSQL database's columns, for a cutover. Pure."""

from __future__ import annotations

from msgspec import Struct

SEQUENCES = """
    SELECT n.nspname AS schema, t.relname AS table, attname AS column, t.oid,
        seqrelid::regclass::text AS name, seqincrement AS increment,
        count(*) FILTER (WHERE NOT t.relispartition) OVER (PARTITION BY seqrelid) > 1 AS is_shared,
        CASE WHEN has_sequence_privilege(seqrelid, 'SELECT, USAGE')
            THEN pg_sequence_last_value(seqrelid) END AS last,
        has_sequence_privilege(seqrelid, 'SELECT') AND has_schema_privilege(
            (SELECT relnamespace FROM pg_class WHERE oid = seqrelid), 'USAGE') AS is_selectable
    FROM (
        SELECT refobjid, refobjsubid, objid FROM pg_depend
        WHERE classid = 'pg_class'::regclass AND refclassid = classid AND deptype IN ('a', 'i')
        UNION SELECT adrelid, adnum, refobjid FROM pg_attrdef d
        JOIN pg_depend ON (classid, objid, refclassid) = (d.tableoid, d.oid, 'pg_class'::regclass)
    ) uses (attrelid, attnum, seqrelid)
    JOIN pg_sequence USING (seqrelid) JOIN pg_attribute USING (attrelid, attnum)
    JOIN pg_class t ON t.oid = attrelid JOIN pg_namespace n ON n.oid = t.relnamespace
    WHERE t.relpersistence <> 't' ORDER BY 1, 2, attnum
"""


class Sequence(Struct):
    """A sequence and one of its columns.

    Attributes:
        schema: The table's schema.
        table: The table's name.
        column: The column's name.
        oid: The table's OID.
        name: The sequence's name as SQL.
        increment: Its step, which may be negative.
        is_shared: Whether it supplies other columns too, apart from those of partitions.
        last: The value before its next one; None without the privilege to read it, and if
            it was not used since its start or restart.
        is_selectable: Whether the user may select from it.
    """

    schema: str
    table: str
    column: str
    oid: int
    name: str
    increment: int
    is_shared: bool
    last: int | None
    is_selectable: bool
