"""Writing and restoring snapshots without blocking the event loop."""

from __future__ import annotations

import logging
from functools import cached_property
from typing import TYPE_CHECKING

import anyio

from streambus_raft._core.progress import ProgressState
from streambus_raft._event_loop import run_blocking
from streambus_raft._model.storage import snapshot_chunks
from streambus_raft.errors import (
    BusyError,
    MembershipError,
    RaftError,
    RestoringError,
    SnapshotGoneError,
    StateMachineError,
    StoppedError,
    StorageError,
)

if TYPE_CHECKING:
    from streambus_raft._model.storage import LogStorage, SnapshotMeta
    from streambus_raft._server.driver import Driver
    from streambus_raft._server.replica import Replica

logger = logging.getLogger("streambus_raft.server")


class Snapshotter:
    """Writes and restores the snapshots of one node.

    Args:
        driver: Provides the last applied index, and is notified of each outcome.
        replica: The state machine and client sessions.
        storage: Keeps the snapshots.
        keep_entries: Entries before a snapshot that stay in the log.
    """

    def __init__(
        self, driver: Driver, replica: Replica, storage: LogStorage, keep_entries: int
    ) -> None:
        self._driver = driver
        self._replica = replica
        self._storage = storage
        self._keep_entries = keep_entries
        self.is_busy = False
        self.saved_count = 0
        self.failed_count = 0
        self.restored_count = 0

    @cached_property
    def _lock(self) -> anyio.Lock:
        return anyio.Lock()  # created lazily: it loads the rest of anyio

    def can_start(self) -> bool:
        """Whether the node works, and no snapshot is being written, restored, or sent."""
        driver = self._driver
        if driver.failure is not None:
            return False
        return not (self.is_busy or driver.is_restoring or driver.core.is_snapshot_in_use())

    async def save(self) -> SnapshotMeta:
        """Write a snapshot of the current state, and drop the log that it replaces.

        Raises:
            StorageError, MembershipError, StateMachineError: no snapshot was written. The node
                continues, because taking a snapshot does not change the state.
        """
        async with self._lock:
            self.is_busy = True
            try:
                return await self._save()
            except StorageError, MembershipError, StateMachineError:
                self.failed_count += 1
                raise
            finally:
                self.is_busy = False

    async def _save(self) -> SnapshotMeta:
        driver, storage = self._driver, self._storage
        if driver.is_restoring:
            raise RestoringError
        if driver.failure is not None:  # the state may contain part of a failed command
            raise StoppedError(str(driver.failure)) from driver.failure
        index = driver.applied_index
        if storage.snapshot().index >= index:
            driver.applied_bytes = 0
            return storage.snapshot()
        membership = driver.core.membership_at(index)
        self._warn_of_restarts()
        driver.applied_bytes = 0
        chunks = self._replica.take_snapshot()
        meta = await run_blocking(storage.save_snapshot, index, membership, chunks)
        self.saved_count += 1
        keep_from = driver.core.compactable(index - self._keep_entries)
        if keep_from >= storage.first_index() and driver.failure is None:
            storage.compact(keep_from)
            driver.core.compacted()
        return meta

    def _warn_of_restarts(self) -> None:
        core = self._driver.core
        for member, each in core.status().members.items():
            has_begun = each.state == ProgressState.SNAPSHOT and each.snapshot_offset
            if has_begun and not core.is_snapshot_in_use():
                logger.warning(
                    "node %d has stalled or is slower than the writes; its snapshot transfer must"
                    " start again",
                    member,
                )

    async def try_save(self) -> None:
        """Write a snapshot; a failure is logged, and retried after another snapshot interval."""
        try:
            await self.save()
        except (StorageError, MembershipError, BusyError, StoppedError) as exc:
            logger.warning("a snapshot could not be written: %s", exc)
        except StateMachineError:
            logger.exception("a snapshot could not be taken; the log grows until one succeeds")
        except Exception as exc:
            logger.exception("a snapshot could not be written")
            self._driver.fail(StorageError(f"writing a snapshot failed: {exc!r}"))

    async def restore(self, meta: SnapshotMeta) -> None:
        """Restore a snapshot into the state machine, in a thread, and notify the driver."""
        failure: RaftError | None = None
        try:
            if meta.index:
                chunks = snapshot_chunks(self._storage, meta)
                await run_blocking(self._replica.restore, meta.index, chunks)
                self.restored_count += 1
        except RaftError as exc:
            if isinstance(exc, SnapshotGoneError) and self._storage.snapshot().index > meta.index:
                self._driver.on_restore_superseded()
                return
            failure = exc
        except Exception as exc:
            logger.exception("a snapshot could not be restored")
            failure = StorageError(f"restoring a snapshot failed: {exc!r}")
        self._driver.on_restored(failure)
