"""The part of a queue's stored pages that coordinators read; `queues.pages` writes them. Pure."""

import zlib

SLOT_BITS = 10
BITMAP_BYTES = (1 << SLOT_BITS) // 8
DEFLATE = -SLOT_BITS  # raw deflate with a window of 1 KiB
DEAD_STATE = 4


def count_stored(number: int, records: bytes, stop: int) -> int:
    """Count a stored page's unfinished records below an offset. A damaged page has none."""
    slots = min(stop - (number << SLOT_BITS), 1 << SLOT_BITS)
    if slots <= 0:
        return 0
    try:
        data = zlib.decompress(records, DEFLATE)
    except zlib.error:  # a reset is the remedy for such a page, and must succeed
        return 0
    count = (int.from_bytes(data[:BITMAP_BYTES], "little") & (1 << slots) - 1).bit_count()
    return count - data.count(DEAD_STATE, BITMAP_BYTES, BITMAP_BYTES + count)
