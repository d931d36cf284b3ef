"""Builds durable tables, in-process or in a helper, and removes them on failure."""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING

from streambus_storage._env.filenames import table_path
from streambus_storage._env.os_errors import to_storage_error
from streambus_storage._sstable.builder import Builder, TableBuilder

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from streambus_storage._compaction.jobs import Job
    from streambus_storage._engine.store import Store
    from streambus_storage._engine.worker_process import HelperProcess
    from streambus_storage._env.pacer import Pacer
    from streambus_storage._manifest.version import TableMeta


@contextlib.contextmanager
def new_tables(
    store: Store,
    operation: str,
    *,
    pacer: Pacer,
    builder: Builder,
    write: Callable[[Builder, Callable[[int], None]], None],
    helper: HelperProcess | None = None,
    job: Job | None = None,
) -> Iterator[list[TableMeta]]:
    """Build tables and yield them; the caller installs them within the block.

    Args:
        store: The tree's shared state.
        operation: "flush" or "compaction", for error messages.
        pacer: Throttles the work, and may cancel it.
        builder: Writes the tables in this process.
        write: Feeds the entries to a builder in this process.
        helper: The helper process, tried first if ``job`` is given.
        job: The same work for the helper, or None to build in this process.

    Raises:
        StorageError: The build failed. The tables are removed unless the manifest may list them.
        Cancelled: The pacer cancelled the work; no table is left.
    """
    tables: list[TableMeta] = []
    try:
        try:
            found = helper.run(job, pacer.cancelled) if helper and job else None
            tables = _build_in_process(builder, pacer, write) if found is None else found
            if tables:
                store.file_system.sync_directory(store.directory)
        except OSError as exc:
            raise to_storage_error(exc.filename or store.directory, operation, exc) from exc
        yield tables
    except BaseException:
        # After a failed manifest sync the edit may be on the disk: keep the tables then.
        if store.failure is None:
            for table in tables:
                with contextlib.suppress(OSError):  # the next open removes it
                    store.file_system.unlink(table_path(store.directory, table.number))
        raise


def leveled_builder(store: Store, pacer: Pacer, clean: int) -> TableBuilder:
    """Return a builder for a leveled tree; ``clean`` is the new tables' `TableMeta.clean`."""
    return TableBuilder(store.file_system, store.options, store.new_table_path, clean, pacer.tick)


def _build_in_process(
    builder: Builder, pacer: Pacer, write: Callable[[Builder, Callable[[int], None]], None]
) -> list[TableMeta]:
    try:
        write(builder, pacer.tick)
        return builder.finish()
    except BaseException:
        builder.abandon()
        raise
