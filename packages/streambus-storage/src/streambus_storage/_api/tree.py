"""`LSMTree`, the class around which this package revolves.

Theory of operation: a write goes to the log (`_wal_writer`), then to the memtable (`_memtable`),
and is visible (`_writing`). A full memtable is frozen and flushed to table files (`_flush`,
`_table_builder`, `_sstable_writer`); compaction (`_compaction_choice`, `_compaction_worker`) keeps
them in shape. The manifest (`_manifest`) says which files make up the tree; `_store` holds the
shared state. A read takes the present `TreeState` (`_view`) and asks memtables, then tables, newest
first. `_engine` has the parts that run; opening is `_recovery`, or `_following` for a reader beside
a writer.
"""

from __future__ import annotations

import contextlib
import weakref
from typing import TYPE_CHECKING, Any, NoReturn, overload

from streambus_storage._api.mapping import Mapping
from streambus_storage._api.snapshot import Snapshot
from streambus_storage._api.transaction import Transaction, Work
from streambus_storage._batch import WriteBatch
from streambus_storage._compat import TreeAliases
from streambus_storage._engine.durable import Durable
from streambus_storage._engine.engine import Engine, release_files
from streambus_storage._engine.recovery import open_store
from streambus_storage._engine.short_scan import (
    FEW_ENTRIES_MAX,
    Undecided,
    edges_of_memtables,
    edges_of_tables,
    few_entries,
    nearest,
)
from streambus_storage._env import finalizers
from streambus_storage._env.directories import as_path
from streambus_storage._env.filesystem import check_platform
from streambus_storage._keys import UNCHECKED_BYTES_MAX, as_key, as_range, as_value
from streambus_storage._maintenance.scrub import Damage, Scrubbed, locate_damage, scrub_store
from streambus_storage._options import KEY_BYTES_MAX, Options
from streambus_storage._read.prefixes import Divisible, prefixed_key
from streambus_storage._read.scan import Capture, Scan, ShortScan
from streambus_storage._sstable.reader import Pending, ValueLocation
from streambus_storage.errors import ClosedError, ConflictError, InvalidTypeError, StorageError

if TYPE_CHECKING:
    import os
    from collections.abc import Callable, Iterable, Iterator
    from typing import TypeVar

    from streambus_storage._compaction.write_stall import Pressure
    from streambus_storage._env.filesystem import Buffer
    from streambus_storage._maintenance.stats import TreeStats
    from streambus_storage._maintenance.verify import VerifyReport
    from streambus_storage._read.scan import Pair, Shape
    from streambus_storage._sstable.data_block import RawValue
    from streambus_storage._sstable.reader import Table
    from streambus_storage._wal.reader import RecoveryReport
    from streambus_storage.errors import CorruptionError

    T = TypeVar("T")


class LSMTree(Mapping, Divisible["TreeView"], Durable, TreeAliases):
    """An ordered map from bytes to bytes on disk. Open it with `LSMTree.open`.

    Thread-safe: all methods may be called from any thread. After a fork, the child's copy is
    closed; the parent's stays open. Durability: a write has reached the operating system when it
    returns, so the death of the process loses nothing. Only with ``sync=True``, or after
    `wait_durable`, does it also survive the loss of power.

    Attributes:
        path: The directory.
        recovery: The report of the write-ahead log's recovery.
    """

    def __init__(self, path: str, recovery: RecoveryReport, engine: Engine) -> None:
        """Use `LSMTree.open`."""
        self.path = path
        self.recovery = recovery
        self._engine = engine
        self._store = engine.store
        self._writer = engine.writer
        self._flusher = engine.flusher
        self._compactor = engine.compactor
        if engine.has_threads:
            self._end = weakref.finalize(self, finalizers.drop, engine)
            self._end.atexit = False  # `_lives` closes open trees at exit

    @classmethod
    def open(
        cls,
        path: str | os.PathLike[str],
        options: Options | None = None,
        *,
        create: bool = True,
        error_if_exists: bool = False,
        read_only: bool = False,
    ) -> LSMTree:
        """Open the tree in a directory.

        Args:
            path: The directory.
            options: How it behaves; all defaults if None.
            create: Create directory and tree if there is none.
            error_if_exists: Create the tree, and fail if it exists.
            read_only: Take no lock and change nothing: any number of readers beside a writer. A
                reader sees the state at its opening, until it calls `catch_up`.

        Raises:
            InvalidTypeError: The path is no path, or the options are no `Options`.
            InvalidArgumentError: The path is empty, or has a NUL in it.
            NotATreeError: There is no tree, and create is False or other files are there.
            TreeExistsError: There is a tree, and error_if_exists is set.
            LockedError: It is open for writing, in this process or another.
            CorruptionError: A file is damaged or missing.
            FormatVersionError: It was written by a later version.
            UnsupportedPlatformError: The operating system is not a POSIX system.
            StorageIOError: The system refused; DiskFullError: there is no room.
        """
        directory = as_path(path)
        if options is None:
            options = Options()
        elif not isinstance(options, Options):
            raise InvalidTypeError(f"options must be Options, not {type(options).__name__}")
        check_platform(options.file_system)
        opened = open_store(
            directory,
            options,
            create=create,
            error_if_exists=error_if_exists,
            read_only=read_only,
        )
        engine: Engine | None = None
        try:
            engine = Engine(opened)
            tree = cls(directory, opened.report, engine)
            engine.start()
        except BaseException:  # a signal's handler raised: the lock must not stay
            if engine is None:
                release_files(opened.store, opened.lock)
            else:
                engine.close()
            raise
        return tree

    def __enter__(self) -> LSMTree:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()

    def __repr__(self) -> str:
        state = "closed" if self._store.state is None else "open"
        return f"<LSMTree {self.path!r} {state}>"

    def __reduce__(self) -> NoReturn:
        raise InvalidTypeError(
            "a tree cannot be copied or sent to another process: open it there, with read_only=True"
        )

    # -- writing ---------------------------------------------------------------------------

    def put(self, key: Buffer, value: Buffer, *, sync: bool = False) -> int:
        """Store ``value`` under ``key``; return the write's sequence number.

        Args:
            key: Up to `KEY_BYTES_MAX` bytes; the empty key is allowed.
            value: Up to `VALUE_BYTES_MAX` bytes.
            sync: Return only when the write is durable (and all before it).

        Raises:
            InvalidTypeError: Key or value are not bytes-like.
            InvalidArgumentError: The key or the value is too long.
            ClosedError, ReadOnlyError: The tree is not open for writing; nothing was written.
            DiskFullError: There is no room; nothing was written.
            WriteStallError: Flush and compaction are too far behind; nothing was written.
            TreeFailedError: Nothing was written; or, with sync, the write is in the log, but may
                not survive.

        After a failure of another kind than these (a KeyboardInterrupt, say) the write may have
        been done or not.
        """
        if type(key) is not bytes or len(key) > KEY_BYTES_MAX:
            key = as_key(key)
        if type(value) is not bytes or len(value) > UNCHECKED_BYTES_MAX:
            value = as_value(value)
        sequence = self._writer.put(key, value)
        if sync:
            self._store.commit.wait(sequence)
        return sequence

    def _set(self, key: Buffer, value: Buffer | None) -> None:
        if value is None:
            self.delete(key)
        else:
            self.put(key, value)

    def delete(self, key: Buffer, *, sync: bool = False) -> int:
        """Remove ``key``, whether it is there or not; else as `put`."""
        sequence = self._writer.put(as_key(key), None)
        if sync:
            self._store.commit.wait(sequence)
        return sequence

    def delete_range(self, start: Buffer | None, stop: Buffer | None, *, sync: bool = False) -> int:
        """Remove all keys with start <= key < stop; else as `put`.

        None leaves the range open at that end: ``delete_range(None, None)`` empties the tree.

        Cost: independent of the number of keys. Tables that lie wholly in the range are
        removed unread, in the background, about a second later. That needs no room on the
        disk but for `Options.reserve_bytes`.

        Raises:
            InvalidArgumentError: start is after stop.
        """
        batch = WriteBatch()
        batch.delete_range(start, stop)
        return self.write(batch, sync=sync)

    def write(self, batch: WriteBatch, *, sync: bool = False) -> int:
        """Write a batch atomically; return the sequence number of its last operation.

        An empty batch writes nothing, and returns the last sequence number there is.
        Raises as `put`; InvalidTypeError: it is no `WriteBatch`. InvalidArgumentError: an exception
        has left one of its operations half added.
        """
        if not isinstance(batch, WriteBatch):
            raise InvalidTypeError(f"a batch must be a WriteBatch, not {type(batch).__name__}")
        sequence = self._writer.write(batch)
        if sync:
            self._store.commit.wait(sequence)
        return sequence

    @contextlib.contextmanager
    def batch(self, *, sync: bool = False) -> Iterator[WriteBatch]:
        """Collect operations, and write them at the end of the block; not if it raises."""
        collected = WriteBatch()
        yield collected
        self.write(collected, sync=sync)

    def transaction(self, *, sync: bool = False) -> Transaction:
        """Begin a transaction: it reads its own writes, and commits as if nobody else had written.

        ``with tree.transaction() as transaction:`` commits at the end of the block, and aborts if
        the block raises. Nothing is locked; see `Transaction.commit` for conflicts.

        Raises:
            ClosedError: The tree is closed.
        """
        return Transaction(Work(self._store, self._check_open), self._writer, b"", sync)

    def transact(
        self, work: Callable[[Transaction], T], *, sync: bool = False, attempts_max: int = 100
    ) -> T:
        """Call ``work`` with a transaction and commit it; after a conflict, do it all again.

        Returns:
            The result of the last call of ``work``.

        Raises:
            ConflictError: There was one in each of ``attempts_max`` attempts.
            Whatever ``work`` raises: Nothing was written then.
        """
        while True:
            attempts_max -= 1
            try:
                with self.transaction(sync=sync) as transaction:
                    result = work(transaction)
            except ConflictError:
                if attempts_max <= 0:
                    raise
            else:
                return result

    def ingest(self, items: Iterable[tuple[Buffer, Buffer]]) -> int:
        """Load many entries, in strictly ascending order of keys, straight into tables.

        Atomic: all are there, durable, or none. Newer than everything written before. Writers
        wait while the memtables are flushed, so this is for bulk loads. After a KeyboardInterrupt
        during the last step, the tree refuses writes until it is opened again.

        Returns:
            Sequence number of the load.

        Raises:
            InvalidArgumentError: The keys do not ascend; nothing was loaded.
            StorageError: As for `put`.
        """
        from streambus_storage._maintenance.ingest import ingest

        return ingest(self._store, self._writer, self._flusher, items)

    @property
    def pressure(self) -> Pressure:
        """How far flush and compaction are behind: what the next write has to expect.

        `Pressure.SLOW`: writers are held to a rate, and a write may be delayed by up to a second;
        `Pressure.STOP`: it waits. An event loop, which must do neither, opens the tree with
        ``stall_seconds_max=0``: such a write is refused at once, and tried again a little later.
        """
        return self._store.pressure

    @property
    def background_error(self) -> StorageError | None:
        """The latest error of a flush or compaction; None if that work has succeeded since.

        The failed work is retried. A retry does not heal damage. The damaged table stays
        unreadable, and blocks merges that overlap it.
        """
        return self._store.background_error

    def missing_file(self) -> str | None:
        """Return the path of a file in use that was deleted or replaced; None if there is none.

        The system lets a process go on using such a file, but the next open lacks it.

        Cost:
            One listing of the directory.
        """
        return self._store.missing_file()

    # -- reading ---------------------------------------------------------------------------

    @overload
    def get(self, key: Buffer) -> bytes | None: ...
    @overload
    def get(self, key: Buffer, default: T) -> bytes | T: ...
    def get(self, key: Buffer, default: object = None) -> object:
        """Return the value of ``key``, or ``default``.

        Raises:
            InvalidTypeError: The key is not bytes-like.
            InvalidArgumentError: It is too long.
            ClosedError: The tree is closed.
            CorruptionError: The file that holds the key or its value is damaged.
            StorageIOError: It cannot be read.
        """
        if type(key) is not bytes or len(key) > KEY_BYTES_MAX:
            key = as_key(key)
        state = self._store.state
        if state is None:
            raise ClosedError("the tree is closed")
        for memtable in state.memtables:
            if memtable.intervals.starts:
                known, value = memtable.newest(key)
                if known:
                    return default if value is None else value
            else:
                entry = memtable.entries.get(key)
                if entry is not None:
                    value = entry if isinstance(entry, bytes) else entry[1]
                    return default if value is None else value
        table, found = state.tables.find(key)
        if type(found) is bytes:
            return found
        if found is None:
            return default
        assert table is not None
        return table.read_raw(found)  # type: ignore[arg-type]  # neither bytes nor None

    def _locate(self, key: bytes) -> tuple[Table | None, bytes | RawValue | None]:
        state = self._store.present()
        for memtable in state.memtables:
            known, value = memtable.newest(key)
            if known:
                return None, value
        return state.tables.find(key)

    def _find(self, key: bytes) -> Any:
        table, found = self._locate(key)
        if table is None or found is None or type(found) is bytes:
            return found
        return Pending(table, found)  # type: ignore[arg-type]  # it is no bytes

    def get_view(self, key: Buffer) -> memoryview | None:
        """Return the value of ``key`` as a memoryview, or None; no copy is made of it.

        Raises as `get`.
        """
        value = self.get(key)
        return None if value is None else memoryview(value)

    def locate(self, key: Buffer) -> ValueLocation | None:
        """Return where the value lies raw in a file, for sendfile or a reader of its own.

        Only values of at least `Options.raw_value_bytes` that were flushed have such a place;
        None for all others: use `get` then. The file stays at least until the value is
        overwritten or deleted, or its table compacted; hold a snapshot to be sure.

        Raises as `get`. The bytes there are not checked: `get` does that.
        """
        table, found = self._locate(as_key(key))
        if table is None or found is None or type(found) is bytes:
            return None
        return table.place(found)  # type: ignore[arg-type]  # no bytes: a table has it

    def multi_get(self, keys: Iterable[Buffer]) -> list[bytes | None]:
        """Return the values of many keys at one moment, None where there is none."""
        with self.snapshot() as moment:
            return moment.multi_get(keys)

    def prefixed(self, prefix: Buffer) -> TreeView:
        """Return the keys that begin with ``prefix``, without it, as a tree of their own.

        Raises:
            InvalidTypeError: It is not bytes-like.
            InvalidArgumentError: It is too long.
        """
        return TreeView(self, as_key(prefix))

    def snapshot(self) -> Snapshot:
        """Return a view of this moment that later writes do not change; close it when done."""
        view, release = self._store.view()
        return Snapshot(view, release, self._store, self._check_open)

    def _capture(self, low: bytes, high: bytes) -> Capture:
        del low, high
        view, release = self._store.view()
        return Capture(view, release, self._check_open)

    def _scan(self, low: bytes, high: bytes, shape: Shape) -> Scan[Any]:
        reverse, limit, values, _ = shape
        if limit is not None and 0 < limit <= FEW_ENTRIES_MAX and low < high:
            try:
                found = few_entries(self._store, low, high, limit, reverse=reverse, values=values)
            except (Undecided, StorageError):  # the scan raises it where it comes to it
                pass
            else:
                return ShortScan(found, shape, self._check_open)
        return super()._scan(low, high, shape)

    def _check_open(self) -> None:
        """Raise `ClosedError` if the tree is closed. The bound method keeps the tree alive."""
        self._store.check_open()

    def _edge(self, low: bytes, high: bytes, *, last: bool) -> Pair | None:
        try:
            with self._store.write_lock:
                state = self._store.present()
                found = edges_of_memtables(state.memtables, low, high, last=last)
            return nearest(
                [*found, *edges_of_tables(state.tables, low, high, last=last)], last=last
            )
        except Undecided:
            return super()._edge(low, high, last=last)

    def catch_up(self) -> int:
        """Load another process's newer writes; return the last write's sequence number.

        Use it on a tree that is open with ``read_only=True`` beside its running writer. Scans and
        snapshots that exist keep their moment. Cost: reading the new writes, and a look at the
        manifest.

        Raises:
            ClosedError: The tree is closed, or another tree has taken its place.
            StorageError: As for `open`; readers still see the previous state.
        """
        self._check_open()
        if self._engine.follower is not None:
            self._engine.follower.catch_up()
        return self._store.last_sequence

    # -- care ------------------------------------------------------------------------------

    def flush(self) -> None:
        """Write all memtables to tables, and return when that is done.

        Raises:
            ClosedError, ReadOnlyError, TreeFailedError: No write is possible.
            StorageError: The flush failed; nothing is lost, and it is tried again.
        """
        self._engine.flush()

    def compact(self, start: Buffer | None = None, stop: Buffer | None = None) -> None:
        """Flush, then bring the tables of a range into one level, and return when done.

        Raises as `flush`, and:
            CorruptionError: An input is damaged; all inputs are kept.
            CompactionFilterError: The filter raised; all inputs are kept.
        """
        first, end = as_range(start, stop)
        self.flush()
        self._compactor.compact(first, end)

    def pause_compaction(self) -> None:
        """Begin no further compaction until `resume_compaction`. A running one ends."""
        self._store.check_writable()
        self._compactor.paused = True

    def resume_compaction(self) -> None:
        """Take compaction up again."""
        self._store.check_writable()
        self._compactor.paused = False
        self._compactor.worker.wake()

    def checkpoint(self, directory: str | os.PathLike[str]) -> None:
        """Write an independent copy of the tree into a new directory, by hard links.

        It holds everything written before the call, durable. On another file system the files
        are copied.

        Raises:
            InvalidTypeError: It is no path.
            InvalidArgumentError: The directory exists, or no directory can have this name. Or
                other files are in ``<directory>.tmp``, where the checkpoint is built.
            StorageError: It failed; the partial checkpoint is removed.
        """
        from streambus_storage._maintenance.checkpoint import write_checkpoint

        write_checkpoint(self, self._store, as_path(directory))

    def verify(self) -> VerifyReport:
        """Read and check every block of every table; damage is reported, not raised."""
        from streambus_storage._maintenance.verify import verify_store

        return verify_store(self._store)

    def scrub(self) -> Iterator[Scrubbed]:
        """Read all tables from the disk, a block with each step, as slowly as the caller steps.

        Data under range deletes is skipped. Writes that were not flushed yet are in no table:
        `flush` before. See `Damage` for how to repair damage.

        Raises:
            ClosedError: The tree was closed meanwhile.
            StorageIOError: A file cannot be read.
        """
        return scrub_store(self._store)

    def locate_damage(self, error: CorruptionError) -> Damage | None:
        """Find which keys are unreadable after an error; None where that is none of a table's.

        Cost: reads the table up to the place of the error.
        """
        return locate_damage(self._store, error)

    def stats(self) -> TreeStats:
        """Return counters and sizes of this moment."""
        from streambus_storage._maintenance.stats import collect

        return collect(self._store)

    def close(self) -> None:
        """Make everything durable, stop the background, and give lock and files back.

        The memtables are flushed first if replaying their log would take long. Closing twice does
        nothing.

        Raises:
            TreeFailedError: The last sync failed. The tree is closed all the same.
            StorageIOError: The manifest could not be written at the end; closed all the same.
        """
        self._engine.close()


class TreeView(Mapping, Divisible["TreeView"]):
    """The keys of a tree under one prefix, without it. Made by `LSMTree.prefixed` and `named`.

    It holds nothing of its own, and need not be closed. Batches, transactions and snapshots over
    several views are those of the tree, whose parts have the same names.

    Attributes:
        tree: The whole.
    """

    __slots__ = ("_prefix", "tree")

    def __init__(self, tree: LSMTree, prefix: bytes) -> None:
        """Use `LSMTree.prefixed` or `LSMTree.named`."""
        self.tree = tree
        self._prefix = prefix

    def __repr__(self) -> str:
        return f"<TreeView {self._prefix!r} of {self.tree!r}>"

    def prefixed(self, prefix: Buffer) -> TreeView:
        """Return a view of a part of this view."""
        return TreeView(self.tree, prefixed_key(self._prefix, prefix))

    def put(self, key: Buffer, value: Buffer, *, sync: bool = False) -> int:
        """Store ``value`` under ``key``; see `LSMTree.put`."""
        return self.tree.put(prefixed_key(self._prefix, key), value, sync=sync)

    def delete(self, key: Buffer, *, sync: bool = False) -> int:
        """Remove ``key``, whether it is there or not; see `LSMTree.delete`."""
        return self.tree.delete(prefixed_key(self._prefix, key), sync=sync)

    def delete_range(self, start: Buffer | None, stop: Buffer | None, *, sync: bool = False) -> int:
        """Remove the keys of a range; ``(None, None)`` empties the view, in one step."""
        batch = WriteBatch()
        batch.prefixed(self._prefix).delete_range(start, stop)
        return self.tree.write(batch, sync=sync)

    @contextlib.contextmanager
    def batch(self, *, sync: bool = False) -> Iterator[WriteBatch]:
        """Collect operations, and write them at the end of the block; see `LSMTree.batch`."""
        with self.tree.batch(sync=sync) as batch:
            yield batch.prefixed(self._prefix)

    def snapshot(self) -> Snapshot:
        """Return this part as it is now; see `LSMTree.snapshot`."""
        with self.tree.snapshot() as whole:
            return whole.prefixed(self._prefix)

    def transaction(self, *, sync: bool = False) -> Transaction:
        """Begin a transaction on this part; see `LSMTree.transaction`."""
        return self.tree.transaction(sync=sync).prefixed(self._prefix)

    def transact(
        self, work: Callable[[Transaction], T], *, sync: bool = False, attempts_max: int = 100
    ) -> T:
        """Call ``work`` with a transaction on this part, and commit; see `LSMTree.transact`."""
        return self.tree.transact(
            lambda whole: work(whole.prefixed(self._prefix)), sync=sync, attempts_max=attempts_max
        )

    def _set(self, key: Buffer, value: Buffer | None) -> None:
        if value is None:
            self.delete(key)
        else:
            self.put(key, value)

    def _find(self, key: bytes) -> Any:
        return self.tree._find(key)

    def _scan(self, low: bytes, high: bytes, shape: Shape) -> Scan[Any]:
        return self.tree._scan(low, high, shape)

    def _capture(self, low: bytes, high: bytes) -> Capture:
        return self.tree._capture(low, high)
