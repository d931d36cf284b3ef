"""`TreeView`: a part of a tree that behaves like a tree."""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING, Any

from streambus_storage._api.mapping import Mapping
from streambus_storage._batch import WriteBatch
from streambus_storage._read.prefixes import Divisible, prefixed_key

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from typing import TypeVar

    from streambus_storage._api.snapshot import Snapshot
    from streambus_storage._api.transaction import Transaction
    from streambus_storage._api.tree import LSMTree
    from streambus_storage._env.filesystem import Buffer
    from streambus_storage._read.scan import Capture, Scan, Shape

    T = TypeVar("T")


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
