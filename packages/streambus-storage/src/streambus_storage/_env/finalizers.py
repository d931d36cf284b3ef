"""Clean-up of unclosed trees: at garbage collection, at exit, and in a forked child.

- An unreferenced tree is closed in a separate thread, because the garbage collector may run while
  any lock is held. Reopening the directory waits for that close.
- At the end of the program all trees are closed while their threads still run. A tree that is
  closed later, by a destructor or a generator's ``finally``, would wait for threads that the
  interpreter no longer runs.
- A forked child must not write to its parent's files, or release its parent's lock. Its copy of
  every tree that is open for writing is closed. That writes nothing and takes no lock, because
  another thread of the parent may have held the lock at the fork.
- A host that forks in C runs no hook. So every way into a tree calls `abandon_if_forked` before it
  takes a lock or touches a file. Hot paths first test `owns_trees` themselves.
"""

from __future__ import annotations

import _thread
import atexit
import contextlib
import gc
import logging
import os
import warnings
import weakref
from typing import TYPE_CHECKING, Protocol

from streambus_storage._env.fork_flag import new_flag
from streambus_storage._env.system import WAIT_SECONDS_MAX
from streambus_storage._interpreter import reentrant_lock

if TYPE_CHECKING:
    import threading

EXIT_SECONDS_MAX = 60.0
"""How long program exit waits for a tree that another thread is closing."""

logger = logging.getLogger("streambus_storage")


class OpenTree(Protocol):
    """The part of `Engine` that the finalizers use.

    Attributes:
        directory: The tree's directory.
        has_threads: True if workers are threads, False if a simulated scheduler runs them.
        ended: Set when everything is closed, and the lock is released.
    """

    directory: str
    has_threads: bool
    ended: threading.Event

    def close(self) -> None:
        """Close the tree."""

    def is_blocked_by_caller(self) -> bool:
        """Whether the tree cannot finish closing before the calling thread's current call does."""

    def abandon_in_child(self) -> None:
        """In a forked child, close the inherited file handles without writing anything."""


_open: set[weakref.ref[OpenTree]] = set()  # not a WeakSet: another thread may add during iteration
_closing: set[OpenTree] = set()  # trees that `close_in_thread` is closing
_fork_locks: dict[int, threading.RLock] = {}  # by process id: a parent's thread may hold its own
owns_trees = new_flag()
"""``owns_trees[0]`` is false from a fork until the child has abandoned its parent's trees."""
owns_trees[0] = True


def register(tree: OpenTree) -> None:
    """Register an open tree for clean-up at exit and after a fork."""
    _open.add(weakref.ref(tree, _open.discard))


def unregister(tree: OpenTree) -> None:
    """Unregister a closed tree from clean-up at exit and after a fork."""
    _open.discard(weakref.ref(tree))
    _closing.discard(tree)


def _open_trees() -> list[OpenTree]:
    """Return the trees that are open."""
    return [tree for tree in (reference() for reference in list(_open)) if tree is not None]


def close_unreferenced(tree: OpenTree) -> None:
    """Close an unreferenced tree. Called by the garbage collector, so it takes no tree's lock."""
    abandon_if_forked()
    if tree.ended.is_set():
        return
    close_in_thread(tree)
    warnings.warn(f"{tree.directory}: a tree was dropped, not closed", ResourceWarning, 2)


def close_in_thread(tree: OpenTree) -> None:
    """Start to close a tree in a new thread, without taking a lock."""
    _closing.add(tree)
    with contextlib.suppress(RuntimeError):  # no new threads: the next open closes the tree
        _thread.start_new_thread(_close, (tree,))


def wait_for_close(directory: str) -> None:
    """Wait until `close_in_thread` has closed this directory's tree, if it can do so now."""
    abandon_if_forked()
    for tree in list(_closing):
        if tree.directory == directory and not tree.is_blocked_by_caller():
            _close(tree)
            while not tree.ended.is_set():
                tree.ended.wait(WAIT_SECONDS_MAX)


def collect_unreferenced(directory: str) -> bool:
    """Garbage-collect an unreferenced, unclosed tree; return whether one may exist.

    A tree held only by a cycle, such as a traceback, is not finalized until the garbage collector
    runs.
    """
    if not any(tree.has_threads and tree.directory == directory for tree in _open_trees()):
        return False
    gc.collect()
    return True


def _close(tree: OpenTree) -> None:
    try:
        tree.close()
    except Exception as exc:  # noqa: BLE001 - no caller to notify; close the other trees
        logger.warning("%s: closing failed: %s", tree.directory, exc)
    if tree.ended.is_set():
        _closing.discard(tree)


def _at_exit() -> None:
    abandon_if_forked()
    for tree in _open_trees():
        if tree.has_threads:
            _close(tree)
            tree.ended.wait(EXIT_SECONDS_MAX)


def abandon_if_forked() -> None:
    """Leave the open trees to the parent, once in each child. Other threads wait for that."""
    if owns_trees[0]:
        return
    with _fork_locks.setdefault(os.getpid(), reentrant_lock()):
        for tree in _open_trees():
            if not owns_trees[0]:  # another thread or a finalizer may have finished the work
                tree.abandon_in_child()
            if tree.ended.is_set():
                unregister(tree)
        owns_trees[0] = True


atexit.register(_at_exit)
if hasattr(os, "register_at_fork"):  # pragma: no branch - missing where nothing can fork
    os.register_at_fork(after_in_child=abandon_if_forked)
