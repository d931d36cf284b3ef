"""The sink's connection, and the description of a table from the catalog."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, NamedTuple

import psycopg

from streambus_connect._plugin import Finding
from streambus_connect.errors import OutageError

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from streambus_connect._sql.settings import SqlSettings

_SETUP = """
SET TRANSACTION ISOLATION LEVEL READ COMMITTED; SET CONSTRAINTS ALL DEFERRED;
SET LOCAL statement_timeout = {0}; SET LOCAL idle_in_transaction_session_timeout = {0};
SET LOCAL timezone = 'UTC'; SET LOCAL datestyle = 'ISO'; SET LOCAL intervalstyle = 'postgres';
SET LOCAL extra_float_digits = 3; SET LOCAL row_security = off; SET LOCAL jit = off;
SET LOCAL array_nulls = on; SET LOCAL standard_conforming_strings = on;
SELECT set_config('lock_timeout', ({0} * 0.9)::int::text, true)
    WHERE current_setting('lock_timeout') = '0'
"""
_COLUMNS = """
WITH RECURSIVE inner_type (attnum, depth, oid, modifier, delimiter) AS (
    SELECT attnum, 0, atttypid, atttypmod, NULL::text FROM pg_attribute
    WHERE attrelid = to_regclass($1) AND attnum > 0 AND NOT attisdropped
  UNION ALL
    SELECT attnum, depth + 1, coalesce(nullif(typbasetype, 0), typelem),
        greatest(modifier, typtypmod), CASE typtype WHEN 'd' THEN delimiter ELSE typdelim::text END
    FROM inner_type JOIN pg_type USING (oid)
    WHERE typtype = 'd' OR (typinput = 'array_in'::regproc AND delimiter IS NULL))
SELECT DISTINCT ON (attnum) attname, format_type(atttypid, atttypmod),
    CASE typtype WHEN 'b' THEN typname ELSE '' END, modifier, delimiter,
    attgenerated <> '', attidentity = 'a', attnotnull AND NOT atthasdef AND attidentity = '',
    nullif(typrelid, 0)::regclass::text, (
        SELECT s.typname FROM pg_range JOIN pg_type s ON s.oid = rngsubtype
        WHERE inner_type.oid IN (rngtypid, rngmultitypid)), attnotnull
FROM inner_type JOIN pg_type USING (oid) JOIN pg_attribute USING (attnum)
WHERE attrelid = to_regclass($1) ORDER BY attnum, depth DESC
"""
_INDEXES = """
SELECT array(
    SELECT attname::text FROM pg_attribute
    WHERE attrelid = indrelid AND attnum = ANY (indkey[0:indnkeyatts - 1])
        AND indpred IS NULL AND indexprs IS NULL ORDER BY attnum), indisprimary, indimmediate
FROM pg_index WHERE indrelid = to_regclass($1) AND indisunique AND indisvalid
"""
_TRAITS = """
SELECT relkind = 'r', relkind <> 'v' AND (has_rules AND NOT (relkind = 'r' AND relhassubclass)
  OR EXISTS (
    SELECT FROM pg_trigger WHERE tgenabled IN ('O', 'R')
        AND tgrelid = ANY (c.oid || array(SELECT relid::oid FROM pg_partition_tree(c.oid)))
)), relkind = 'r' AND relhassubclass AND NOT relhasrules
    AND NOT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = c.oid AND tgenabled IN ('A', 'R'))
    AND NOT EXISTS (SELECT FROM pg_extension WHERE extname = 'timescaledb'), has_rules
FROM pg_class c,
    LATERAL (SELECT EXISTS (SELECT FROM pg_rewrite WHERE ev_class = c.oid)) r(has_rules)
WHERE oid = to_regclass($1)
"""
_UNLIMITED = {"name": "text", "char": "text", "money": "numeric", "bit": "varbit"}
_HAVE_LIMITS = ("numeric", "varchar", "bpchar", "varbit", "time", "interval")


def quoted(names: Iterable[str], separator: str = ", ") -> str:
    """Names as SQL identifiers."""
    return separator.join('"' + each.replace('"', '""') + '"' for each in names)


class Column(NamedTuple):
    """A column. ``base`` and ``modifier`` describe its type within domains and arrays.

    ``base`` is empty for an enum, composite or range, which a user may name like a built-in type.
    ``composite`` is a composite's name as SQL, and ``subtype`` the type of a range's bounds.
    """

    name: str
    declared: str
    base: str
    modifier: int
    delimiter: str | None
    is_generated: bool
    is_always_identity: bool
    is_required: bool
    composite: str | None
    subtype: str | None
    is_not_null: bool = False

    @property
    def value(self) -> str:
        """SQL that converts the text of this column's field. It may round or truncate."""
        via = f"::numeric{'[]' * bool(self.delimiter)}" if self.base == "money" else ""
        return f"{quoted([self.name])}{via}::{self.declared}"

    @property
    def changes_value(self) -> str | None:
        """SQL that tells whether `value` has rounded or truncated; None if it never does."""
        is_limited = self.modifier >= 0 and self.base.startswith(_HAVE_LIMITS)
        if not is_limited and self.base not in _UNLIMITED:
            return None
        unlimited = quoted([_UNLIMITED.get(self.base, self.base)]) + "[]" * bool(self.delimiter)
        return f"{self.value}::{unlimited} <> {quoted([self.name])}::{unlimited}"


class Index(NamedTuple):
    """A unique index. It has no ``columns`` if it is partial or has expressions."""

    columns: list[str]
    is_primary: bool
    is_immediate: bool


class Table(NamedTuple):
    """A table, with its name as SQL. A missing table has no columns.

    Only a plain table can have a unique constraint on any key; a view or partitioned table cannot.
    ``has_triggers`` includes those of foreign keys, but not those that implement a view's writes.
    It also includes rules, unless they may route rows to inheriting tables.
    ``is_parent`` tells that tables inherit from it, and that only a trigger which ``triggers``
    controls could route an insert to them.
    """

    name: str
    columns: dict[str, Column]
    indexes: list[Index]
    is_plain: bool = True
    has_triggers: bool = False
    is_parent: bool = False
    has_rules: bool = False

    @property
    def primary_key(self) -> list[str]:
        """The columns of the primary key, if there is one."""
        return next((each.columns for each in self.indexes if each.is_primary), [])

    def indexes_on(self, key: Iterable[str]) -> list[Index]:
        """The unique indexes on exactly these columns."""
        return [each for each in self.indexes if each.columns and set(each.columns) == set(key)]


class Database(psycopg.Connection[Any]):
    """A connection whose every request has a deadline. It keeps no state between transactions."""

    timeout_ms = 30_000

    @classmethod
    def open(cls, settings: SqlSettings) -> Database:
        """Connect to the destination."""
        database = cls.connect(
            settings.url,
            password=settings.password,
            autocommit=True,
            prepare_threshold=None,
            cursor_factory=psycopg.RawCursor,  # so that % in a name is no placeholder
            client_encoding="utf8",
            connect_timeout=settings.timeout_ms // 1000,
            fallback_application_name="streambus-connect",
        )
        database.timeout_ms = settings.timeout_ms
        return database

    def wait(self, gen: Any, interval: float = 0.1, timeout: float | None = None) -> Any:
        """Give up on a server that does not even enforce ``statement_timeout``."""
        try:
            return super().wait(gen, interval, timeout or self.timeout_ms / 1000 + 2)
        except psycopg.Error as error:
            if self.info.transaction_status != psycopg.pq.TransactionStatus.ACTIVE:
                raise
            self.close()
            raise OutageError(f"the database did not respond: {error}") from error

    @contextmanager
    def session(self) -> Iterator[None]:
        """A transaction. The server ends it if this process pauses, which releases its locks."""
        with self.transaction():
            self.execute(_SETUP.format(self.timeout_ms))
            yield

    @contextmanager
    def patient(self) -> Iterator[None]:
        """Give the transaction's statements ten times their usual time, to scan a whole table."""
        usual, self.timeout_ms = self.timeout_ms, 10 * self.timeout_ms
        try:
            self.execute(f"SET LOCAL statement_timeout = {self.timeout_ms}")
            yield
        finally:
            self.timeout_ms = usual

    def lock_table(self, name: str) -> None:
        """Lock a table for DDL. Its readers and all other topics wait meanwhile, so give up soon.

        The time exceeds the default ``deadlock_timeout``, after which autovacuum gives way.
        """
        usual = self.value("SHOW lock_timeout")
        self.execute(f"SET LOCAL lock_timeout = '1500ms'; LOCK TABLE {name}")
        self.execute("SELECT set_config('lock_timeout', $1, true)", [usual])

    def value(self, query: str, *parameters: object) -> Any:
        """The first value of a query's result; None without rows."""
        return (self.execute(query, parameters).fetchone() or [None])[0]

    def exists(self, name: str) -> bool:
        """Whether a table exists."""
        return self.value("SELECT to_regclass($1)", name) is not None

    def describe(self, name: str) -> Table:
        """Read a table's definition."""
        columns = {each[0]: Column(*each) for each in self.execute(_COLUMNS, [name])}
        indexes = [Index(*each) for each in self.execute(_INDEXES, [name])]
        return Table(name, columns, indexes, *self.execute(_TRAITS, [name]).fetchone() or ())

    def skip_triggers(self) -> Finding | None:
        """Write as PostgreSQL's own subscribers do, or tell why the user may not."""
        try:
            with self.transaction():
                if self.value("SHOW session_replication_role") != "replica":
                    self.execute("SET LOCAL session_replication_role = replica")
        except psycopg.errors.InsufficientPrivilege:
            user = quoted([self.value("SELECT current_user")])
            remedy = f"GRANT SET ON PARAMETER session_replication_role TO {user};"
            if self.info.server_version < 150_000:
                remedy = f"ALTER ROLE {user} SET session_replication_role = replica;"
            problem = f"{user} may not skip triggers and foreign keys, as triggers = false requires"
            return Finding(problem, remedy)
        return None
