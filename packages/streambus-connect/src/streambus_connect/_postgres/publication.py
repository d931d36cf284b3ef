"""Selects the tables, and keeps the publication and the position in step with them.

PostgreSQL reports nothing when a table leaves a publication. The position therefore stores the OIDs
of each table and of its entry in the publication; they differ if either was re-created.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

from msgspec import Struct
from psycopg.sql import quote

from streambus_connect._plugin import Context, Finding
from streambus_connect._postgres.catalog import read_definition
from streambus_connect._postgres.connection import Connection, identifier
from streambus_connect._postgres.position import Position, gap_error, snapshot_remedy
from streambus_connect._postgres.records import outbox_columns, topic_suffix
from streambus_connect._postgres.settings import PostgresSettings, default_name, is_name, matches
from streambus_connect._postgres.tables import Table, read_tables

if TYPE_CHECKING:
    from collections.abc import Iterator

_STATE = """
    SELECT oid, pubviaroot AS is_via_root, pg_has_role(pubowner, 'USAGE') AS is_owned,
        obj_description(oid, 'pg_publication') AS comment FROM pg_publication WHERE pubname = {}
"""
_ROLE = """
    SELECT quote_ident(current_user), has_database_privilege(current_database(), 'CREATE'),
        current_setting('transaction_read_only')
"""
_ACCESS = """
    SELECT has_schema_privilege(relnamespace, 'USAGE'), row_security_active(oid),
        EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND indisprimary AND NOT indimmediate)
    FROM pg_class c WHERE oid = {}
"""
_WARNINGS_MAX = 10
_CLAIM = "A StreamBus source has stored a position for this publication."
_MISSED = {
    "truncate": ("TRUNCATE of {} was skipped", "empty the table in its sinks, and"),
    "attach": ("a partition was attached to {} without records", "if it had rows,"),
    "rename": ("changes of {} went to another topic while it had another name", "to get them,"),
}


class _State(Struct):
    oid: int = 0
    is_via_root: bool = True
    is_owned: bool = True
    comment: str | None = None


class Publication:
    """A publication. The source only reads it if the settings name it, or another role owns it.

    Attributes:
        tables: The selected tables by name, as of the last ``load``.
        oids: The OIDs of all the database's tables, as of the last ``load``.
        oid: The publication's OID as of the last ``load``; 0 if it is missing.
        is_claimed: Whether some source, in any cluster, has stored a position for it.
    """

    def __init__(
        self, settings: PostgresSettings, context: Context, connection: Connection
    ) -> None:
        self._settings, self._context, self._connection = settings, context, connection
        slot = settings.slot or default_name(context.name)
        own_name = slot if slot.startswith("streambus_") else default_name(slot)
        self.name = settings.publication or own_name
        self._sql = f"PUBLICATION {identifier(self.name)}"
        self._role, self._may_create, self._read_only = connection.execute(_ROLE)
        self.load()

    def load(self) -> None:
        """Read the catalog. Partitions count as their root, unless they are published alone."""
        [state] = self._connection.select(_State, _STATE, self.name) or [_State()]
        self.oid, self._is_via_root = state.oid, state.is_via_root
        self._is_ours = self._settings.publication is None and state.is_owned
        self.is_claimed = self._settings.publication is None and state.comment == _CLAIM
        tables = read_tables(self._connection, self.name)
        self.oids = {each.oid for each in tables}
        self._published = [each for each in tables if each.entry]
        self._excluded = {x.oid for x in tables if matches(x.name, *self._settings.exclude_tables)}
        wanted = {
            each.oid: each
            for each in tables
            if self._settings.captures(each.name, holds_offsets=each.holds_offsets)
            and not (self._is_via_root and each.ancestors & self._excluded)
        }
        self._ignored = {each.name for each in tables if each.oid not in wanted}
        others = (x for x in tables if x.oid not in wanted and x.oid not in self._excluded)
        self._children = {oid: x.name for x in others if not x.ancestors for oid in x.parents}
        split = {oid for each in wanted.values() if each.entry for oid in each.ancestors}
        whole = wanted.keys() - (set() if self._is_ours else split)
        selected = [x for x in tables if x.oid in whole and not x.ancestors & whole]
        self.tables = {each.name: each for each in selected}
        self._topics = Counter(topic_suffix(each.name) for each in selected)

    def _creation(self) -> str:
        tables = ", ".join(each.sql for each in self.tables.values())
        # From version 18, updates fail if the replica identity has unpublished generated columns.
        more = ", publish_generated_columns = stored" if self._connection.version >= 18 else ""
        listed = f" FOR TABLE {tables}" if tables else ""
        return f"CREATE {self._sql}{listed} WITH (publish_via_partition_root = true{more});"

    def create(self) -> None:
        """Create the publication if it is missing. It must be older than the slot."""
        if self._is_ours and not self.oid:
            self._connection.execute(self._creation())
            self.load()

    def claim(self) -> None:
        """Keep sources without a position from adopting the slot, which can have no comment."""
        if self._is_ours and not self.is_claimed:
            self._connection.execute(f"COMMENT ON {self._sql} IS {quote(_CLAIM)}")
            self.is_claimed = True

    def drop(self) -> None:
        """Drop the publication, if the source created it."""
        if self._is_ours:
            self._connection.execute(f"DROP PUBLICATION IF EXISTS {identifier(self.name)}")

    def unmatched(self) -> Iterator[Finding]:
        """The names and patterns that select no table."""
        settings = self._settings
        for pattern in filter(None, (*settings.tables, settings.outbox)):
            if not any(matches(each, pattern) for each in self.tables):
                is_error = is_name(pattern) or not self.tables
                remedy = "create the table, or correct the name; it is case-sensitive"
                yield Finding(f"no table matches {pattern}", remedy, is_error)

    def findings(self) -> Iterator[Finding]:
        """The problems of all tables, in the order in which to remedy them."""
        yield from self.unmatched()
        for table in self.tables.values():
            yield from self._table_findings(table)
        role = self._role
        if self._is_ours and self._read_only == "on":
            database = identifier(self._connection.database)
            setting = "default_transaction_read_only = off"
            remedy = f"ALTER ROLE {role} IN DATABASE {database} SET {setting};"
            yield Finding(f"{role} is read-only, so it cannot maintain a publication", remedy)
        if self.oid:
            return
        if not self._is_ours:
            yield Finding(f"the publication {self.name} does not exist", self._creation())
        elif self._may_create == "f" or not all(each.is_owned for each in self.tables.values()):
            # Giving the tables to the role instead would revoke the application's privileges.
            remedy = f"{self._creation()} ALTER {self._sql} OWNER TO {role};"
            yield Finding(f"{role} may not create the publication {self.name}", remedy)

    def missed(self, position: Position) -> Iterator[Finding]:
        """The tables that differ from their topics until they are copied again."""
        for name, member in position.tables.items():
            if member.missed and name in self.tables and not self._settings.is_outbox(name):
                problem, first = _MISSED[member.missed]
                remedy = f"{first} {snapshot_remedy(self._context.name, [name])}"
                yield Finding(problem.format(name), remedy, is_error=False)

    def _table_findings(self, table: Table) -> Iterator[Finding]:
        settings, name, version = self._settings, table.name, self._connection.version
        columns, key = read_definition(self._connection, table.oid)
        if not (access := self._connection.execute(_ACCESS.format(table.oid))):
            return
        is_reachable, hides_rows, is_deferrable = (each == "t" for each in access)
        sql, role, parts = table.quoted, self._role, [table, *table.partitions]
        yield from table.findings()
        if is_deferrable:
            problem = f"the primary key of {name} is deferrable, so it is not the record key"
            yield Finding(problem, "use a key that is not deferrable", is_error=False)
        if table.is_partitioned and not table.identity:
            problem = f"new partitions do not inherit the replica identity of {name}"
            yield Finding(problem, "create each with REPLICA IDENTITY FULL", is_error=False)
        if hidden := [each.name for each in table.partitions if each.oid in self._excluded]:
            problem = f"the rows of the excluded partition {hidden[0]} arrive as those of {name}"
            yield Finding(problem, "list the other partitions in tables instead", is_error=False)
        if child := self._children.get(table.oid):
            problem = f"the rows of inheriting tables, such as {child}, are not part of {name}"
            yield Finding(problem, "add them to tables or exclude_tables", is_error=False)
        for each in columns:
            is_virtual = each.generated == "v" and any(part.is_full for part in parts)
            if is_virtual or (each.generated and each.name in key and version < 18):
                problem = f"the replica identity of {name} has the generated column {each.name}"
                yield Finding(problem, "use a key of ordinary columns as the replica identity")
        if self._topics[topic_suffix(name)] > 1:
            remedy = "move one of them to a source with another topic_prefix"
            yield Finding(f"{name} and another table have the same topic name", remedy)

        if table.entry:
            if table.omitted and not settings.is_outbox(name):
                remedy = f"ALTER {self._sql} SET (publish = 'insert, update, delete, truncate');"
                yield Finding(f"{self.name} omits some kinds of change", remedy, is_error=False)
        elif self.oid and not (self._is_ours and table.is_owned):
            remedy = f"ALTER {self._sql} ADD TABLE {table.sql};"
            if table.is_partitioned and not self._is_via_root:
                remedy = f"ALTER {self._sql} SET (publish_via_partition_root = true);"
            yield Finding(f"{name} is not in the publication {self.name}", remedy)

        if settings.is_outbox(name):
            for missing in sorted(set(outbox_columns(settings)) - {x.name for x in columns}):
                yield Finding(f"{name} has no column {missing}", "add it, or set outbox_columns")
        elif settings.snapshot:
            if not is_reachable:
                grant = f"GRANT USAGE ON SCHEMA {identifier(table.schema)} TO {role};"
                yield Finding(f"{role} may not use the schema {table.schema}", grant)
            if not all(each.is_readable for each in table.copied(settings, columns, key)):
                yield Finding(f"{role} may not read {name}", f"GRANT SELECT ON {sql} TO {role};")
            if hides_rows:
                yield Finding(f"row security hides rows of {name}", f"ALTER ROLE {role} BYPASSRLS;")

    def verify(self, position: Position) -> None:
        """Raise `GapError` unless the position's tables were published without interruption."""
        if self.oid != position.publication:
            problem = f"the publication {self.name} was dropped or replaced"
            raise gap_error(problem, self._context.name)
        now = {name: each.member() for name, each in self.tables.items()}
        if left := [
            x for x, then in position.tables.items() if not now.get(x, then).continues(then)
        ]:
            problem = f"{', '.join(left)} was re-created, or left the publication {self.name}"
            raise gap_error(problem, self._context.name, left)

    def reconcile(self, position: Position) -> list[str]:
        """Update the tables of the position and the publication, and return the added ones.

        A new table with a problem waits for its remedy, and does not stop the others.
        """
        self.load()
        self.verify(position)
        known = {
            name: each
            for name, each in position.tables.items()
            if self._settings.captures(name) and name not in self._ignored
        }
        if gone := sorted(known.keys() - self.tables.keys()):
            self._context.warn(f"tables were dropped or renamed: {', '.join(gone[-10:])}")
        added: list[Table] = []
        problems: list[Finding] = []
        for name, table in self.tables.items():
            if member := known.get(name):
                attached = table.member().attached
                if set(attached) - set(member.attached):
                    member.missed = member.missed or "attach"
                member.attached = attached
                problems += table.findings()
                continue
            found = list(self._table_findings(table))
            if errors := [each for each in found if each.is_error]:
                problems.append(Finding(f"{name} waits: {errors[0].problem}", errors[0].remedy))
            else:
                problems += found
                added.append(table)
        for finding in [*self.missed(position), *problems][:_WARNINGS_MAX]:
            self._context.warn(f"{finding.problem}; remedy: {finding.remedy}")
        kept = {each.oid for each in known.values()} | {each.oid for each in self.tables.values()}
        changes = [f"DROP TABLE {each.sql}" for each in self._published if each.oid not in kept]
        changes += [f"ADD TABLE {each.sql}" for each in added if not each.entry]
        if self._is_ours and changes:
            self._connection.execute(";".join(f"ALTER {self._sql} {each}" for each in changes))
            self.load()
        loaded = (self.tables.get(each.name) for each in added)
        new = {each.name: each.member() for each in loaded if each and each.entry}
        position.tables = known | new
        position.pending = [each for each in position.pending if each in known]
        if position.cursor and position.cursor.table not in known:
            position.cursor = None
        return [each for each in new if not self._settings.is_outbox(each)]
