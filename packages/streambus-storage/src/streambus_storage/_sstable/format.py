"""The fixed parts of a table file; docs/formats/sstable.md describes the whole.

A file is: raw values and data blocks in the order written, then filter block, index block, and a
footer of fixed size. The index is msgpack columns: ``[last keys, offsets, lengths, counts]``,
one row per data block; the lengths include the trailers.
"""

from __future__ import annotations

import struct

from xxhash import xxh3_64_intdigest

from streambus_storage._tuples import NamedTuple
from streambus_storage.errors import CorruptionError, FormatVersionError

TABLE_MAGIC = b"SBUSSST\n"
TABLE_VERSION = 2
"""The current table format version.

Version 1 has no value log references, and uses either of two block layouts; see `legacy_block`.
"""

_FOOTER = struct.Struct("<QIQIQQI8s")
_CHECKSUM = struct.Struct("<Q")
FOOTER_BYTES = _FOOTER.size + _CHECKSUM.size


class Footer(NamedTuple):
    """A table's footer: the locations of its index and filter, and its entry counts.

    Attributes:
        index_offset: Offset of the index block.
        index_length: Its length with trailer.
        filter_offset: Offset of the filter block.
        filter_length: Length of the filter block with its trailer, or 0 if there is no filter.
        entries: Number of entries, deletes included.
        tombstones: Number of deletes among them.
    """

    index_offset: int
    index_length: int
    filter_offset: int
    filter_length: int
    entries: int
    tombstones: int


def encode_footer(footer: Footer, version: int = TABLE_VERSION) -> bytes:
    """Return the last bytes of a table file."""
    head = _FOOTER.pack(*footer, version, TABLE_MAGIC)
    return _CHECKSUM.pack(xxh3_64_intdigest(head)) + head


def decode_footer(data: bytes, path: str, offset: int) -> Footer:
    """Decode the last bytes of a table file; ``offset`` is where they begin.

    Raises:
        CorruptionError: The footer is missing or corrupt.
        FormatVersionError: The table has an unknown format version.
    """
    if len(data) != FOOTER_BYTES:
        raise CorruptionError(path, offset, "the table's footer is truncated")
    (checksum,) = _CHECKSUM.unpack_from(data)
    if checksum != xxh3_64_intdigest(data[_CHECKSUM.size :]):
        raise CorruptionError(path, offset, "the table's footer is damaged")
    *parts, version, magic = _FOOTER.unpack_from(data, _CHECKSUM.size)
    if magic != TABLE_MAGIC:
        raise CorruptionError(path, offset, "not a table: the magic number is wrong")
    if not 1 <= version <= TABLE_VERSION:
        raise FormatVersionError(path, version, TABLE_VERSION)
    footer = Footer(*parts)
    if (
        footer.index_offset + footer.index_length > offset
        or footer.filter_offset + footer.filter_length > offset
    ):
        raise CorruptionError(path, offset, "the table's footer points outside of the file")
    return footer
