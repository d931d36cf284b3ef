"""A sequence of numbered commits, each of which publishes files exactly once.

A writer stages its files as ``N.RANDOM``, creates the commit ``N`` if it is absent, and then copies
the files to their public names. So data files hold no state, and users may delete them.

Rules:
    1. A writer publishes the files of commit N before it creates N + 1.
    2. Only the newest commit is published. Old commits are deleted, so a paused writer can create
       one again; it then finds a newer one.
    3. A staged file is deleted once it is published, so an expired file never returns.
    4. A commit is synced before anything depends on it, since its writer may have crashed first.
"""

from __future__ import annotations

from contextlib import ExitStack, suppress
from secrets import token_hex
from typing import TYPE_CHECKING, Any

import msgspec

from streambus_connect._failure_points import failure_points
from streambus_connect.errors import ConflictError, FatalError

if TYPE_CHECKING:
    from collections.abc import Iterable

    from streambus_connect._lake.store import Bucket, Folder

_VERSION = 1


class _Commit(msgspec.Struct):
    version: int
    value: Any = None
    files: dict[str, str] = {}
    """The public name of each staged file."""


class Log:
    """Reads the newest commit in a folder.

    Attributes:
        number: The commit's number; 0 if there is none.
        head: The commit.
    """

    def __init__(self, store: Folder | Bucket, folder: str) -> None:
        self._store, self._folder = store, folder
        self.number = self._list()
        self.head = _Commit(_VERSION)
        if self.number:
            name = f"{folder}/{self.number:020}"
            with suppress(msgspec.DecodeError):
                self.head = msgspec.json.decode(store.read(name), type=_Commit)
            if self.head.version != _VERSION or self.head.value is None:
                problem = "is damaged or from a later release"
                raise FatalError(f"{store.root}/{name} {problem}", remedy="restore it, or upgrade")

    def _list(self) -> int:
        self._names = [each for each in self._store.names(self._folder) if each[:20].isdecimal()]
        return max(map(int, filter(str.isdecimal, self._names)), default=0)

    def sync(self) -> None:
        """Make the commit durable."""
        if self.number:
            self._store.sync(self._folder)

    def publish(self) -> None:
        """Publish the commit's files, and delete older commits and the files of failed ones."""
        self.sync()
        for name in self._names:
            if name in self.head.files:
                with failure_points("publish"):
                    self._store.copy(f"{self._folder}/{name}", self.head.files[name])
            # The previous commit stays, since a reader may have just listed it.
            if int(name[:20]) <= self.number - (2 if name.isdecimal() else 0):
                self._store.delete(f"{self._folder}/{name}")
        if self.head.files.keys() & self._names:
            self._store.sync(self._folder)  # rule 3 must survive a power loss

    def commit(self, value: object, files: Iterable[tuple[str, bytes]] = ()) -> None:
        """Store a value, and publish files under unique names; or raise `ConflictError`."""
        self.publish()
        number, commit = self.number + 1, _Commit(_VERSION, value)
        with ExitStack() as undo:  # or each retry would leave files on a full disk
            for name, data in files:
                commit.files[staged := f"{number:020}.{token_hex(8)}"] = name
                self._store.create(f"{self._folder}/{staged}", data)
                undo.callback(self._store.delete, f"{self._folder}/{staged}")
            undo.pop_all()
        conflict = ConflictError(f"another writer has committed to {self._folder}")
        try:
            with failure_points("commit"):
                self._store.create(f"{self._folder}/{number:020}", msgspec.json.encode(commit))
        except FileExistsError:
            raise conflict from None
        if self._list() != number:
            raise conflict
        self.number, self.head = number, commit
        self.publish()
