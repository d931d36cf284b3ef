"""The changes that the stream has read of a table since the snapshot of its copy. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_connect._postgres.pgoutput import UNCHANGED, Change, Row

if TYPE_CHECKING:
    from streambus_connect._postgres.records import TableFormat

BYTES_MAX = 64 * 1024 * 1024
_CHANGE_BYTES, _VALUE_BYTES = 300, 80
"""Roughly what Python needs besides the texts."""
_Key = tuple[str | None, ...]


class OutdatedError(Exception):
    """A table's copy cannot continue from this snapshot, but it can from a newer one."""


class Overlay:
    """Keeps a copied row from being older than a change that precedes it in the topic.

    With a key, the stream publishes each change, and the copy applies it to the row too. Without
    a key, the changes follow the copy. They need no storage, as an interrupted copy starts over.

    Attributes:
        key: The names of the key's columns.
        deferred: The changes of a table without a key, each with its format and stamp.
        size_bytes: The estimated memory in use; 0 until the first change.
        is_full: Whether the stream must wait until the copy has ended or has a newer snapshot.
    """

    def __init__(self, names: list[str], key: list[str]) -> None:
        self._names, self.key, self._indexes = names, key, [names.index(each) for each in key]
        self._updated: dict[_Key, dict[str, str | None]] = {}  # by the key in the snapshot
        self._deleted: set[_Key] = set()
        self._unknown: set[_Key] = set()
        self._origins: dict[_Key, _Key | None] = {}  # that key of moved rows; None after a row left
        self.deferred: list[tuple[TableFormat, Change, bytes]] = []
        self.size_bytes = 0
        self.is_full = False

    def add(self, form: TableFormat, change: Change, stamp: bytes) -> None:
        """Note a change. An inserted row is not in the snapshot, or was deleted from it."""
        if self.key and change.op == b"c":
            self.size_bytes = self.size_bytes or 1
            return
        texts = (*(change.old or ()), *(change.new or ()))
        self.size_bytes += _CHANGE_BYTES + sum(_VALUE_BYTES + len(x or "") for x in texts)
        self.is_full = self.size_bytes > BYTES_MAX
        if not self.key:
            self.deferred.append((form, change, stamp))
            return
        old, sent = form.texts(change.old or change.new or []), form.texts(change.new or [])
        key = tuple(map(old.get, self.key))
        new = {name: text for name, text in sent.items() if text is not UNCHANGED}
        origin, new_key = self._origins.get(key, key), tuple(map((old | new).get, self.key))
        if not sent:
            self._origins[key] = None
        elif new_key != key:  # the row is still copied, because its change lacks TOAST values
            self._origins |= {key: None, new_key: origin}
        if origin is None:
            return
        if not sent:
            self._deleted.add(origin)
        elif all(each in sent for each in self._names):
            self._updated.setdefault(origin, {}).update(new)
        else:  # the stream lacks a generated or newly withheld column
            self._unknown.add(origin)

    def current(self, row: Row) -> Row | None:
        """A row of the snapshot as it is now; None if it was deleted. Raises `OutdatedError`."""
        key = tuple([row[each] for each in self._indexes])
        if key in self._deleted:
            return None
        if key in self._unknown:
            raise OutdatedError("its changes lack some of its columns")
        new = self._updated.get(key)
        return [new.get(x, y) for x, y in zip(self._names, row, strict=True)] if new else row
