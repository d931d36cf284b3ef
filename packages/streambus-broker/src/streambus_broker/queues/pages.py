"""The records that a queue tracks, in packed arrays of one page per 1,024 offsets. Pure.

A record takes 4 bytes, 8 more while it waits, and 8 more in an ordered queue. Accepted records take
none. The stored form is described in docs/formats/coordination.md.
"""

from __future__ import annotations

import heapq
import math
import struct
import zlib
from array import array
from bisect import bisect_left, bisect_right
from itertools import compress, islice, takewhile
from typing import TYPE_CHECKING

from streambus_broker.controller.clock_steps import ClockSteps
from streambus_broker.coordinators.page_format import BITMAP_BYTES, DEAD_STATE, DEFLATE, SLOT_BITS
from streambus_protocol import QueuePage

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

# The states of a record. They are plain ints because they index lists and fill byte arrays.
AVAILABLE = 0
DELAYED = 1
"""Waits until its due time, and only then queues up behind the other records of its key."""
BACKOFF = 2
"""Waits for its retry, and blocks later records of its key."""
FAILED = 3
"""Has no attempts left, and its dead letter is not written yet."""
DEAD = DEAD_STATE
"""Finished without success; tracked only for a redrive."""
NEW = 5
"""Available since it was read from the log. NEW to ISOLATED are stored as AVAILABLE."""
SUSPECT = 6
"""Available, and may have crashed its earlier members."""
BLOCKED = 7
ACQUIRED = 8
ISOLATED = 9
"""A suspect before its last attempt, available only to a member that holds nothing else."""
UNREAD = 10
"""An offset that the cursor has passed, and that is read later. It may hold no job."""
_STATES = range(UNREAD + 1)
_STORED_STATES = bytes(each if each < NEW or each == UNREAD else AVAILABLE for each in range(256))

PAGE_OFFSETS = 1 << SLOT_BITS
_SLOTS = array("H", range(PAGE_OFFSETS))
_KEYED_LAYOUT = struct.pack("<q", -2)
"""Begins version 2 of the stored timers, which also has the keys. No timer is negative."""
_REKEYED_PAGES_MAX = 64  # in one change
_RETIMED_PAGES_MAX = 16  # in one step


class Page:
    """The tracked records among 1,024 offsets, as parallel arrays.

    Attributes:
        base: The page's first offset.
        slots: Each record's offset minus ``base``, ascending.
        bitmap: The slots as bits.
        states: Each record's state.
        failures: Each record's number of failed attempts.
        keys: The hash of each record's key, or 0 for no key; empty in an unordered queue. An
            `UNREAD` offset's entry has no meaning, and a page of only such offsets needs none.
        timers: ``due_ms * 1024 + slot`` of the waiting records, ascending.
        has_stored_keys: Whether the stored timers include the keys.
        steps_ms: The `ClockSteps.total_ms` for which the timers are right.
        began_s: For each timer, the time at which its wait began. It is not stored.
        setbacks_ms: By slot, how far a timer has moved back with the clock.
    """

    __slots__ = (
        "base",
        "began_s",
        "bitmap",
        "failures",
        "has_stored_keys",
        "keys",
        "setbacks_ms",
        "slots",
        "states",
        "steps_ms",
        "timers",
    )

    def __init__(self, base: int) -> None:
        self.base = base
        self.bitmap = self.steps_ms = 0
        self.began_s = array("I")
        self.setbacks_ms: dict[int, int] = {}
        self.has_stored_keys = False
        self.slots, self.keys, self.timers = array("H"), array("Q"), array("q")
        self.states, self.failures = bytearray(), bytearray()

    def run_length(self, index: int, count_max: int) -> int:
        """The number of consecutive offsets from ``index`` on with equal state and failures."""
        if index + 1 == len(self.states) or self.states[index + 1] != self.states[index]:
            return 1
        bits = self.bitmap >> self.slots[index]
        count = min(count_max, (~bits & bits + 1).bit_length() - 1)
        for column in (self.states, self.failures):
            run = column[index : index + count]
            count -= len(run.lstrip(run[:1]))
        return count

    def set_keys(self, first: int, keys: Sequence[int]) -> None:
        """Set the keys from an index on. A page with any key gets an entry for each record."""
        if keys or self.keys:
            self.keys.frombytes(bytes(self.keys.itemsize * (len(self.slots) - len(self.keys))))
            self.keys[first : first + len(keys)] = array("Q", keys)

    def drop_stale_timers(self) -> None:
        """Keep only the timers of waiting records."""
        if len(self.timers) == self.states.count(DELAYED) + self.states.count(BACKOFF):
            return  # each waiting record has a timer
        waiting = set(compress(self.slots, (each in (DELAYED, BACKOFF) for each in self.states)))
        kept = [each % PAGE_OFFSETS in waiting for each in self.timers]
        self.timers = array("q", compress(self.timers, kept))
        self.began_s = array("I", compress(self.began_s, kept))

    def retime(self, steps: ClockSteps) -> bool:
        """Move back the waits whose start is in the future again; return whether a timer changed.

        Other timers get their original time, also after a step was undone.
        """
        before, former_ms, rows = self.timers, self.setbacks_ms, []
        self.steps_ms, self.setbacks_ms = steps.total_ms, {}
        for timer, began_s in zip(before, self.began_s, strict=True):
            due_ms, slot = divmod(timer, PAGE_OFFSETS)
            if back_ms := steps.setback_since_ms(began_s * 1000):
                self.setbacks_ms[slot] = back_ms
            due_ms = max(0, due_ms + former_ms.get(slot, 0) - back_ms)
            rows.append((due_ms << SLOT_BITS | slot, began_s))
        rows.sort()
        self.timers = array("q", [timer for timer, _ in rows])
        self.began_s = array("I", [began_s for _, began_s in rows])
        return self.timers != before

    def encode(self, *, with_timers: bool, with_keys: bool) -> QueuePage:
        """Build the stored form. Timers and keys are large, so only an addition rewrites them."""
        bitmap = self.bitmap.to_bytes(BITMAP_BYTES, "little")
        records = bitmap + self.states.translate(_STORED_STATES) + self.failures
        timers = None
        if with_timers or not (self.timers or self.has_stored_keys):
            timers = struct.pack(f"<{len(self.timers)}q", *self.timers)
            self.has_stored_keys = with_keys and bool(self.keys)
            if self.has_stored_keys:
                keys = struct.pack(f"<{len(self.slots)}Q", *self.keys)
                timers = _KEYED_LAYOUT + bitmap + keys + timers
        return QueuePage(self.base >> SLOT_BITS, zlib.compress(records, 1, DEFLATE), timers)

    @classmethod
    def decode(cls, stored: QueuePage) -> Page:
        """Read the stored form."""
        page, records = cls(stored.number << SLOT_BITS), zlib.decompress(stored.records, DEFLATE)
        page.bitmap = int.from_bytes(records[:BITMAP_BYTES], "little")
        page.slots.extend(_slots_of(page.bitmap))
        page.states += records[BITMAP_BYTES : -len(page.slots)]
        page.failures += records[-len(page.slots) :]
        timers = stored.timers or b""
        if timers.startswith(_KEYED_LAYOUT):
            timers = page._decode_keys(timers.removeprefix(_KEYED_LAYOUT))
        if timers:
            page.timers.extend(struct.unpack(f"<{len(timers) // 8}q", timers))
            page.drop_stale_timers()
        return page

    def _decode_keys(self, data: bytes) -> bytes:
        """Take the keys of the records that are still tracked; return the rest of the data."""
        slots = list(_slots_of(int.from_bytes(data[:BITMAP_BYTES], "little")))
        keys = dict(
            zip(slots, struct.unpack_from(f"<{len(slots)}Q", data, BITMAP_BYTES), strict=True)
        )
        self.keys.extend(keys[slot] for slot in takewhile(keys.__contains__, self.slots))
        self.has_stored_keys = True
        return data[BITMAP_BYTES + 8 * len(slots) :]


def _to_seconds(time_ms: int) -> int:
    return min(max(time_ms // 1000, 0), 2**32 - 1)


def _slots_of(bitmap: int) -> Iterable[int]:
    return compress(_SLOTS, map("1".__eq__, f"{bitmap:b}"[::-1]))


class PageTable:
    """All pages of a queue's partition, indexed by state and by due time.

    Args:
        steps: The steps of the clock by which records are due.

    Attributes:
        pages: The pages by base offset, ascending.
        counts: The number of records in each state.
        by_state: For each state, the pages that may have such records, in the order of arrival.
        dirty: The base offsets of the pages to store, and whether each has a new timer or key.
    """

    def __init__(self, steps: ClockSteps | None = None) -> None:
        self.pages: dict[int, Page] = {}
        self.counts = [0] * len(_STATES)
        self.by_state: list[dict[int, Page]] = [{} for _ in _STATES]
        self.dirty: dict[int, bool] = {}
        self._stores_keys = False
        self._last_found = [0] * len(_STATES)
        self._unfinished: dict[int, Page] = {}  # ``pages`` without leading pages of dead records
        self._due: list[tuple[int, int]] = []  # heap of (earliest due time, base); may be stale
        self._steps = steps or ClockSteps()
        self._steps_ms = self._steps.total_ms
        self._to_retime: list[Page] = []

    def load(self, page: Page, began_ms: int = 0) -> None:
        """Add a stored page that follows all others; its waits count as begun at ``began_ms``."""
        page.steps_ms = self._steps_ms
        page.began_s = array("I", [_to_seconds(began_ms)]) * len(page.timers)
        self.pages[page.base] = self._unfinished[page.base] = page
        for state in set(page.states):
            self.counts[state] += page.states.count(state)
            self.by_state[state][page.base] = page
        self._index_timers(page)

    def append(self, start: int, stop: int, keys: Sequence[int], state: int = NEW) -> Page:
        """Add records that follow all others, and lie within one page."""
        slot, count = start % PAGE_OFFSETS, stop - start
        page = self.pages.get(start - slot) or Page(start - slot)
        self.pages[page.base] = self._unfinished[page.base] = self.by_state[state][page.base] = page
        page.bitmap |= (1 << count) - 1 << slot
        page.slots += _SLOTS[slot : slot + count]
        page.states += bytes((state,)) * count
        page.failures += bytes(count)
        page.set_keys(len(page.slots) - count, keys)
        self.counts[state] += count
        self._touch_keys(page)
        return page

    def _touch_keys(self, page: Page) -> None:
        self.touch(page)
        self.dirty[page.base] |= self._stores_keys or page.has_stored_keys

    def remove(self, page: Page, first: int, stop: int) -> None:
        """Stop tracking the records at the indexes from ``first`` up to ``stop``."""
        states = page.states[first:stop]
        is_uniform = states.count(states[0]) == len(states)
        for state in (states[0],) if is_uniform else set(states):
            self.counts[state] -= states.count(state)
        page.bitmap &= ~((2 << page.slots[stop - 1]) - (1 << page.slots[first]))
        span = slice(first, stop)
        del page.slots[span], page.states[span], page.failures[span], page.keys[span]
        self.touch(page)
        if not page.slots:
            for index in (self.pages, self._unfinished, *self.by_state):
                index.pop(page.base, None)
        elif DELAYED in states or BACKOFF in states:
            page.drop_stale_timers()
            self._index_timers(page)

    def set_state(self, page: Page, index: int, state: int, count: int = 1) -> None:
        """Change records that have one state. Call `touch` if the change has to be stored."""
        before = page.states[index]
        self.counts[before] -= count
        self.counts[state] += count
        if count == 1:
            page.states[index] = state
        else:
            page.states[index : index + count] = bytes((state,)) * count
        self.by_state[state][page.base] = page
        if before == DEAD and page.base not in self._unfinished:
            self._unfinished = self.pages.copy()
        elif before == UNREAD:
            self._touch_keys(page)

    def mark_unread(self, page: Page, index: int) -> None:
        """Make a record of any page `UNREAD`, and keep the pages of that state ascending."""
        is_listed = page.base in self.by_state[UNREAD]
        self.set_state(page, index, UNREAD)
        if not is_listed:
            self.by_state[UNREAD] = dict(sorted(self.by_state[UNREAD].items()))

    def first_unread(self) -> range:
        """The lowest consecutive `UNREAD` offsets within one page. There must be some."""
        page, index = self.first(UNREAD, continues=False)
        start = page.base + page.slots[index]
        return range(start, start + page.run_length(index, PAGE_OFFSETS))

    def move(self, offsets: Iterable[int], state: int) -> list[int]:
        """Like `set_state` for many unfinished records; return the offsets that are not tracked."""
        ordered, missing, at = sorted(offsets), [], 0
        while at < len(ordered):
            start, first = ordered[at], at
            at += 1
            if (found := self.find(start)) is None:
                missing.append(start)
                continue
            if at < len(ordered) and ordered[at] == start + 1:
                stop = first + found[0].run_length(found[1], len(ordered) - first)
                at = bisect_right(range(stop), start - first, at, key=lambda n: ordered[n] - n)
            self.set_state(*found, state, at - first)
        return missing

    def touch(self, page: Page) -> None:
        """Mark a page as changed."""
        self.dirty.setdefault(page.base, False)

    def find(self, offset: int) -> tuple[Page, int] | None:
        """The page and the index of a record; None if it is not tracked."""
        slot = offset % PAGE_OFFSETS
        page = self.pages.get(offset - slot)
        if page is None or not page.bitmap >> slot & 1:
            return None
        return page, bisect_left(page.slots, slot)

    def spans(self, start: int, stop: int) -> list[tuple[Page, int, int]]:
        """List each page of a short offset range, with the range of its records' indexes."""
        found, base = [], start - start % PAGE_OFFSETS
        while base < stop:
            if page := self.pages.get(base):
                first = bisect_left(slots := page.slots, start - base)
                last = bisect_left(slots, stop - base, first, min(len(slots), first + stop - start))
                if first < last:
                    found.append((page, first, last))
            base += PAGE_OFFSETS
        return found

    def first(self, state: int, *, continues: bool = True) -> tuple[Page, int]:
        """Find a record of a state that has records.

        The search takes the page that has waited longest. If it ``continues``, it first tries the
        last result's page and its successor, which often share a batch.
        """
        pages, base = self.by_state[state], self._last_found[state]
        while True:
            page = (continues and pages.get(base)) or next(iter(pages.values()))
            if (index := page.states.find(state)) >= 0:
                self._last_found[state] = page.base
                return page, index
            del pages[page.base]
            base = page.base + PAGE_OFFSETS

    def first_from(self, offset: int, states: Iterable[int]) -> tuple[Page, int] | None:
        """Find the first record from an offset on that has one of some states. Cost: O(pages)."""
        found = [
            (base, index)
            for state in states
            for base, page in self.by_state[state].items()
            if (index := page.states.find(state, bisect_left(page.slots, offset - base))) >= 0
        ]
        return (self.pages[min(found)[0]], min(found)[1]) if found else None

    def count_before(self, offset: int, state: int) -> int:
        """Count the records of a state before an offset. Cost: O(pages)."""
        return sum(
            page.states.count(state, 0, bisect_left(page.slots, offset - base))
            for base, page in self.by_state[state].items()
            if base < offset
        )

    def first_unfinished(self) -> int | None:
        """The lowest offset that is not `DEAD`."""
        while self._unfinished:
            page = next(iter(self._unfinished.values()))
            if rest := len(page.states.lstrip(bytes((DEAD,)))):
                return page.base + page.slots[-rest]
            del self._unfinished[page.base]
        return None

    def store_keys(self) -> None:
        """Store keys from now on, and mark some pages as changed that were stored without them."""
        self._stores_keys = True
        lacking = (
            page.base for page in self.pages.values() if page.keys and not page.has_stored_keys
        )
        self.dirty.update(dict.fromkeys(islice(lacking, _REKEYED_PAGES_MAX), True))

    def take_dirty(self) -> tuple[QueuePage, ...]:
        """Encode the changed pages, and mark them as unchanged."""
        dirty, self.dirty = self.dirty, {}
        return tuple(
            self.pages[base].encode(with_timers=has_new_timer, with_keys=self._stores_keys)
            if base in self.pages
            else QueuePage(base >> SLOT_BITS, b"", b"")
            for base, has_new_timer in dirty.items()
        )

    # --- timers --------------------------------------------------------------------------------

    def add_timer(self, page: Page, index: int, due_ms: int, began_ms: int) -> None:
        """Set a record's only due time, which allows for the steps since its wait began."""
        self._retime(page)
        timer = due_ms << SLOT_BITS | page.slots[index]
        position = bisect_right(page.timers, timer)
        page.timers.insert(position, timer)
        page.began_s.insert(position, _to_seconds(began_ms))
        if back_ms := self._steps.setback_since_ms(began_ms):
            page.setbacks_ms[page.slots[index]] = back_ms
        self.dirty[page.base] = True
        if page.timers[0] == timer:
            self._index_timers(page)

    def follow_clock(self) -> bool:
        """Adapt some pages to a step of the clock; return whether all timers are right."""
        if self._steps_ms != self._steps.total_ms:
            self._steps_ms, self._to_retime = self._steps.total_ms, list(self.pages.values())
        for _ in range(min(len(self._to_retime), _RETIMED_PAGES_MAX)):
            self._retime(self._to_retime.pop())
        return not self._to_retime

    def _retime(self, page: Page) -> None:
        if page.steps_ms != self._steps.total_ms and page.retime(self._steps):
            self.dirty[page.base] = True
            self._index_timers(page)

    def next_due_ms(self) -> float:
        """The earliest due time; infinity if no record waits."""
        while self._due:
            due_ms, base = self._due[0]
            page = self.pages.get(base)
            if page is not None and page.timers and page.timers[0] >> SLOT_BITS == due_ms:
                return due_ms
            heapq.heappop(self._due)
        return math.inf

    def pop_timer(self) -> tuple[Page, int]:
        """Remove the timer that `next_due_ms` has just reported, and return its record."""
        page = self.pages[self._due[0][1]]
        slot = page.timers.pop(0) % PAGE_OFFSETS
        del page.began_s[0]
        page.setbacks_ms.pop(slot, None)
        if page.timers:
            heapq.heapreplace(self._due, (page.timers[0] >> SLOT_BITS, page.base))
        else:
            heapq.heappop(self._due)
        return page, bisect_left(page.slots, slot)

    def _index_timers(self, page: Page) -> None:
        if len(self._due) > 2 * len(self.pages) + 100:  # most entries are stale
            timed = (each for each in self.pages.values() if each.timers)
            self._due = sorted((each.timers[0] >> SLOT_BITS, each.base) for each in timed)
        elif page.timers:
            heapq.heappush(self._due, (page.timers[0] >> SLOT_BITS, page.base))
