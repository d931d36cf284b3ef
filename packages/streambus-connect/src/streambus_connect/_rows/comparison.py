"""What ``streambus connect verify`` needs from a source and from a destination."""

from __future__ import annotations

from abc import abstractmethod
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

from streambus_connect._rows.tables import TableId, TableSink

if TYPE_CHECKING:
    from collections.abc import Iterator

    from streambus_client import RecordColumns
    from streambus_connect._plugin import Positions
    from streambus_connect._rows.changes import Row

CHUNK_ROWS_MAX, CHUNK_BYTES_MAX = 5000, 4 * 1024 * 1024
CHUNK_PAGES = 256
STORAGE = """
    WITH RECURSIVE tree(oid) AS (
        SELECT {}::oid UNION SELECT inhrelid FROM pg_inherits JOIN tree ON inhparent = oid)
    SELECT max(pg_relation_size(oid)) / current_setting('block_size')::int AS pages,
        count(*) AS parts, bool_and(relkind IN ('r', 'p')) AS has_pages,
        md5(string_agg(relfilenode::text, ',' ORDER BY oid)) AS files
    FROM tree JOIN pg_class USING (oid)
"""
"""Describes the files of a PostgreSQL table and its partitions. A rewrite changes ``files``."""

Digest: TypeAlias = tuple[str, bytes]
"""A row's identity as a JSON array, and a hash of equal width for each compared column."""


def page_ranges(pages: int, parts: int) -> Iterator[str]:
    """Conditions that split a PostgreSQL table. A row that is updated meanwhile may move."""
    step = max(CHUNK_PAGES // parts, 1)
    for first in range(0, pages, step):
        yield f"ctid >= '({first},0)' AND ctid < '({first + step},0)'"


class SourceTable(NamedTuple):
    """A table as its source publishes it.

    Attributes:
        table_id: Its name in envelopes.
        topic: Its topic before ``rename``.
        columns: The columns of record keys and record values.
        key: The columns of record keys.
        excluded: The columns whose values must not be shown, even if the key has them.
        revision: Changes when the table is altered, rewritten or truncated.
    """

    table_id: TableId
    topic: str
    columns: list[str]
    key: list[str]
    excluded: list[str]
    revision: object

    @property
    def name(self) -> str:
        """The name in settings."""
        return f"{self.table_id.schema}.{self.table_id.table}"


class Copy(NamedTuple):
    """A destination's table.

    Attributes:
        topic: The topic that is written to it.
        name: Its name or path.
        exists: Whether the destination has it.
        columns: The compared columns.
        key: The source's key, if all its columns are compared.
        absent: The columns that the sink should write, and the table lacks.
        awaits_values: Whether the sink adds an absent column only with its first value.
        definition: The sink's own description. Digests are comparable while it stays equal.
    """

    topic: str
    name: str
    exists: bool
    columns: list[str]
    key: list[str]
    absent: list[str]
    awaits_values: bool
    definition: Any

    @property
    def identity(self) -> list[str]:
        """The columns that identify a row. Without a key, equal rows are counted."""
        return self.key or self.columns


class ComparedSink(TableSink):
    """A sink that reduces the source's rows and its own to digests, in its own types."""

    @abstractmethod
    def describe_copy(self, topic: str, source: SourceTable) -> Copy:
        """Read the definition of a topic's table."""

    @abstractmethod
    def digests(self, copy: Copy, rows: list[Row]) -> list[Digest]:
        """The digests that rows would have in the table, or raise `InvalidRecordError`."""

    @abstractmethod
    def scan(self, copy: Copy) -> Iterator[list[Digest]]:
        """The digests of the stored rows, in chunks."""

    def look_up(self, copy: Copy, identities: list[str]) -> list[Digest] | None:  # noqa: ARG002 - for subclasses
        """Read keys again; None if ``scan`` cannot miss or repeat a row that is being written."""
        return None

    def shares_copy(self, topic: str) -> bool:  # noqa: ARG002 - for subclasses
        """Whether the sink has written another topic to this topic's table."""
        return False

    def holding_writes(self) -> AbstractContextManager[None]:
        """Make the running sink wait, if the destination has locks."""
        return nullcontext()

    @abstractmethod
    def erase(self, copy: Copy, identities: list[str], at: Positions) -> None:
        """Delete all rows with these identities, or raise `ConflictError`."""

    def restore(self, batch: RecordColumns, at: Positions) -> None:
        """Write records without moving the positions, or raise `ConflictError`."""
        self.write([batch], at, at)

    def on_repaired(self, copy: Copy) -> None:
        """A comparison after a repair has found no row that the source lacks."""
