"""Detects that this process is a forked child, and resets the state that it has inherited.

A host that forks in C, such as uWSGI, runs none of Python's fork hooks. Every call into a client
therefore begins with `reset_if_forked`, and the hook is only a shortcut. Hot paths test the flag
themselves::

    if not owns_state[0]:
        reset_if_forked()

On Linux the flag is in a page that the kernel clears in every child (``MADV_WIPEONFORK``, see
madvise(2)), so the test needs no system call. Elsewhere it compares the process id.
"""

from __future__ import annotations

import os
import weakref
from functools import partial
from operator import attrgetter
from random import Random
from typing import TYPE_CHECKING, Protocol

from streambus_client._interpreter import reentrant_lock
from streambus_client.runtime.system import page_wiped_by_fork

if TYPE_CHECKING:
    import mmap
    import threading
    from collections.abc import Callable


class Inheritable(Protocol):
    """An object with state that belongs to one process."""

    def _reset_after_fork(self) -> None:
        """Leave the state to the parent. This must not take a lock that the child inherited."""


class _ProcessIdFlag:
    """A flag that is set only in the process that has set it.

    A read runs no Python code, so no signal handler can raise in it. ``Transaction.__exit__``
    reads the flag before its ``try``, where an exception would leave the transaction open.
    """

    def __init__(self) -> None:
        self._owner_pid = [0]
        self._current_pid = iter(os.getpid, None)
        is_owner = map(self._owner_pid.__contains__, self._current_pid)
        self._read = partial(next, is_owner)  # the index becomes the unused default of `next`

    __getitem__ = property(attrgetter("_read"))

    def __setitem__(self, _index: int, is_set: int) -> None:
        self._owner_pid[0] = next(self._current_pid) if is_set else 0


def _new_flag() -> mmap.mmap | _ProcessIdFlag:
    return page_wiped_by_fork() or _ProcessIdFlag()


owns_state = _new_flag()
"""``owns_state[0]`` is false from a fork until the child has reset its state."""
owns_state[0] = True

_locks: dict[int, threading.RLock] = {}  # by process id, because a parent's thread may hold its own
_randoms: weakref.WeakSet[Random] = weakref.WeakSet()
_module_resets: list[Callable[[], None]] = []
_objects: weakref.WeakSet[Inheritable] = weakref.WeakSet()


def new_random() -> Random:
    """Return a source of randomness that gets a new seed in every child."""
    random = Random()  # noqa: S311 - for jitter and ids, not for secrets
    _randoms.add(random)
    return random


def on_fork(reset: Callable[[], None]) -> None:
    """Register a function that resets a module's state in every child."""
    _module_resets.append(reset)


def register_for_fork(client: Inheritable) -> None:
    """Register an object to be reset in every child. Call `reset_if_forked` before creating it."""
    _objects.add(client)


def reset_if_forked() -> None:
    """Reset all inherited state, once in each child. Other threads wait until that is done."""
    if owns_state[0]:
        return
    with _locks.setdefault(os.getpid(), reentrant_lock()):
        if owns_state[0]:
            return
        for random in list(_randoms):
            random.seed()
        for reset in _module_resets:
            reset()
        for client in list(_objects):
            if not owns_state[0]:  # a signal handler or a finalizer may have finished the work
                client._reset_after_fork()
        owns_state[0] = True


if hasattr(os, "register_at_fork"):  # pragma: no branch - missing where nothing can fork
    os.register_at_fork(after_in_child=reset_if_forked)
