"""The memory budget (``queued_bytes_max``) that the requests and responses of all clients share.

Each connection has an `Account`, which is charged for a response from the moment that its records
are read until the kernel has taken its last byte. Other brokers are exempt.

Rules:

- Fetches draw on a shared pool. They shrink as it fills, down to one batch, and wait when it is
  full. The reader that has waited longest is served next. Other requests never wait for the pool.
- While the pool is full, fast readers borrow from a reserve. A reader is fast if it took its last
  response promptly. New readers are tried one at a time, so that a crowd cannot fill the reserve.
- A stalled client never repeats an empty fetch. Readers that do are tried first, and the last
  quarter of the reserve is theirs.
- While readers wait, a connection is closed if it reads nothing, or does not return the reserve.
- The size of other responses is not known in advance. If they exceed the whole budget, the
  connections that hold the most are closed.
- Requests may use what responses leave, and always have a minimum.
"""

from __future__ import annotations

import asyncio
import sys
from functools import cache
from operator import attrgetter
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

SMALL_BYTES = 16 * 1024
"""A response up to this size is charged only if the kernel does not take it at once."""
_CHECK_S = 0.25
# Time is counted in checks, so that a blocked event loop does not make readers look slow.
_SLOW_CHECKS, _LOAN_CHECKS, _STALLED_CHECKS, _NEW_CHECKS = 3, 12, 20, 40
_FAST_SHARE, _SLOW_SHARE = 16, 256
"""Under pressure, a fetch gets one in this many of the free bytes."""
_WAKE_BYTES, _WAKE_S = 1024 * 1024, 0.005
"""One waiting reader is woken for this many free bytes, at this interval."""


def trim_heap() -> None:
    """Return the free pages of the C heap to the system."""
    _malloc_trim()(0)


@cache
def _malloc_trim() -> Callable[[int], object]:
    """Find glibc's function that returns free pages to the system; elsewhere, a no-op."""
    try:
        import ctypes

        return ctypes.CDLL(None).malloc_trim
    except ImportError, AttributeError, OSError, TypeError:
        return int


class Account:
    """The response memory of one connection or HTTP request.

    Args:
        budget: The broker's budget.
        evict: Closes the connection, given the reason.
        progress: Returns a number that changes whenever the client has read something.

    Attributes:
        size_bytes: The sum of its charges.
        is_exempt: Whether it is neither charged nor limited.
        is_blocked: Whether a write waits for the client.
        is_fast: Whether the client took its last response promptly; None before its first fetch.
        is_polling: Whether it has ever asked again after a wait for memory timed out.
        is_borrowing: Whether its charges count against the reserve.
        served_at: The check at which it was last allowed records, or first asked for them.
        charged_at: The check since which it has had charges.
        last_progress: The last result of ``progress``, and the check at which that changed.
        waiters: The callbacks of its fetches that wait for memory.
    """

    __slots__ = (
        "_charges",
        "budget",
        "charged_at",
        "evict",
        "is_blocked",
        "is_borrowing",
        "is_exempt",
        "is_fast",
        "is_polling",
        "last_progress",
        "progress",
        "served_at",
        "size_bytes",
        "waiters",
    )

    def __init__(
        self, budget: MemoryBudget, evict: Callable[[str], object], progress: Callable[[], int]
    ) -> None:
        self.budget = budget
        self.evict = evict
        self.progress = progress
        self.size_bytes = self.charged_at = 0
        self.served_at = -1
        self.last_progress = (0, 0)
        self.is_exempt = self.is_blocked = self.is_borrowing = self.is_polling = False
        self.is_fast: bool | None = None
        self.waiters: dict[Callable[[], object], None] = {}
        self._charges: dict[object, int] = {}

    def charge(self, key: object, size_bytes: int) -> None:
        """Set the bytes that are held under ``key``; 0 releases them."""
        change = -self._charges.pop(key, 0)
        if size_bytes and not self.is_exempt:
            self._charges[key] = size_bytes
            change += size_bytes
        if change:
            self.budget.adjust(self, change)

    def room_bytes(self) -> int:
        """The record bytes that a fetch may read now; its first batch may exceed all but 0."""
        return sys.maxsize if self.is_exempt else self.budget.grant(self)

    async def wait_for_room(self) -> None:
        """Wait until `room_bytes` is positive."""
        while not self.room_bytes():
            woken = asyncio.Event()
            self.waiters[woken.set] = None
            try:
                await woken.wait()
            finally:
                self.waiters.pop(woken.set, None)

    def close(self) -> None:
        """Release all charges, and ignore later ones."""
        self.is_exempt = True
        self.evict, self.progress = str, int  # no reference cycle keeps the connection
        for key in list(self._charges):
            self.charge(key, 0)


class MemoryBudget:
    """Decides which clients may use memory.

    Args:
        loop: The event loop.
        bytes_max: The budget.
        idle_s: How long a client may leave a response unread while nobody needs its memory.

    Attributes:
        response_bytes: The charges of all accounts.
        body_bytes: The bodies of the HTTP requests in progress.
        is_tight: Whether fetches are shrunk.
        fetch_bytes_max: The limit on a fetch while they are not.
        denials: How often a fetch found no memory.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, bytes_max: int, idle_s: float) -> None:
        self.bytes_max = bytes_max
        self.response_bytes = self.body_bytes = self.denials = 0
        self.is_tight = False
        self.fetch_bytes_max = bytes_max // 4
        self._loop = loop
        self._idle_checks = idle_s / _CHECK_S
        self._pool_bytes, self._reserve_bytes = bytes_max * 3 // 8, bytes_max // 4
        self._borrowed_bytes = self._now = 0
        self._holders: dict[Account, None] = {}
        self._denied: dict[Account, int] = {}  # with the check of the last denial
        self._is_checking = self._is_waking = False

    @property
    def request_bytes_max(self) -> int:
        """The bytes that unfinished frames may hold now."""
        return max(self.bytes_max - self.response_bytes - self.body_bytes, self.bytes_max // 8)

    def body_bytes_max(self, frame_bytes: int) -> int:
        """The bytes that HTTP bodies may hold beside unfinished frames; half is left for copies."""
        return max(self.bytes_max - self.response_bytes - frame_bytes, self.bytes_max // 8) // 2

    def trim(self) -> None:
        """Under pressure, return the pages of freed responses and HTTP bodies to the system.

        Otherwise they stay resident in the heap's gaps, and in the mostly unused 256 KiB that
        uvloop allocates for each new TLS connection.
        """
        if self.is_tight or self.body_bytes > self.body_bytes_max(0) // 2:
            trim_heap()

    def grant(self, account: Account) -> int:
        """See `Account.room_bytes`."""
        room_bytes, borrows = self.fetch_bytes_max, False
        if self.is_tight:
            free_bytes = self._available_bytes(account)
            if free_bytes <= 0:
                self.denials += 1
                if not account.waiters and self._denied.get(account, self._now) < self._now:
                    account.is_polling = True
                self._denied[account] = self._now
                if account.served_at < 0:
                    account.served_at = self._now
                return 0
            room_bytes = free_bytes // (_FAST_SHARE if account.is_fast else _SLOW_SHARE) + 1
            borrows = self._free_bytes(reserve=False) <= 0
            if not account.waiters:
                self._denied.pop(account, None)
        account.served_at = self._now
        if not account.size_bytes:
            account.is_borrowing, account.is_fast = borrows, True  # until a check finds otherwise
        return room_bytes

    def adjust(self, account: Account, change_bytes: int) -> None:
        """Apply a change of an account's charges."""
        if not account.size_bytes:
            self._holders[account] = None
            account.charged_at, account.last_progress = self._now, (-1, self._now)
            self._schedule_check()
        if change_bytes < 0 and self._denied and not self._is_waking:
            is_full = self._free_bytes(reserve=account.is_borrowing) <= 0
            if is_full or account.waiters:
                self._is_waking = True
                self._loop.call_soon(self._wake)
        account.size_bytes += change_bytes
        self.response_bytes += change_bytes
        self._borrowed_bytes += change_bytes * account.is_borrowing
        self.is_tight = self.response_bytes > self._pool_bytes // 3
        if not account.size_bytes:
            del self._holders[account]
        elif change_bytes > 0 and self.response_bytes > self.bytes_max:
            self._shed()

    def _free_bytes(self, *, reserve: bool) -> int:
        if reserve:
            return self._reserve_bytes * 3 // 4 - self._borrowed_bytes
        return self._pool_bytes - self.response_bytes + self._borrowed_bytes

    def _available_bytes(self, account: Account) -> int:
        if account.is_blocked and self.is_tight:
            return 0
        free_bytes = self._free_bytes(reserve=False)
        loan_bytes = self._free_bytes(reserve=True) + self._reserve_bytes // 4 * account.is_polling
        if account.size_bytes:
            return loan_bytes if account.is_borrowing else free_bytes
        return max(free_bytes, loan_bytes) if account.is_fast else free_bytes

    def _wake(self) -> None:
        """Wake waiting fetches, a few at a time: they may read only in a later loop iteration."""
        promised_bytes, is_full = 0, self._free_bytes(reserve=False) <= 0
        self._is_waking = True
        try:
            # The reserve goes to the readers that have most recently shown that they are fast.
            for account in sorted(self._denied, key=attrgetter("served_at"), reverse=is_full):
                if account.waiters and self._available_bytes(account) > promised_bytes:
                    promised_bytes += _WAKE_BYTES
                    waiter = next(iter(account.waiters))
                    del account.waiters[waiter]
                    self._denied[account] = self._now  # its retry is not a poll
                    waiter()
        finally:
            self._is_waking = promised_bytes > 0
            if self._is_waking:
                self._loop.call_later(_WAKE_S, self._wake)

    def _schedule_check(self) -> None:
        if not self._is_checking:
            self._is_checking = True
            self._loop.call_later(_CHECK_S, self._check)

    def _check(self) -> None:
        """Classify the readers, and free memory for those that wait."""
        now = self._now = self._now + 1
        self._denied = {
            each: at for each, at in self._denied.items() if each.waiters or now - at < _SLOW_CHECKS
        }
        self._is_checking = False
        if self._holders or self._denied:
            self._schedule_check()
        waiting = [each for each in self._denied if not (each.size_bytes or each.is_exempt)]
        self._evict_stalled(len(waiting))
        new = [
            each for each in waiting if each.is_fast is None and now - each.served_at < _NEW_CHECKS
        ]
        if new or any(each.is_fast for each in waiting):
            self._recall_loans()
        if new and self._borrowed_bytes < self._reserve_bytes // 2:
            max(reversed(new), key=attrgetter("is_polling")).is_fast = True
        if not self._is_waking:
            self._wake()
        if waiting:
            self.trim()

    def _evict_stalled(self, waiting_count: int) -> None:
        now = self._now
        for account in list(self._holders):
            if now - account.charged_at >= _SLOW_CHECKS and account.is_blocked:
                account.is_fast = False
            progress, (known, since) = account.progress(), account.last_progress
            if progress != known or not account.is_blocked:
                account.last_progress = progress, now
            elif now - since >= (_STALLED_CHECKS if waiting_count > 0 else self._idle_checks):
                waiting_count -= 1
                self._evict(account, "the client has stopped reading its responses")

    def _recall_loans(self) -> None:
        for account in list(self._holders):
            if self._borrowed_bytes < self._reserve_bytes // 2:
                return
            is_overdue = self._now - account.charged_at >= _LOAN_CHECKS
            if account.is_borrowing and account.is_blocked and is_overdue:
                self._evict(account, "the client reads slowly, and queued_bytes_max is used up")

    def _shed(self) -> None:
        """Get back within the budget; one client may exceed it, so that any response can pass."""
        largest, *others = sorted(self._holders, key=attrgetter("size_bytes"), reverse=True)
        for account in others:
            if self.response_bytes - largest.size_bytes <= self.bytes_max:
                return
            if account.is_blocked or self._now - account.charged_at >= _SLOW_CHECKS:
                self._evict(account, "unread responses exceed queued_bytes_max")

    def _evict(self, account: Account, reason: str) -> None:
        evict = account.evict
        account.close()
        evict(reason)
