"""Locks that know their owner, so that a call never waits for a lock that its own thread holds.

A signal handler, a finalizer or a callback can call the tree in the middle of another call. The
interrupted call cannot release its locks until the new call returns. There are two kinds of lock:

- An `OrderedLock` guards state that is inconsistent while the lock is held. The new call raises.
- A plain reentrant lock guards work that may be done twice, such as opening a table. The new call
  enters, and the code under the lock allows for that.

A call that waits for background work first checks that its thread holds neither kind.
"""

from __future__ import annotations

from operator import attrgetter
from typing import TYPE_CHECKING, Any

from streambus_storage._interpreter import reentrant_lock
from streambus_storage.errors import ReentrantCallError

if TYPE_CHECKING:
    import threading
    from collections.abc import Callable


def is_owned(lock: threading.RLock) -> bool:
    """Whether the calling thread holds a reentrant lock, as `threading.Condition` tests it."""
    return lock._is_owned()  # type: ignore[attr-defined,no-any-return]  # missing from the stubs


class OrderedLock:
    """A lock that raises `ReentrantCallError` where waiting for it could never end.

    ``__enter__`` and ``__exit__`` are properties that return the methods of a `reentrant_lock`. So
    no signal handler runs between acquiring the lock and entering the block, where its exception
    would leave the lock held.

    Args:
        inner: The next lock in the order, which this lock's holder may wait for. A thread that
            holds it, or any later one, must not wait for this lock.

    Attributes:
        mutex: The underlying lock, for a hot path that makes the check itself.
    """

    __slots__ = ("_ownership_tests", "mutex")

    def __init__(self, inner: OrderedLock | None = None) -> None:
        mutex: Any = reentrant_lock()
        self.mutex = mutex
        later = inner._ownership_tests if inner else ()
        self._ownership_tests: tuple[Callable[[], bool], ...] = (mutex._is_owned, *later)

    def is_blocked_by_caller(self) -> bool:
        """Whether the calling thread holds this lock or an inner one."""
        return any(is_held() for is_held in self._ownership_tests)

    def check(self) -> None:
        """Raise `ReentrantCallError` unless the calling thread may wait for this lock."""
        for is_held in self._ownership_tests:
            if is_held():
                raise ReentrantCallError

    def locked(self) -> bool:
        """Whether any thread holds the lock."""
        return bool(self.mutex.locked())

    @property
    def __enter__(self) -> Callable[[], bool]:
        for is_held in self._ownership_tests:  # `check`, inlined
            if is_held():
                raise ReentrantCallError
        return self.mutex.__enter__  # type: ignore[no-any-return]  # see `mutex`

    __exit__: Any = property(attrgetter("mutex.__exit__"))
