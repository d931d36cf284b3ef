"""A cache that downloads its own entries, within a memory budget.

Rules:
    1. A download outlives the request that started it, so short fetches progress on a slow store.
    2. A download of known size first waits for room, in order of arrival. An empty cache has room
       for any size.
    3. A new entry is pinned until its reader finishes or pauses. Readers that outnumber the
       entries thus take turns, instead of evicting each other's downloads. Finished entries are
       evicted first, so that a fast reader does not starve a slow one.
    4. A failure is cached briefly, which limits the retries.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections import OrderedDict
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, TypeVar, cast

from streambus_broker.errors import RemotePendingError, RemoteReadError
from streambus_protocol import ErrorCode

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Hashable

_ValueT = TypeVar("_ValueT")

_PIN_S, _PIN_S_MAX = 0.5, 5.0
"""How long an entry stays pinned after each use, and in total."""
_RETRY_S = 1.0
_IDLE_S = 10.0
"""After this time, an unread entry or failure counts as abandoned."""
_REPEAT_S = 0.001
"""The time that a woken reader has to repeat its read."""
_DOWNLOADS_MAX = 2048
_BUSY_DOWNLOADS = 384
_GATHER_S = 0.02
"""A busy cache wakes a reader this much later, so that one read takes several downloads."""
ENTRY_BYTES_MIN = 2048


@dataclass(slots=True, eq=False)
class _Entry:
    done: asyncio.Future[None]
    wake: Callable[[], None]
    used_s: float
    loaded_s: float | None = None
    pinned_until_s: float = math.inf
    size_bytes: int = 0
    is_awaited: bool = False
    has_waiters: bool = False
    value: Any = None


class DownloadCache:
    """Values by key; the least recently used are evicted first.

    Args:
        bytes_max: The budget for entries and running downloads.
        measure: Estimates a value's size, where that is unknown before its download.

    Attributes:
        size_bytes: The used part of the budget.
    """

    def __init__(self, bytes_max: int, measure: Callable[[Any], int] = lambda _: 0) -> None:
        self.size_bytes = 0
        self._bytes_max = bytes_max
        self._measure = measure
        self._downloads_max = _DOWNLOADS_MAX
        self._loop = asyncio.get_running_loop()
        self._entries: OrderedDict[Hashable, _Entry] = OrderedDict()
        self._tasks: dict[asyncio.Task[None], None] = {}
        self._turn = asyncio.Lock()
        self._unpinned = asyncio.Event()

    @property
    def is_busy(self) -> bool:
        """Whether so many downloads wait or run that reading ahead would delay other readers."""
        return len(self._tasks) >= _BUSY_DOWNLOADS

    def get(
        self,
        key: Hashable,
        load: Callable[[], Awaitable[_ValueT]],
        wake: Callable[[], None],
        size_bytes: int = 0,
    ) -> _ValueT:
        """Return a cached value, or start its download.

        Args:
            key: Identifies the value.
            load: Downloads it.
            wake: Called when its readers should try again.
            size_bytes: The memory to reserve first.

        Raises:
            RemotePendingError: The download has not ended.
            RemoteReadError: It failed, or too many are waiting.
        """
        entry, now_s = self._entries.get(key), self._loop.time()
        if entry is not None and _is_retry_due(entry, now_s):
            self._remove(key)
            entry = None
        if entry is None:
            entry = self._start(key, load, wake, size_bytes)
        entry.used_s, entry.is_awaited = now_s, entry.loaded_s is None
        if entry.loaded_s is None:
            entry.has_waiters = True
            raise RemotePendingError(entry.done)
        if isinstance(entry.value, RemoteReadError):
            raise RemoteReadError(entry.value.code, entry.value.detail)
        entry.pinned_until_s = min(now_s + _PIN_S, entry.loaded_s + _PIN_S_MAX)
        self._entries.move_to_end(key)
        return cast("_ValueT", entry.value)

    def prefetch(
        self,
        key: Hashable,
        load: Callable[[], Awaitable[object]],
        wake: Callable[[], None],
        size_bytes: int,
    ) -> bool:
        """Start a download as `get` does; return False if other readers need the room."""
        if key in self._entries:
            return True
        if self._turn.locked() or len(self._tasks) >= self._downloads_max:
            return False
        if has_room := self._evict(size_bytes, self._loop.time() - _IDLE_S):
            self._resize(self._start(key, load, wake, 0), size_bytes)
        return has_room

    def has_value(self, key: Hashable) -> bool:
        """Whether a download has succeeded, so that `get` returns at once."""
        entry = self._entries.get(key)
        return bool(entry and entry.loaded_s is not None and not isinstance(entry.value, Exception))

    def __contains__(self, key: Hashable) -> bool:
        return key in self._entries

    def unpin(self, key: Hashable) -> None:
        """Allow the eviction of a downloaded value, if it is cached."""
        if (entry := self._entries.get(key)) and entry.loaded_s is not None:
            entry.pinned_until_s = -math.inf
            self._unpinned.set()

    def discard(self, key: Hashable) -> None:
        """Forget a downloaded value, if it is cached."""
        if self.has_value(key):
            self._remove(key)

    def trim_soon(self) -> None:
        """Evict down to the budget, once the other readers of a new entry have had their turn."""
        if self.size_bytes > self._bytes_max:
            self._loop.call_soon(self._evict, 0, self._loop.time())

    def close(self) -> None:
        """Cancel the downloads, and refuse new ones."""
        self._downloads_max = 0
        for task in self._tasks:
            task.cancel()

    def _start(
        self,
        key: Hashable,
        load: Callable[[], Awaitable[object]],
        wake: Callable[[], None],
        size_bytes: int,
    ) -> _Entry:
        if len(self._tasks) >= self._downloads_max:
            raise RemoteReadError(ErrorCode.STORAGE_FAILED, "no more remote reads can start now")
        entry = self._entries[key] = _Entry(self._loop.create_future(), wake, self._loop.time())

        def finish(task: asyncio.Task[None]) -> None:
            del self._tasks[task]
            if entry.loaded_s is None:  # abandoned or cancelled
                self._remove(key)
            gathers = 4 * len(self._tasks) > _BUSY_DOWNLOADS and not self._turn.locked()
            if entry.has_waiters and entry.loaded_s is not None and gathers:
                self._loop.call_later(_GATHER_S, self._notify, entry)
            elif entry.has_waiters:
                self._notify(entry)

        task = self._loop.create_task(self._download(entry, load, size_bytes))
        self._tasks[task] = None
        task.add_done_callback(finish)
        return entry

    async def _download(
        self, entry: _Entry, load: Callable[[], Awaitable[object]], size_bytes: int
    ) -> None:
        if size_bytes and not await self._reserve(entry, size_bytes):
            return
        try:
            entry.value = await load()
            size_bytes = max(entry.size_bytes, self._measure(entry.value))
        except Exception as error:  # noqa: BLE001 - the readers get it
            code = getattr(error, "code", ErrorCode.INTERNAL)
            entry.value, size_bytes = RemoteReadError(code, str(error)), 0  # frees the traceback
            self._unpinned.set()
        self._resize(entry, size_bytes)
        entry.loaded_s = self._loop.time()
        entry.pinned_until_s = entry.loaded_s + _PIN_S
        self._evict(0, entry.loaded_s)

    async def _reserve(self, entry: _Entry, size_bytes: int) -> bool:
        """Wait for room; return False if the entry's readers have left meanwhile."""
        now_s = self._loop.time
        async with self._turn:
            while not (
                self._evict(size_bytes, now_s() - _IDLE_S)
                or self._evict(size_bytes, now_s())
                or not self.size_bytes
            ):
                self._unpinned.clear()
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(_PIN_S / 2):
                        await self._unpinned.wait()
            self._resize(entry, size_bytes)
        if now_s() - entry.used_s > _RETRY_S:
            self._notify(entry)
            await asyncio.sleep(_REPEAT_S)
        return now_s() - entry.used_s <= _RETRY_S

    def _notify(self, entry: _Entry) -> None:
        done, entry.done = entry.done, self._loop.create_future()
        if not done.cancelled():
            done.set_result(None)
        entry.wake()

    def _evict(self, size_bytes: int, unpinned_s: float) -> bool:
        """Evict entries that were unpinned by a time until a size fits; return whether it does."""
        excess_bytes, evicted = self.size_bytes + size_bytes - self._bytes_max, []
        for key, entry in self._entries.items():
            if excess_bytes <= 0:
                break
            if entry.pinned_until_s <= unpinned_s:
                evicted.append(key)
                excess_bytes -= entry.size_bytes
        for key in evicted:
            self._remove(key)
        return excess_bytes <= 0

    def _resize(self, entry: _Entry, size_bytes: int) -> None:
        size_bytes = max(size_bytes, ENTRY_BYTES_MIN)
        self.size_bytes += size_bytes - entry.size_bytes
        entry.size_bytes = size_bytes

    def _remove(self, key: Hashable) -> None:
        self.size_bytes -= self._entries.pop(key).size_bytes
        self._unpinned.set()


def _is_retry_due(entry: _Entry, now_s: float) -> bool:
    """Whether a failure has expired. A failure is kept longer until its reader has seen it."""
    if entry.loaded_s is None or not isinstance(entry.value, RemoteReadError):
        return False
    return now_s - entry.loaded_s >= (_IDLE_S if entry.is_awaited else _RETRY_S)
