"""Writes a file for each partition and date folder of a flush.

Each partition has a `Log` of its positions. Each topic has a `Log` of its Parquet schema, so that
the files of all tasks agree on their types.
"""

from __future__ import annotations

import gzip
import re
from base64 import b64decode
from collections import defaultdict
from contextlib import suppress
from datetime import timedelta
from functools import cached_property, lru_cache
from itertools import chain
from secrets import token_hex
from typing import TYPE_CHECKING, Any

import pyarrow as pa
import pyarrow.parquet as pq

from streambus_client import RecordColumns
from streambus_connect._files.log import Log
from streambus_connect._lake.evolution import dotted, retyped, walk
from streambus_connect._lake.scalars import EPOCH, source_of
from streambus_connect._lake.settings import FilesSettings  # noqa: TC001 - the runtime reads it
from streambus_connect._lake.sink import LakeSink, chunks_of
from streambus_connect._lake.store import STATE, Bucket, Folder
from streambus_connect._lake.tables import to_tables
from streambus_connect._plugin import Context, Finding, Position, Positions
from streambus_connect._rows.changes import Origin, refuse, to_json
from streambus_connect._rows.reader import origins_of
from streambus_connect.errors import ConflictError, InvalidRecordError

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from streambus_client import TopicPartition

_FIRST_GENERATION = 9999
"""Readers cast to the types of the first file by name, so each change of a type counts down.
They fail if a later file lacks a column, so the schema's number, which follows, counts up."""


@lru_cache(maxsize=4096)
def _date_folder(pattern: str, minutes: int) -> str:
    return (EPOCH + timedelta(minutes=minutes)).strftime(pattern) + "/"


def _by_file(
    batches: list[RecordColumns], pattern: str | None
) -> dict[tuple[int, str], list[RecordColumns]]:
    """Group records by partition and date folder."""
    files, invalid = defaultdict(list), {}
    for batch in batches:
        if not pattern:
            files[batch.partition, ""].append(batch)
            continue
        folders = defaultdict(list)
        for index, time_ms in enumerate(batch.timestamps_ms):
            try:
                folders[_date_folder(pattern, time_ms // 60_000)].append(index)
            except OverflowError:
                origin = batch.topic, batch.partition, batch.offsets[index]
                invalid[origin] = "the timestamp is outside the years 1 to 9999"
        for folder, indexes in folders.items():
            columns: list[Any] = [each and [each[at] for at in indexes] for each in batch[2:]]
            files[batch.partition, folder].append(RecordColumns(*batch[:2], *columns))
    refuse(invalid)
    return files


class FilesSink(LakeSink):
    """Writes Parquet, JSON Lines or text files."""

    settings: FilesSettings

    def __init__(self, settings: FilesSettings, context: Context) -> None:
        super().__init__(settings, context)
        # The state lies above the topics' folders, where globs and expiry rules do not reach it.
        self._root, *rest = re.split(r"([^/]*\{topic\}.*)", settings.path)
        self._template = "".join(rest).rstrip("/") or "{topic}"
        self._hidden_fields: dict[Finding, None] = {}

    @cached_property
    def _store(self) -> Folder | Bucket:
        return self._open(self._root)

    def _log(self, topic: str, partition: int | None = None) -> Log:
        name = "schema" if partition is None else f"{self.context.name}-{partition}"
        return Log(self._store, f"{STATE}/{self._template.format(topic=topic)}/{name}")

    def check_settings(self) -> None:
        """Validate the storage options."""
        self._open(self._root)

    def positions(self, partitions: list[TopicPartition]) -> Positions:
        """Read each partition's newest commit."""
        values = {where: self._log(*where).head.value for where in partitions}
        return {where: Position(*each) for where, each in values.items() if each}

    def recover(self, partitions: list[TopicPartition]) -> None:
        """Publish the files that were committed just before a crash."""
        self._store.prepare()
        for where in partitions:
            self._log(*where).publish()

    def write(self, batches: list[RecordColumns], old: Positions, new: Positions) -> None:
        """Convert all records, and then commit each partition."""
        self._store.prepare()
        logs = {where: self._log(*where) for where in new}
        for where, log in logs.items():
            if (log.head.value and Position(*log.head.value)) != old.get(where):
                raise ConflictError(f"another writer has moved the position of {where}")
        groups = _by_file(batches, self.settings.date_folders)
        chunks = [chunk for group in groups.values() for chunk in chunks_of(group)]
        prefix, parts = self._convert(chunks, is_rehearsal=False)
        for finding in self._hidden_fields:
            self.context.warn(f"{finding.problem}; remedy: {finding.remedy}")
        self._hidden_fields.clear()
        remaining = iter(parts)
        contents = {key: [next(remaining) for _ in chunks_of(each)] for key, each in groups.items()}

        def files(where: TopicPartition) -> Iterator[tuple[str, bytes]]:
            root = self._template.format(topic=where.topic)
            for (partition, folder), content in contents.items():
                if partition == where.partition and any(content):
                    offset = groups[partition, folder][0].offsets[0]
                    extension, data = self._encode(content)
                    name = f"{prefix}p{partition}-{offset:020}-{token_hex(8)}{extension}"
                    yield f"{root}/{folder}{name}", data

        for where, log in logs.items():
            log.commit(new[where], files(where))

    def remedy_for(self, value: bytes | None) -> str:
        """The format ``lines`` refuses line breaks, which the other formats can hold."""
        if (remedy := super().remedy_for(value)) and self.settings.format == "lines":
            return 'set format = "jsonl" and text_column = "line"'
        return remedy

    def check(self, samples: list[RecordColumns]) -> Iterator[Finding]:
        """Also report the fields that a folder's name hides."""
        yield from super().check(samples)
        yield from self._hidden_fields

    def _note_hidden(self, topic: str, fields: Iterable[str]) -> None:
        """Readers take any folder ``KEY=VALUE`` for a column, and prefer it to a field KEY."""
        root, kind = (
            f"{self._store.root}/{self._template.format(topic=topic)}",
            self.settings.format,
        )
        keys = {
            folder.partition("=")[0].lower(): (setting, folder)
            for setting, path in (
                ("path", root),
                ("date_folders", self.settings.date_folders or ""),
            )
            for folder in path.split("/")
            if "=" in folder
        }
        for name in sorted(x for x in set(fields) if x.lower() in keys) if keys else ():
            setting, folder = keys[name.lower()]
            files = f"{root}/**/*.{kind}*".replace("'", "''")
            options = "union_by_name=true, hive_partitioning=false"
            query = f"from read_{kind.removesuffix('l')}('{files}', {options})"
            problem = f"readers replace the field {name} of {topic} with the folder {folder}"
            remedy = f"read it with `{query}` in DuckDB, or rename the folders and change {setting}"
            self._hidden_fields[Finding(problem, remedy, is_error=False)] = None

    def _rehearse(self, topic: str, batches: list[RecordColumns]) -> None:
        self._store.check()
        declared = [each.name for each in self._declared.values()]
        self._note_hidden(topic, filter(None, [*declared, self.settings.text_column]))
        self._convert(chunks_of(batches), is_rehearsal=True)

    def _convert(
        self, chunks: list[list[RecordColumns]], *, is_rehearsal: bool
    ) -> tuple[str, list[Any]]:
        """Return the prefix of the files' names, and each chunk as an Arrow table or as text."""
        if self.settings.format != "parquet" or not chunks:
            invalid: dict[Origin, str] = {}
            texts = []
            for chunk in chunks:
                try:
                    texts.append(b"\n".join([*self._lines(chunk), b""]))
                except InvalidRecordError as error:
                    invalid |= error.records
            refuse(invalid)
            return "", texts
        topic = chunks[0][0].topic
        while True:  # each conflict is another task's progress
            log, stored, generation = self._log(topic), pa.schema([]), _FIRST_GENERATION
            if log.number:
                generation, encoded = log.head.value
                stored = pa.ipc.read_schema(pa.py_buffer(b64decode(encoded)))
            schema, rules = self._columns(stored, [each for chunk in chunks for each in chunk])
            schema, tables = to_tables(
                chunks, self._rows, schema, rules, values_are_rows=self._values_are_rows
            )
            self._note_hidden(topic, schema.names)
            with suppress(ConflictError):
                if not (is_rehearsal or schema.equals(stored, check_metadata=True)):
                    if names := ", ".join(retyped(stored, schema)):
                        generation -= 1
                        self.context.warn(
                            f"the type of {names} in {topic} has changed; read the files with"
                            " the newest schema, in DuckDB with union_by_name=true"
                        )
                    for path, field in walk(pa.struct(list(schema))):
                        if path not in rules.stored and source_of(field) != field.name:
                            self.context.warn(
                                f"earlier files of {topic} have another type for"
                                f" {source_of(field)}, so its values continue in {dotted(path)}"
                            )
                    log.commit([generation, schema.serialize().to_pybytes()])
                elif not is_rehearsal:
                    log.sync()
                return f"v{generation:04}-{log.number:04}-", tables

    def _lines(self, batches: list[RecordColumns]) -> list[bytes]:
        if self.settings.format == "jsonl":
            rows = [row for _, row in self._rows(batches)]
            self._note_hidden(batches[0].topic, chain.from_iterable(rows))
            return list(map(to_json, rows))
        values = [value for each in batches for value in each.values]
        records = zip(origins_of(batches), values, strict=True)
        refuse({at: "the value has a line break" for at, each in records if each and b"\n" in each})
        return [each for each in values if each is not None]

    def _encode(self, parts: list[Any]) -> tuple[str, bytes]:
        """Return a file's extension and content."""
        kind, codec = self.settings.format, self.settings.compression
        if kind == "parquet":
            output = pa.BufferOutputStream()
            pq.write_table(pa.concat_tables(parts), output, compression=codec or "snappy")
            return ".parquet", output.getvalue().to_pybytes()
        extension, data = ".jsonl" if kind == "jsonl" else ".txt", b"".join(parts)
        if codec == "gzip":
            return f"{extension}.gz", gzip.compress(data, compresslevel=6)
        return extension, data
