"""Creates a `Table` when it is first read, so that a file that nobody reads costs no object.

Rules:

- A file has at most one `Table` at a time, which all versions share.
- A `Table` is dropped once it is neither recent nor in use, and has no open file or cached block.
- A removed table's file is deleted when its `Table` is destroyed. So `TableMap.retire` makes every
  version that still lists the table hold it.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Mapping
from typing import TYPE_CHECKING
from weakref import WeakSet, WeakValueDictionary

from streambus_storage._env.thread_locks import is_owned
from streambus_storage._interpreter import reentrant_lock
from streambus_storage._sstable.reader import Table

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from streambus_storage._env.open_files import OpenFiles
    from streambus_storage._manifest.table_meta import TableMeta
    from streambus_storage._sstable.cache import BlockCache


class TableCache:
    """The `Table` objects of a tree. Thread-safe: ``_lock`` guards the tables.

    Args:
        make_table: Creates a table, without I/O.
        recent_max: The number of tables beyond which idle ones are dropped.

    Attributes:
        maps: The maps of the versions in use, by ``id``. Only the thread that installs a version
            uses it.
    """

    def __init__(self, make_table: Callable[[TableMeta], Table], recent_max: int) -> None:
        self.maps: WeakValueDictionary[int, TableMap] = WeakValueDictionary()
        self._make_table = make_table
        self._recent_max = recent_max
        self._lock = reentrant_lock()  # a signal handler may read the tree
        self._existing: WeakValueDictionary[int, Table] = WeakValueDictionary()
        self._taken: WeakSet[Table] = WeakSet()
        self._recent: OrderedDict[int, Table] = OrderedDict()  # oldest first

    def get(self, meta: TableMeta) -> Table:
        """Return a table for a reader; it is kept as recent unless it was taken."""
        table = self._recent.get(meta.number)
        if table is not None and table.meta is meta:
            return table
        with self._lock:
            table = self._get_or_create(meta)
            if table not in self._taken:
                self._evict()
                self._recent[meta.number] = table
            return table

    def take(self, meta: TableMeta) -> Table:
        """Return a table that the caller will keep instead of the cache."""
        with self._lock:
            table = self._get_or_create(meta)
            self._taken.add(table)
            self._recent.pop(meta.number, None)
            return table

    def is_blocked_by_caller(self) -> bool:
        """Whether the calling thread holds the lock."""
        return is_owned(self._lock)

    def reset_after_fork(
        self, blocks: BlockCache, open_files: OpenFiles
    ) -> None:  # pragma: no cover - in a forked child: not measured
        """See `Table.reset_after_fork`."""
        self._lock = reentrant_lock()
        for table in self._existing.values():
            table.reset_after_fork(blocks, open_files)

    def _get_or_create(self, meta: TableMeta) -> Table:
        table = self._existing.get(meta.number)
        if table is None:
            table = self._existing[meta.number] = self._make_table(meta)
        elif meta.extents is not None:
            table.meta = meta  # its extents may have been recorded since
        return table

    def _evict(self) -> None:
        """Examine up to two old tables for each new one, so that an excess shrinks."""
        for _ in range(min(2, len(self._recent) + 1 - self._recent_max)):
            number, table = self._recent.popitem(last=False)
            if not table.is_idle:
                self._recent[number] = table


class TableMap(Mapping[int, Table]):
    """The tables of one version, by number. Their files exist for as long as the map does.

    Attributes:
        metas: The descriptions of the tables. Unlike the tables, they are cheap to iterate over.
        cache: The tree's tables.
    """

    def __init__(self, metas: Mapping[int, TableMeta], cache: TableCache) -> None:
        self.metas = metas
        self.cache = cache
        self._held: dict[int, Table] = {}
        cache.maps[id(self)] = self

    def __getitem__(self, number: int) -> Table:
        return self._held.get(number) or self.cache.get(self.metas[number])

    def __contains__(self, number: object) -> bool:
        return number in self.metas

    def __iter__(self) -> Iterator[int]:
        return iter(self.metas)

    def __len__(self) -> int:
        return len(self.metas)

    def keep(self, number: int) -> Table:
        """Return a table, and keep it for as long as this map exists."""
        table = self._held[number] = self.cache.take(self.metas[number])
        return table

    def retire(self, number: int) -> Table:
        """Return a table, whose file will be deleted once no version in use lists it."""
        for each in self.cache.maps.values():
            if number in each:
                each.keep(number)
        self[number].mark_obsolete()
        return self[number]
