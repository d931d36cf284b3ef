"""Caches a table's application transactions, since the library reads the whole log for each."""

from __future__ import annotations

import json
from contextlib import suppress
from typing import TYPE_CHECKING

from xxhash import xxh3_128_digest

from streambus_connect.errors import OutageError

if TYPE_CHECKING:
    from deltalake import DeltaTable

    from streambus_connect._lake.store import Bucket, Folder

_UNREADABLE = (FileNotFoundError, OutageError, ValueError)
"""The log's cleanup may have removed a commit. The library then answers from its checkpoint."""
_COMMITS_MAX = 100
"""The library's interval between checkpoints."""


def _transactions(commit: bytes) -> dict[str, int | None]:
    actions = (json.loads(each).get("txn") for each in commit.splitlines() if b'"txn"' in each)
    return {each["appId"]: each["version"] for each in actions if each}


class Transactions:
    """The transactions of one snapshot. Each commit is read once, and only if it is needed."""

    def __init__(self, store: Folder | Bucket) -> None:
        self._store = store
        self._known: dict[str, int | None] = {}
        self._version, self._digest = -1, b""
        self._unread = -1  # the newest commit that `_known` does not cover

    def _read(self, version: int) -> bytes:
        return self._store.read(f"_delta_log/{version:020}.json")

    def advance(self, version: int) -> None:
        """Move to a snapshot. Start again if the table was replaced or restored."""
        known, last, digest, unread = self._known, self._version, self._digest, self._unread
        self._known, self._version, self._digest, self._unread = {}, version, b"", version
        with suppress(*_UNREADABLE):
            is_near = digest and 0 <= version - last <= _COMMITS_MAX
            if not (is_near and xxh3_128_digest(self._read(last)) == digest):
                known, last, unread = {}, version - 1, version - 1
            for commit in map(self._read, range(last + 1, version + 1)):
                known |= _transactions(commit)
                digest = xxh3_128_digest(commit) if commit else b""
            self._known, self._digest, self._unread = known, digest, unread

    def _search(self, app_id: str) -> None:
        oldest = max(self._version - _COMMITS_MAX + 1, 0)
        with suppress(*_UNREADABLE):
            while app_id not in self._known and self._unread >= oldest:
                self._known = _transactions(self._read(self._unread)) | self._known
                self._unread -= 1

    def version(self, table: DeltaTable, app_id: str) -> int | None:
        """An application's last transaction in a snapshot."""
        if table.version() != self._version:
            self.advance(table.version())
        self._search(app_id)
        if app_id not in self._known and self._unread >= 0:
            self._known[app_id] = table.transaction_version(app_id)
        return self._known.get(app_id)
