"""The log segment format: header, records, and corruption detection.

Pure functions. ``docs/formats/raft-log.md`` describes the format.

A segment is a header and then records. The checksum of a record is seeded with the segment's
number and the record's position. So a record at a wrong place is never valid: one from a reused
block, for example, or from a misdirected write.

Every record has ``synced``, the position up to which the segment was durable when the record was
written. This distinguishes a torn tail from corruption. A power cut may change anything after the
last synced position, and nothing before it. So a bad record at position p is *corruption* in two
cases: a valid record after it has ``synced > p``, or a later segment exists. (A segment is fully
synced before the next segment is created, and its length is stored in the next segment's header.)
Otherwise the bad record is a *torn tail*, which no node had acknowledged.
"""

from __future__ import annotations

import struct
from typing import Final, NamedTuple

from xxhash import xxh3_64_intdigest

MAGIC: Final = b"SBRAFTLG"
VERSION: Final = 1
# Magic, version, zero, number, length of the previous segment.
_HEADER: Final = struct.Struct("<8sIIQQ")
_CHECKSUM: Final = struct.Struct("<Q")
HEADER_BYTES: Final = _HEADER.size + _CHECKSUM.size
_LENGTHS: Final = struct.Struct("<II")  # body length, synced position
_RECORD: Final = struct.Struct("<IIQ")  # body length, synced position, checksum
RECORD_BYTES: Final = _RECORD.size
ALIGNMENT: Final = 8
BODY_BYTES_MAX: Final = 1 << 30  # a longer record is invalid, and is never read
SEGMENT_BYTES_LIMIT: Final = (1 << 32) - 1  # positions are 32 bits wide
_PADDING: Final = tuple(bytes(count) for count in range(ALIGNMENT))


class Record(NamedTuple):
    """A valid record: the position of its header, and its body."""

    position: int
    body: bytes


class SegmentScan(NamedTuple):
    """The content of a segment.

    Attributes:
        predecessor_bytes: Length of the previous segment; -1 if the header is bad.
        records: The valid records before the first bad one.
        end: The position after the last valid record; 0 if even the header is bad.
        size: Length of the scanned bytes. If ``end < size``, a record is bad.
        problem: The fault at ``end``; empty if there is none.
        damaged: Whether synced bytes are bad; otherwise a bad record is a torn tail.
        version: The format version, or 0 if the header is bad.
    """

    predecessor_bytes: int
    records: list[Record]
    end: int
    size: int
    problem: str
    damaged: bool
    version: int


def encode_header(number: int, predecessor_bytes: int) -> bytes:
    """Encode a segment's header; the first segment has number 1 and no predecessor."""
    head = _HEADER.pack(MAGIC, VERSION, 0, number, predecessor_bytes)
    return head + _CHECKSUM.pack(xxh3_64_intdigest(head))


def encode_record(body: bytes, number: int, position: int, synced: int) -> bytes:
    """Encode a record for ``position`` in segment ``number``; its length is a multiple of 8."""
    lengths = _LENGTHS.pack(len(body), synced)
    checksum = xxh3_64_intdigest(body, _seed(lengths, number, position))
    padding = _PADDING[-len(body) % ALIGNMENT]
    return b"".join((lengths, _CHECKSUM.pack(checksum), body, padding))


def framed_bytes(body_bytes: int) -> int:
    """Return the length in the file of a record with a body of this length."""
    return RECORD_BYTES + body_bytes + -body_bytes % ALIGNMENT


def decode_record(data: bytes, number: int, position: int) -> bytes | None:
    """Return the body of the record that ``data`` begins with; None if it is invalid."""
    if len(data) < RECORD_BYTES:
        return None
    length, _, _ = _RECORD.unpack_from(data)
    if length > BODY_BYTES_MAX or len(data) < framed_bytes(length):
        return None
    found = _read_valid_body(memoryview(data), 0, number, position)
    return None if found is None else bytes(found)


def scan_segment(data: bytes, number: int) -> SegmentScan:
    """Scan a segment, and classify an invalid record as corruption or a torn tail.

    Cost: one checksum over all bytes; after a bad record also a search in the rest.
    """
    size = len(data)
    header = _read_header(data, number)
    if isinstance(header, str):
        return SegmentScan(-1, [], 0, size, header, _synced_beyond(data, number, 0), 0)
    version, predecessor_bytes = header
    if version != VERSION:
        problem = f"format version {version} is unknown (this is {VERSION})"
        return SegmentScan(predecessor_bytes, [], 0, size, problem, True, version)
    view = memoryview(data)
    records: list[Record] = []
    position = HEADER_BYTES
    while position < size:
        body = _read_valid_body(view, position, number, position)
        if body is None:
            damaged = _synced_beyond(data, number, position)
            problem = _describe_bad_record(data, position)
            return SegmentScan(
                predecessor_bytes, records, position, size, problem, damaged, version
            )
        records.append(Record(position, bytes(body)))
        position += framed_bytes(len(body))
    return SegmentScan(predecessor_bytes, records, position, size, "", False, version)


def _read_header(data: bytes, number: int) -> tuple[int, int] | str:
    if len(data) < HEADER_BYTES:
        return f"the header is cut off after {len(data)} of {HEADER_BYTES} bytes"
    magic, version, _, found_number, predecessor_bytes = _HEADER.unpack_from(data)
    if magic != MAGIC:
        return "the header does not begin with the magic bytes"
    (checksum,) = _CHECKSUM.unpack_from(data, _HEADER.size)
    if checksum != xxh3_64_intdigest(data[: _HEADER.size]):
        return "the header's checksum does not match"
    if found_number != number:
        return f"the header says segment {found_number}, the name says {number}"
    return version, predecessor_bytes


def _seed(lengths: bytes, number: int, position: int) -> int:
    return xxh3_64_intdigest(lengths, (number << 32 | position) & 0xFFFF_FFFF_FFFF_FFFF)


def _read_valid_body(
    view: memoryview, offset: int, number: int, position: int
) -> memoryview | None:
    """Return the body of the record at ``offset`` of ``view`` if it is valid."""
    if offset + RECORD_BYTES > len(view):
        return None
    length, _, checksum = _RECORD.unpack_from(view, offset)
    end = offset + framed_bytes(length)
    if length == 0 or length > BODY_BYTES_MAX or end > len(view):
        return None
    start = offset + RECORD_BYTES
    body = view[start : start + length]
    lengths = bytes(view[offset : offset + _LENGTHS.size])
    if checksum != xxh3_64_intdigest(body, _seed(lengths, number, position)):
        return None
    return None if any(view[start + length : end]) else body


def _synced_beyond(data: bytes, number: int, bad: int) -> bool:
    """Whether a valid record after position ``bad`` proves that ``bad`` had been synced."""
    view = memoryview(data)
    first = max(HEADER_BYTES, bad + ALIGNMENT)
    for position in range(first, len(data) - RECORD_BYTES, ALIGNMENT):
        length, synced = _LENGTHS.unpack_from(data, position)
        if not bad < synced <= position or not 0 < length <= len(data) - position:
            continue
        if _read_valid_body(view, position, number, position) is not None:
            return True
    return False


def _describe_bad_record(data: bytes, position: int) -> str:
    left = len(data) - position
    if left < RECORD_BYTES:
        return f"a record header is cut off after {left} of {RECORD_BYTES} bytes"
    length, _, _ = _RECORD.unpack_from(data, position)
    if length == 0 and not any(data[position : position + RECORD_BYTES]):
        return f"{left} bytes that were never written"
    if length == 0 or length > BODY_BYTES_MAX:
        return f"a record has an invalid length of {length} bytes"
    if framed_bytes(length) > left:
        return f"a record of {length} bytes is cut off after {left - RECORD_BYTES}"
    return "a record's checksum does not match"
