"""Joins lines into records by a pattern.

Rules:
    1. Cursors advance only past whole records. An unfinished record stays on disk and is read
       again, so the position needs no further state.
    2. A record may continue in the next file of its name. Their cursors then advance together.
    3. A record also ends before the line that would exceed the size limit, and when it has not
       grown for the timeout. No line is dropped.
"""

from __future__ import annotations

import io
import re
import time
from dataclasses import dataclass
from itertools import islice
from typing import TYPE_CHECKING, NamedTuple
from weakref import WeakKeyDictionary

from streambus_connect._plugin import SourceRecord
from streambus_connect._tail.file import Chunk, Origin, TailedFile

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from streambus_connect._tail.tracker import Tracker

_COLOR = re.compile(rb"\x1b\[[0-9;]*m")


@dataclass(frozen=True, slots=True)
class Rule:
    """Decides where records end. Pure.

    Attributes:
        marks: Whether a matching line is a record's ``start``, a ``continuation``, or its ``end``.
        pattern: It is searched for in each line, without the line's color codes.
        bytes_max: The size limit of a record with several lines, including their endings.
        timeout_s: How long a record waits for a further line.
    """

    marks: str
    pattern: re.Pattern[str]
    bytes_max: int
    timeout_s: float

    def ends(self, lines: Iterable[bytes]) -> Iterator[tuple[int, bool]]:
        """Yield the index after each finished record, and whether the size limit has ended it."""
        size_bytes = 0
        for index, line in enumerate(lines):
            text = _COLOR.sub(b"", _content(line)).decode(errors="replace")
            is_match = bool(self.pattern.search(text))
            is_start = self.marks == ("start" if is_match else "continuation")
            if size_bytes and (is_start or size_bytes + len(line) > self.bytes_max):
                yield index, not is_start
                size_bytes = 0
            size_bytes += len(line)
            if is_match and self.marks == "end":
                yield index + 1, False
                size_bytes = 0


def _content(line: bytes) -> bytes:
    return line.removesuffix(b"\n").removesuffix(b"\r")


class _Part(NamedTuple):
    """A chunk of one file, and its complete lines with their endings."""

    file: TailedFile
    chunk: Chunk
    lines: list[bytes]


class Joiner:
    """Reads multi-line records from the files of a tracker."""

    def __init__(self, rule: Rule, tracker: Tracker) -> None:
        self._rule, self._tracker = rule, tracker
        self._waits: WeakKeyDictionary[TailedFile, tuple[object, float]] = WeakKeyDictionary()

    def read(
        self, files: list[TailedFile], topic: str, key: bytes | None, records_max: int
    ) -> list[SourceRecord]:
        """Read the finished records in about one chunk of a name's files, oldest file first."""
        parts: list[_Part] = []
        is_cut, size_bytes = False, 0  # whether the text that follows cannot fit the first record
        for file in files:
            if (part := self._peek(file)) is None:
                break
            chunk = part.chunk
            if chunk.skipped_bytes and not (parts and chunk.is_oversized):
                return file.skip(chunk, topic, key)
            if part.lines:
                parts.append(part)
            elif chunk.is_last:
                file.advance(chunk, 0)
            size_bytes += sum(map(len, part.lines))
            if is_cut := not chunk.is_last or size_bytes > self._rule.bytes_max:
                break
        lines = [line for part in parts for line in part.lines]
        ends = list(islice(self._rule.ends(lines), records_max))
        if lines and not ends and (is_cut or self._is_overdue(parts[0].file, size_bytes)):
            ends = [(len(lines), False)]
        if not ends:
            return []
        stops, splits = zip(*ends, strict=True)
        if any(splits):
            problem = f"a record of {files[0].cursor.name} was split at multiline_bytes_max"
            self._tracker.warn(problem, "check the pattern, or raise the limit")
        origins = self._advance(parts, stops[-1])
        return [
            SourceRecord(topic, b"\n".join(map(_content, lines[start:stop])), key, origins[start])
            for start, stop in zip((0, *stops), stops, strict=False)
        ]

    def _peek(self, file: TailedFile) -> _Part | None:
        with self._tracker.using(file):
            if file.descriptor < 0 and not file.open(file.cursor.path):
                file.suspend()
            elif chunk := file.peek(self._rule.bytes_max):
                lines = io.BytesIO(chunk.data).readlines()
                if not (chunk.data.endswith(b"\n") or (chunk.is_last and chunk.is_final)):
                    del lines[-1:]
                return _Part(file, chunk, lines)
        return None

    def _is_overdue(self, file: TailedFile, size_bytes: int) -> bool:
        now, extent = time.monotonic(), (file.cursor.offset, size_bytes)
        if file not in self._waits or self._waits[file][0] != extent:
            self._waits[file] = extent, now
        return now >= self._waits[file][1] + self._rule.timeout_s

    def _advance(self, parts: list[_Part], count: int) -> list[Origin]:
        """Move the cursors past the first lines, and return the origin of each."""
        origins: list[Origin] = []
        for file, chunk, lines in parts:
            cursor, used = file.cursor, 0
            for line in lines[: count - len(origins)]:
                origins.append(Origin((cursor.path, cursor.offset + used)))
                used += len(line)
            if used:
                with self._tracker.using(file):
                    file.advance(chunk, used)
        return origins
