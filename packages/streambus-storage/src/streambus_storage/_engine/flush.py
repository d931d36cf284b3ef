"""Flushing: frozen memtables become tables, oldest first.

One worker flushes one memtable at a time, so the flushed sequence number only increases. A WAL
segment is deleted only after its writes and all older writes are in tables.
"""

from __future__ import annotations

import contextlib
import logging
from typing import TYPE_CHECKING

from streambus_storage._compaction.jobs import FlushJob, write_memtable
from streambus_storage._compaction.picker import pick_flush_level
from streambus_storage._compaction.write_stall import is_flush_behind
from streambus_storage._engine.new_tables import leveled_builder, new_tables
from streambus_storage._engine.worker_process import HelperProcess, picklable_options
from streambus_storage._env.os_errors import clear_tracebacks, copy_error
from streambus_storage._env.pacer import Cancelled, Pacer
from streambus_storage._manifest.version import VersionEdit
from streambus_storage._memtable.range_tombstones import flatten, union
from streambus_storage._tiered.builder import Layout, TieredBuilder, memtable_sizes
from streambus_storage._value_log import ValueLogMeta
from streambus_storage.errors import BackgroundError, StorageError

if TYPE_CHECKING:
    from collections.abc import Callable

    from streambus_storage._engine.store import Store
    from streambus_storage._manifest.version import TableMeta, Version
    from streambus_storage._memtable.memtable import MemTable
    from streambus_storage._memtable.range_tombstones import Range
    from streambus_storage._sstable.builder import Builder

logger = logging.getLogger("streambus_storage")

VALUE_LOG_RATIO_MIN = 0.5
"""A WAL segment is kept as a value log only if values fill this fraction of it."""

SMALL_ENTRY_BYTES = 512
"""A flush sorts with `PackedRuns` if the mean entry size in the WAL is at most this value.

`PackedRuns` copies the entries, so it is faster only for small entries.
"""

RETRY_SECONDS = 0.5
"""The pause before a flush is retried after a transient failure, such as a full disk."""


class Flusher:
    """The flush worker of a tree."""

    def __init__(self, store: Store, after: Callable[[], None]) -> None:
        """Create the worker; ``after`` is called when a flush has changed the set of tables."""
        self._store = store
        self._on_flushed = after
        self._failures = 0
        self._error: StorageError | None = None  # from the last flush
        self._helper = HelperProcess(store, self._free_deferred)
        self._warmed_segment = (
            -1
        )  # WAL segment of the last memtable that triggered a helper warm-up
        self._needs_warm_up = False
        self.worker = store.scheduler.worker("streambus-storage-flush", self._step)

    def wake(self) -> None:
        """Ask for a flush, if there is something to flush."""
        self.worker.wake()

    def warm_up_helper(self, memtable: MemTable) -> None:
        """Start the helper process early, once per memtable that large batches are filling.

        Does nothing while the WAL is short: closing the tree would not flush the memtable, so the
        helper process might never be needed.
        """
        if (
            memtable.segment != self._warmed_segment
            and self._helper.should_offload(len(memtable.entries))
            and self._store.needs_flush_on_close()
        ):
            self._warmed_segment, self._needs_warm_up = memtable.segment, True
            self.worker.wake()

    def stop(self) -> None:
        """Stop the worker and wait for it to finish."""
        self.worker.stop()
        self._helper.stop()

    def abandon_in_child(self) -> None:  # pragma: no cover - in a forked child: not measured
        """In a forked child, close the inherited pipes to the parent's helper process."""
        self._helper.abandon()

    def _step(self) -> bool:
        store = self._store
        if store.state is None or store.closing or store.failure is not None:
            return False
        try:
            if not self._flush_oldest():
                self._free_deferred()
                if self._needs_warm_up:
                    self._needs_warm_up = False
                    self._helper.warm_up()
                idle_seconds = self._helper.stop_if_idle()
                if idle_seconds is not None:
                    self.worker.wake(idle_seconds)
                return False
        except Cancelled:
            return False
        except StorageError as exc:
            store.background_error = self._error = clear_tracebacks(exc)
            self._failures += 1
            store.scheduler.notify()
            store.delete_obsolete_files()  # tables still being read when they were dropped
            if store.failure is None:
                self.worker.wake(RETRY_SECONDS)
            return False
        store.clear_background_error(self._error)
        if store.is_tiered:  # there is no helper to keep busy, and deleting files can be slow
            self._free_deferred()
        store.delete_obsolete_files()
        self._on_flushed()
        return True

    def _free_deferred(self) -> None:
        """Free flushed memtables. Runs when idle, during a helper's job, or around a flush."""
        with contextlib.suppress(Cancelled):  # the rest is freed with the tree
            self._store.deferred_free.drain(self._pacer().tick)

    def _flush_oldest(self) -> bool:
        """Flush the oldest frozen memtable; False if there is none."""
        frozen = self._store.current_state().frozen
        if frozen:
            try:
                self._flush(frozen[-1])
            except StorageError, Cancelled:
                raise
            except Exception as exc:
                logger.exception("a flush failed and will be retried")
                raise BackgroundError(f"flush failed: {exc!r}") from exc
        return bool(frozen)

    def wait(self, memtable: MemTable) -> None:
        """Wait until a frozen memtable has been flushed.

        Raises:
            StorageError: Its flush failed; it stays frozen, and the flush is retried.
            ClosedError: The tree was closed concurrently.
        """
        store = self._store
        failures = self._failures

        def is_settled() -> bool:
            state = store.state
            return (
                state is None
                or memtable not in state.frozen
                or self._failures != failures
                or store.closing
                or store.failure is not None
            )

        self.worker.wake()
        store.scheduler.wait(is_settled)
        store.check_writable()
        if memtable in store.current_state().frozen:
            assert self._error is not None  # otherwise the wait would not have ended
            raise copy_error(self._error)

    def _flush(self, memtable: MemTable) -> None:
        """Write one memtable to tables and install them.

        Raises:
            StorageError: The flush failed; its tables are removed and the memtable is kept.
            Cancelled: The tree is closing.
        """
        store = self._store
        pacer = self._pacer()
        deleted = self._deleted_since(memtable)
        part = self._value_log_part(memtable)

        def write(builder: Builder, tick: Callable[[int], None]) -> None:
            self._free_deferred()
            with store.write_lock:
                order_snapshot = memtable.order.snapshot(is_last=True)
            write_memtable(memtable, order_snapshot, builder, tick, deleted, part)

        with (
            store.order_lock,
            new_tables(
                store,
                "flush",
                pacer=pacer,
                builder=self._make_builder(memtable, pacer),
                write=write,
                helper=self._helper,
                job=self._make_job(memtable, deleted) if part is None else None,
            ) as tables,
        ):
            self._submit_next_job()
            store.install(
                lambda version: self._make_edit(version, memtable, tables), flushed=memtable
            )
        store.counters.flushes += 1
        store.counters.flush_bytes += sum(table.size for table in tables)

    def _make_builder(self, memtable: MemTable, pacer: Pacer) -> Builder:
        store = self._store
        if not store.is_tiered:
            return leveled_builder(store, pacer, memtable.last_sequence)
        with store.write_lock:
            order_snapshot = memtable.order.snapshot(is_last=True)
        sizes = memtable_sizes(memtable, order_snapshot, store.options, pacer.tick)
        others = store.current_state().tables.version.extent_index()
        layout = Layout(others, sizes, store.lifetimes, memtable.last_sequence)
        return TieredBuilder(store.options, layout, store.new_table_path, pacer.tick)

    def _submit_next_job(self) -> None:
        """Start the helper process on the next memtable while the previous flush is installed.

        Skipped if range tombstones or value log entries affect the job, as both need a sync first.
        """
        state = self._store.current_state()
        if len(state.frozen) < 2 or any(
            m.range_tombstones or m.value_offsets for m in state.memtables
        ):
            return
        if (job := self._make_job(state.frozen[-2])) is not None:
            self._helper.submit(job)

    def _value_log_part(self, memtable: MemTable) -> ValueLogMeta | None:
        """Sync and return the memtable's segment if it should become a value log, else None.

        Raises:
            StorageError: The log could not be synced.
        """
        entries, value_offsets = memtable.entries, memtable.value_offsets
        if not value_offsets:
            return None
        length = self._store.segment_length(memtable.segment)
        size = 0
        for key, (sequence, _) in value_offsets.items():
            entry = memtable.to_entry(entries[key])
            if entry[0] == sequence:
                size += len(entry[1])
        if length is None or size < length * VALUE_LOG_RATIO_MIN:
            return None
        self._store.commit.wait(memtable.last_sequence)
        return ValueLogMeta(memtable.segment, length, 0)

    def _deleted_since(self, memtable: MemTable) -> tuple[Range, ...]:
        """Return the ranges deleted by newer memtables, after making those deletes durable.

        The flush skips keys in these ranges. Otherwise a full disk might have no space for them,
        and their WAL segments could never be deleted.

        Raises:
            StorageError: The log could not be synced.
        """
        deleted: list[Range] = []
        newest = 0
        for each in self._store.current_state().memtables:
            if each.last_sequence > memtable.last_sequence and each.range_tombstones:
                tombstones = each.range_tombstones
                deleted = union(deleted, flatten(tombstones))
                newest = max(newest, *tombstones.sequences)
        if newest:
            self._store.commit.wait(newest)  # power loss must not undo a delete we rely on
        return tuple(deleted)

    def _pacer(self) -> Pacer:
        store = self._store
        return Pacer(
            store.scheduler,
            store.options.slice_seconds,
            None,
            lambda: store.closing,
            self._is_urgent,
            store.rest_rule(lead=4),  # costs at most a quarter of a memtable in memory
        )

    def _is_urgent(self) -> bool:
        """Whether the flush must not pause, because writers wait or memtables pile up."""
        store = self._store
        is_behind = store.is_tiered and is_flush_behind(store.state, store.options)
        return is_behind or store.is_write_stopped()

    def _make_job(self, memtable: MemTable, deleted: tuple[Range, ...] = ()) -> FlushJob | None:
        """Return the flush as a helper job, or None if it is too small or there is no helper."""
        store = self._store
        if not self._helper.should_offload(len(memtable.entries)):
            return None
        length = store.segment_length(memtable.segment)
        if length is None:
            return None
        is_small = length <= SMALL_ENTRY_BYTES * len(memtable.entries)
        return FlushJob(
            store.directory,
            picklable_options(store.options),
            memtable.segment,
            length,
            memtable.first_sequence,
            memtable.last_sequence,
            deleted,
            is_plain=is_small and not (deleted or memtable.range_tombstones),
        )

    def _make_edit(
        self, version: Version, memtable: MemTable, tables: list[TableMeta]
    ) -> VersionEdit:
        """Return the manifest edit that adds the flushed tables. Requires the manifest lock."""
        compacting = self._store.compacting
        compacting_range = (compacting.lower, compacting.upper) if compacting is not None else None
        edit = VersionEdit(
            added=[
                (0 if t.extents else pick_flush_level(version, t, compacting_range), t)
                for t in tables
            ],
            deleted=flatten(memtable.range_tombstones),
            sequence=memtable.last_sequence,
        )
        if edit.deleted:
            inputs = compacting.inputs if compacting is not None else frozenset()
            covered = version.apply(edit).covered_tables()
            edit.removed = [t.number for t in covered if t.number not in inputs]
            self._store.counters.dropped_tables += len(edit.removed)
        return edit
