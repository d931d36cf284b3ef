"""An immutable sorted set of keys. A changed copy shares the chunks that did not change."""

from __future__ import annotations

from bisect import bisect_left, bisect_right

from streambus_storage._tuples import NamedTuple

CHUNK_KEYS = 256
"""A chunk is split when it has twice this many keys."""


class SortedKeys(NamedTuple):
    """Keys in ascending chunks. Start from `NO_KEYS`.

    Attributes:
        cuts: The first key of each chunk but the first.
        chunks: The keys. Only the first chunk may be empty.
        size: The number of keys.
    """

    cuts: list[bytes]
    chunks: list[list[bytes]]
    size: int

    def between(self, low: bytes, high: bytes, limit: int, reverse: bool) -> list[bytes]:
        """Return the first (or last) ``limit`` keys of the non-empty [low, high), ascending."""
        cuts, chunks, _ = self
        numbers = range(bisect_right(cuts, low), bisect_left(cuts, high) + 1)
        found: list[bytes] = []
        for number in reversed(numbers) if reverse else numbers:
            chunk = chunks[number]
            part = chunk[bisect_left(chunk, low) : bisect_left(chunk, high)]
            found = part + found if reverse else found + part
            if len(found) >= limit:
                return found[-limit:] if reverse else found[:limit]
        return found

    def replace(self, low: bytes, high: bytes, keys: list[bytes]) -> SortedKeys:
        """Return a set that has exactly the ascending ``keys`` in the non-empty [low, high)."""
        cuts, chunks, _ = self
        first, last = bisect_right(cuts, low), bisect_left(cuts, high)
        left, right = chunks[first], chunks[last]
        joined = left[: bisect_left(left, low)] + keys + right[bisect_left(right, high) :]
        return self._splice(first, last, joined)

    def union(self, keys: list[bytes]) -> SortedKeys:
        """Return a set that also has the ascending ``keys``."""
        result, begin = self, 0
        while begin < len(keys):
            cuts, chunks, _ = result
            number = bisect_right(cuts, keys[begin])
            end = bisect_left(keys, cuts[number]) if number < len(cuts) else len(keys)
            chunk = chunks[number].copy()
            for key in keys[begin:end]:
                at = bisect_left(chunk, key)
                if at == len(chunk) or chunk[at] != key:
                    chunk.insert(at, key)
            result, begin = result._splice(number, number, chunk), end
        return result

    def _splice(self, first: int, last: int, keys: list[bytes]) -> SortedKeys:
        """Return a set with ``keys`` in place of the chunks from ``first`` to ``last``."""
        cuts, chunks, size = self
        if len(keys) >= 2 * CHUNK_KEYS:
            new = [keys[at : at + CHUNK_KEYS] for at in range(0, len(keys), CHUNK_KEYS)]
        elif not cuts:
            return SortedKeys(cuts, [keys], len(keys))
        else:
            new = [keys] if keys or not first else []
        size += len(keys) - sum(map(len, chunks[first : last + 1]))
        cuts, chunks = cuts.copy(), chunks.copy()
        cuts[max(0, first - 1) : last] = [chunk[0] for chunk in (new if first else new[1:])]
        chunks[first : last + 1] = new
        return SortedKeys(cuts, chunks, size)


NO_KEYS = SortedKeys([], [[]], 0)
