"""Makes writes durable in a thread, with one sync for all writes that wait."""

from __future__ import annotations

import threading
from queue import Empty, SimpleQueue
from typing import TYPE_CHECKING, Protocol, runtime_checkable

from streambus_raft._interpreter import forget_waiters_in_children
from streambus_raft.errors import StorageError

if TYPE_CHECKING:
    from collections.abc import Callable

    from streambus_raft._event_loop import EventLoop
    from streambus_raft._model.storage import LogStorage

    Done = Callable[[int, StorageError | None], None]


@runtime_checkable
class SelfSyncing(Protocol):
    """A ``LogStorage`` that syncs by itself, so that the server needs no thread for it."""

    def sync_soon(self, done: Callable[[StorageError | None], None]) -> None:
        """Make all writes so far durable, then call ``done`` exactly once.

        ``done`` gets None, or the failure. Call it from any thread, or before this method
        returns. Callbacks must run in the order of the ``sync_soon`` calls.
        """


class Persister:
    """Syncs a storage on request.

    Args:
        storage: The storage to sync.
        loop: The event loop that gets the reports.
        done: Called on the loop's thread with the number of the latest durable write, and the
            failure or None. It may be called before :meth:`request` returns.
    """

    def __init__(self, storage: LogStorage, loop: EventLoop, done: Done) -> None:
        self._storage = storage
        self._loop = loop
        self._done = done
        self._sync_soon = storage.sync_soon if isinstance(storage, SelfSyncing) else None
        self._requests: SimpleQueue[int | None] = SimpleQueue()
        self._thread: threading.Thread | None = None
        self._loop_thread_id = threading.get_ident()
        forget_waiters_in_children()  # also for the threads that write snapshots
        if self._sync_soon is None:
            self._thread = threading.Thread(target=self._run, name="raft-persister", daemon=True)
            self._thread.start()

    def request(self, sequence: int) -> None:
        """Request a sync of all writes so far; ``sequence`` is the latest write's number."""
        if self._sync_soon is None:
            self._requests.put(sequence)
        else:
            self._sync_soon(_SyncCallback(self, sequence))

    def stop(self) -> None:
        """Stop the thread after its pending requests, and wait for it."""
        if self._thread is not None:
            self._requests.put(None)
            self._thread.join()

    def _run(self) -> None:
        while True:
            sequence = self._requests.get()
            while True:  # requests that came meanwhile share the sync
                if sequence is None:
                    return
                try:
                    sequence, last = self._requests.get_nowait(), sequence
                except Empty:
                    break
                if sequence is None:
                    self._requests.put(None)
                    sequence = last
                    break
            failure: StorageError | None = None
            try:
                self._storage.sync()
            except StorageError as exc:
                failure = exc
            except Exception as exc:  # noqa: BLE001 - the storage may be third-party code
                failure = StorageError(f"sync failed: {exc!r}")
            self._loop.call_soon_threadsafe(self._done, sequence, failure)


class _SyncCallback:
    """Reports the end of a sync on the loop's thread."""

    __slots__ = ("_persister", "_sequence")

    def __init__(self, persister: Persister, sequence: int) -> None:
        self._persister = persister
        self._sequence = sequence

    def __call__(self, failure: StorageError | None) -> None:
        persister = self._persister
        if threading.get_ident() == persister._loop_thread_id:
            persister._done(self._sequence, failure)
        else:
            persister._loop.call_soon_threadsafe(persister._done, self._sequence, failure)
