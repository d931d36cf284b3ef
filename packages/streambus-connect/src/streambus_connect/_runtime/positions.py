"""Computes a sink's positions, and selects records from batches. Pure.

A position may lie beyond the last record, because transaction markers and aborted records have
offsets too. If it did not, their removal by retention would look like a gap. So a fingerprint has
two parts: the distance back to the last record (23 bits), and that record's hash (40 bits).
"""

from __future__ import annotations

from itertools import compress
from typing import TYPE_CHECKING, Any

from xxhash import xxh3_64

from streambus_client import RecordColumns, TopicPartition
from streambus_connect._plugin import Position

if TYPE_CHECKING:
    from collections.abc import Iterable

_HASH_BITS = 40


def positions_after(batches: Iterable[RecordColumns]) -> dict[TopicPartition, Position]:
    """The position directly after the last record of each partition."""
    found = {}
    for where, batch in {each[:2]: each for each in batches}.items():
        key = batch.keys[-1] or b""
        digest = xxh3_64(b"%d %d %b" % (batch.timestamps_ms[-1], len(key), key))
        digest.update(batch.values[-1] or b"")
        fingerprint = 1 << _HASH_BITS | digest.intdigest() >> (64 - _HASH_BITS)
        found[TopicPartition(*where)] = Position(batch.offsets[-1] + 1, fingerprint)
    return found


def advanced(position: Position, offset: int) -> Position:
    """Move a position forward over offsets that hold no records."""
    if offset <= position.offset:
        return position
    fingerprint = position.fingerprint + ((offset - position.offset) << _HASH_BITS)
    return Position(offset, fingerprint if position.fingerprint and fingerprint < 2**63 else 0)


def verified_offsets(position: Position) -> range:
    """The offsets from the fingerprint's record up to the position."""
    return range(position.offset - (position.fingerprint >> _HASH_BITS), position.offset)


def select(batches: list[RecordColumns], wanted: list[bool]) -> list[RecordColumns]:
    """Keep the records whose flag is set; ``wanted`` has one flag for each record."""
    kept, start = [], 0
    for batch in batches:
        flags = wanted[start : start + batch.record_count]
        start += batch.record_count
        if all(flags):
            kept.append(batch)
        elif any(flags):
            columns: list[Any] = [each and list(compress(each, flags)) for each in batch[2:]]
            kept.append(RecordColumns(batch.topic, batch.partition, *columns))
    return kept
