"""Cuts records out of a stored Kafka batch without decoding them."""

from __future__ import annotations

from array import array
from typing import TYPE_CHECKING

from streambus_protocol._records.compression import DECOMPRESSED_BYTES_MAX
from streambus_protocol._records.header import KAFKA_MAGIC, read_batch_header
from streambus_protocol.errors import CorruptBatchError, UnsupportedBatchError
from streambus_protocol.kafka._compression import decompress_records
from streambus_protocol.kafka._records import read_raw_varint
from streambus_protocol.kafka._stored import RECORDS_FROM, build_like, wrap_record_batch

if TYPE_CHECKING:
    from collections.abc import Sequence


class RecordSlicer:
    """The positions of the records in a stored batch that a Kafka client wrote.

    Args:
        stored: one whole batch that was verified before.

    Attributes:
        size_bytes: the memory that this object holds.

    Raises:
        BatchError: the batch is native or too large, or its records do not fill it exactly.
    Cost: reads only the length of each record.
    """

    __slots__ = ("_header", "_positions", "_section", "size_bytes")

    def __init__(self, stored: bytes) -> None:
        self._header = header = read_batch_header(stored)
        if header.magic != KAFKA_MAGIC:
            raise UnsupportedBatchError("only a batch in Kafka's format can be sliced")
        section = memoryview(stored)[RECORDS_FROM : header.length]
        self._section = decompress_records(header.codec, section, DECOMPRESSED_BYTES_MAX)
        self._positions = _record_positions(self._section, header.record_count)
        self.size_bytes = len(self._section) + self._positions.itemsize * header.record_count

    def select(self, slices: Sequence[slice]) -> bytes:
        """Build a stored batch of some records, with the original's offset range and timestamps.

        Args:
            slices: ascending ranges of record indexes, with at least one record.

        Raises:
            ModuleNotFoundError: the package ``crc32c`` is missing; the extra ``kafka`` installs it.
        """
        at, count = self._positions, sum(each.stop - each.start for each in slices)
        section = b"".join(self._section[at[each.start] : at[each.stop]] for each in slices)
        return wrap_record_batch(build_like(self._header._replace(record_count=count), section))


def _record_positions(section: bytes, count: int) -> array[int]:
    """The start of each record, and the end of the last one."""
    positions, at = [0], 0
    try:
        for _ in range(count):
            size = section[at]
            if size < 128:
                at += 1 + size // 2
            elif (high := section[at + 1]) < 128:
                at += size // 2 + high * 64 - 62  # two length bytes, less the continuation bit
            else:
                size, at = read_raw_varint(section, at)
                at += size // 2
            positions.append(at)
    except IndexError:
        raise CorruptBatchError("the records of a batch end too early") from None
    if at != len(section):
        raise CorruptBatchError("the lengths of a batch's records do not add up")
    return array("I", positions)
