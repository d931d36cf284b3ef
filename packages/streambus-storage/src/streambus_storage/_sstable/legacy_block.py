"""Reads the column layout of data blocks, which the first release wrote.

Table version 1 was written with two layouts, and the first byte of a block's payload tells them
apart. A column block is the msgpack array ``[keys, values]`` and begins with 0x92. A row block
begins with its first key, a msgpack binary: 0xC4, 0xC5 or 0xC6.

A column block is converted in memory when it is read. The file stays as it is until a compaction
replaces it, so there is no migration that a crash could interrupt.
"""

from __future__ import annotations

from array import array

from streambus_storage._sstable.block import unpack
from streambus_storage._sstable.bloom import hash_key
from streambus_storage._sstable.data_block import encode_entries, key_fingerprints
from streambus_storage.errors import CorruptionError

COLUMNS_HEAD = 0x92
"""The first byte of a column block's payload."""


def columns_to_rows(payload: bytes, path: str, offset: int) -> bytes:
    """Return a column block's entries as a row block, whose reader checks the values.

    Raises:
        CorruptionError: The payload is not two columns of equal length, or a key is not bytes.
    """
    keys, values = unpack(payload, path, offset)
    if not (
        type(keys) is list
        and type(values) is list
        and len(keys) == len(values)
        and set(map(type, keys)) == {bytes}
    ):
        raise CorruptionError(path, offset, "a block does not hold keys and values")
    return encode_entries(keys, values, key_fingerprints(array("Q", map(hash_key, keys))))
