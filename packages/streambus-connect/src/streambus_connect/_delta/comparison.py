"""Hashes the rows of one version of a Delta table, and the source's rows in the table's types."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pyarrow as pa
from deltalake import DeltaTable
from deltalake.exceptions import CommitFailedError
from xxhash import xxh3_64_digest

from streambus_connect._delta.merge import is_generated
from streambus_connect._delta.sink import DeltaSink
from streambus_connect._lake.store import Bucket
from streambus_connect._lake.tables import to_tables
from streambus_connect._rows.changes import Row, to_json
from streambus_connect._rows.comparison import (
    CHUNK_BYTES_MAX,
    ComparedSink,
    Copy,
    Digest,
    SourceTable,
)
from streambus_connect.errors import ConflictError, InvalidRecordError, OutageError

if TYPE_CHECKING:
    from collections.abc import Iterator

    from streambus_client import RecordColumns
    from streambus_connect._delta.table import Table
    from streambus_connect._plugin import Positions


def _values(column: Any) -> list[Any]:
    """Values that JSON can tell apart. It has no NaN, and Python lacks some of Arrow's years."""
    if column.type.num_fields:
        return list(map(repr, column.to_pylist()))
    if pa.types.is_timestamp(column.type):
        column = column.cast(pa.timestamp(column.type.unit))  # a zone makes the next cast slow
    is_plain = pa.types.is_integer(column.type) or column.type == pa.binary()
    return list((column if is_plain else column.cast(pa.string())).to_pylist())


def _digests(copy: Copy, rows: Any) -> list[Digest]:
    values = {name: _values(rows[name]) for name in copy.columns}
    identities = map(to_json, zip(*(values[each] for each in copy.identity), strict=True))
    hashes = zip(*(map(xxh3_64_digest, map(to_json, x)) for x in values.values()), strict=True)
    return list(zip(map(bytes.decode, identities), map(b"".join, hashes), strict=True))


def _schema(copy: Copy) -> Any:
    return pa.schema(copy.definition.field(each).with_nullable(True) for each in copy.columns)


def _batches(table: Table, copy: Copy) -> Iterator[Any]:
    options = table.store.library_options() if isinstance(table.store, Bucket) else None
    delta = DeltaTable(table.store.root, storage_options=options)
    if pa.schema(delta.schema().to_arrow()) != copy.definition:
        raise OutageError(f"{copy.name} was altered")
    for batch in map(pa.record_batch, delta.scan()):
        step = max(len(batch) * CHUNK_BYTES_MAX // max(batch.nbytes, 1), 1)
        for start in range(0, len(batch), step):
            yield batch.slice(start, step).select(copy.columns).cast(_schema(copy))


class ComparedDeltaSink(DeltaSink, ComparedSink):
    """Has no locks, so a repair competes with the running sink for the next commit."""

    def describe_copy(self, topic: str, source: SourceTable) -> Copy:
        """Columns that the table generates are not compared."""
        with self._table(topic) as table:
            schema, name = table.schema(), str(table.store.root)
        columns = [
            x for x in source.columns if x in schema.names and not is_generated(schema.field(x))
        ]
        key = source.key if set(source.key) <= set(columns) else []
        absent = [each for each in source.columns if each not in schema.names]
        return Copy(topic, name, bool(schema.names), columns, key, absent, True, schema)

    def digests(self, copy: Copy, rows: list[Row]) -> list[Digest]:
        """Convert rows as a write would, but without widening a column."""
        schema, names = _schema(copy), copy.columns
        chunk = [
            (("", 0, number), row if len(row) == len(names) else {x: row[x] for x in names})
            for number, row in enumerate(rows)
        ]
        found, tables = to_tables([chunk], list, schema)
        if found.types != schema.types:
            raise InvalidRecordError("a column is too narrow")
        return [digest for each in tables for digest in _digests(copy, each)]

    def scan(self, copy: Copy) -> Iterator[list[Digest]]:
        """Read the newest version."""
        with self._table(copy.topic) as table:
            for batch in _batches(table, copy):
                yield _digests(copy, batch)

    def erase(self, copy: Copy, identities: list[str], at: Positions) -> None:
        """Find the rows' values, and delete them in one commit."""
        wanted, parts, narrow = set(identities), [], copy._replace(columns=copy.identity)
        with self._table(copy.topic) as table:
            for batch in _batches(table, narrow):
                found = {x: n for n, (x, _) in enumerate(_digests(narrow, batch)) if x in wanted}
                wanted.difference_update(found)
                parts += [batch.take(list(found.values()))] if found else []
            try:
                if parts:
                    table.delete(at, pa.Table.from_batches(parts))
            except CommitFailedError as error:
                raise ConflictError(f"the sink has written {copy.name} meanwhile") from error

    def restore(self, batch: RecordColumns, at: Positions) -> None:
        """Commit also to a table that has no positions yet."""
        with self._table(batch.topic) as table:
            self._commit(table, [batch], at, at)
