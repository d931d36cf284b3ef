"""Decides which records of a compacted log are retained. Pure.

Compaction makes two passes. The first maps each key in the dirty part to its last offset. The
second removes superseded records from the whole log. If the offset map exceeds its memory limit,
the dirty part is processed in several rounds.
"""

from __future__ import annotations

from itertools import repeat
from typing import TYPE_CHECKING

from streambus_protocol import thin_batch

if TYPE_CHECKING:
    from streambus_protocol import Columns

KEYS_MAX = 500_000
KEY_BYTES_MAX = 32 * 1024 * 1024
"""The maximum total size of the keys in compaction's offset map.

Together with the limit on the number of keys, this bounds the map to about 70 MiB. Most logs need
much less.
"""


class OffsetMap:
    """The last offset of each key in a part of a log, up to a limit of memory.

    Attributes:
        by_key: The last offset of each key; records without a key are not in it.
    """

    __slots__ = ("_key_bytes", "by_key")

    def __init__(self) -> None:
        self.by_key: dict[bytes | None, int] = {}
        self._key_bytes = 0

    def add(self, columns: Columns) -> None:
        """Add the keys of a batch. Batches must be added in log order."""
        keys = columns.keys
        if keys is None:
            return
        self.by_key.update(zip(keys, columns.offsets, strict=True))
        self.by_key.pop(None, None)
        self._key_bytes += sum(map(len, filter(None, keys)))  # duplicate keys count again

    @property
    def is_full(self) -> bool:
        """Whether no further batch should be added."""
        return len(self.by_key) >= KEYS_MAX or self._key_bytes >= KEY_BYTES_MAX


def mask_superseded(columns: Columns, last: dict[bytes | None, int]) -> list[bool] | None:
    """Return a keep flag per record, False if it is superseded; None if all are kept."""
    keys = columns.keys
    if keys is None:
        return None
    found = list(map(last.get, keys))
    if found.count(None) == len(found):
        return None
    kept = [
        newest is None or newest <= offset
        for newest, offset in zip(found, columns.offsets, strict=True)
    ]
    return None if all(kept) else kept


def mask_tombstones(columns: Columns, stop: int) -> list[bool] | None:
    """Return a keep flag per record, False for tombstones below ``stop``; None if all are kept."""
    keys = columns.keys
    if keys is None or None not in columns.values:
        return None
    kept = [
        value is not None or key is None or offset >= stop
        for key, value, offset in zip(keys, columns.values, columns.offsets, strict=True)
    ]
    return None if all(kept) else kept


def count_tombstones(columns: Columns, kept: list[bool] | None) -> int:
    """Count the retained tombstones in a batch: records with a key and no value."""
    if columns.keys is None or None not in columns.values:
        return 0
    stays = kept or repeat(True)
    rows = zip(columns.keys, columns.values, stays, strict=False)
    return sum(key is not None and value is None and is_kept for key, value, is_kept in rows)


def encode_retained(columns: Columns, kept: list[bool]) -> bytes | None:
    """Encode a batch's remaining records; None if none remain."""
    return thin_batch(columns, kept) if any(kept) else None
