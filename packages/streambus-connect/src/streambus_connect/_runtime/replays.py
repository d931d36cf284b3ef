"""Recognizes dead letters that were replayed for another group, which a sink has had. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_client import dead_letter_origin
from streambus_connect._runtime.positions import select

if TYPE_CHECKING:
    from streambus_client import Record, RecordColumns


def is_foreign_replay(record: Record, group: str) -> bool:
    """Whether a record repeats an earlier one of its topic for another group.

    A record that was forwarded to another topic with its headers is new there.
    """
    headers = dict(record.headers)
    if headers.get("streambus.replay.group") in (None, group.encode()):
        return False
    if (topic := headers.get("streambus.replay.topic")) is None:  # a client before 0.9
        return dead_letter_origin(record) is None
    return topic == record.topic.encode()


def original_timestamp_ms(record: Record) -> int | None:
    """The timestamp of the record that a replay repeats; None for any other record."""
    headers = dict(record.headers)
    text = headers.get("streambus.replay.timestamp") or b""
    is_here = headers.get("streambus.replay.topic") in (None, record.topic.encode())
    return int(text) if is_here and text.isdigit() and len(text) < 19 else None


def without_foreign_replays(batches: list[RecordColumns], group: str) -> list[RecordColumns]:
    """Remove the records that were replayed for other groups."""
    kept = []
    for batch in batches:
        if batch.headers and any(
            name == "streambus.replay.group" for pairs in batch.headers for name, _ in pairs
        ):
            kept += select([batch], [not is_foreign_replay(x, group) for x in batch.records()])
        else:
            kept.append(batch)
    return kept
