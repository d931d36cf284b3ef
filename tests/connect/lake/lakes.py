"""Drives the `files` and `delta` sinks one write at a time, and reads their output."""

import json

import pyarrow as pa
import pyarrow.parquet as pq
import tomli_w
from deltalake import DeltaTable, QueryBuilder
from deltalake.exceptions import TableNotFoundError

from streambus_client import RecordColumns, TopicPartition
from streambus_connect._config.connector import load_connector
from streambus_connect._config.file import read_sections
from streambus_connect._runtime.positions import positions_after

WHERE = TopicPartition("t", 0)
KINDS = {
    "parquet": {"type": "files", "path": "lake"},
    "jsonl": {"type": "files", "path": "lake", "format": "jsonl"},
    "delta": {"type": "delta", "path": "lake/{topic}"},
}


def encode(values):
    return [json.dumps(each).encode() if isinstance(each, dict) else each for each in values]


def ids(*bounds):
    return [{"id": each} for each in range(*bounds)]


def batch(values, offset=0, *, partition=0, keys=None, times_ms=None, headers=None):
    count = len(values)
    columns = times_ms or [0] * count, encode(keys or [None] * count), encode(values), headers
    return RecordColumns("t", partition, range(offset, offset + count), *columns)


def delta_rows(path):
    try:
        table = DeltaTable(path)
    except TableNotFoundError:
        return []
    query = QueryBuilder().register("t", table).execute("select * from t")
    return pa.table(query.read_all()).to_pylist()


class Lake:
    def __init__(self, folder, kind, admin=None, **settings):
        self._admin = admin
        self.kind, self.root, self.file = kind, folder / "lake", folder / "out.toml"
        settings = KINDS[kind] | {"topics": ["t"], "flush_ms": 50} | settings
        self.file.write_text(tomli_w.dumps({"sinks": {"out": settings}}), encoding="utf-8")
        self._connector = load_connector(*read_sections(self.file))

    def sink(self):
        """A new instance. Plain JSON needs no registry, and so no broker."""
        return self._connector.plugin(
            self._connector.settings, self._connector.context(self._admin)
        )

    def write(self, *values, partition=0, **columns):
        """Write as a new owner of the partition."""
        sink, where = self.sink(), TopicPartition("t", partition)
        old = sink.positions([where])
        sink.recover([where])
        batches = [batch(values, old[where].offset if old else 0, partition=partition, **columns)]
        sink.write(batches, old, positions_after(batches))

    def files(self, topic="t"):
        return sorted(each for each in (self.root / topic).rglob("*") if each.is_file())

    def rows(self, topic="t"):
        if self.kind == "delta":
            rows = delta_rows(self.root / topic)
        elif self.kind == "jsonl":
            lines = b"".join(each.read_bytes() for each in self.files(topic)).splitlines()
            rows = map(json.loads, lines)
        else:
            tables = [pq.read_table(each, partitioning=None) for each in self.files(topic)]
            rows = tables and pa.concat_tables(tables, promote_options="permissive").to_pylist()
        return sorted(rows, key=lambda row: row.get("id") or 0)
