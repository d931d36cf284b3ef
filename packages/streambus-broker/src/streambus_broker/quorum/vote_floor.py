"""Keeps a voter whose metadata log has lost entries from electing a leader that lacks them.

The data tree stores the position of the last metadata entry that this broker has acknowledged or
applied. The position is written before any record that depends on the entry. If the metadata log
ends before the stored position at startup, the broker votes only for candidates whose logs are at
least as up to date as that position. The broker cannot be elected itself until it has caught up.

If all voters have reported their log positions and none reaches the stored position, the voter with
the most up-to-date log may be elected. A loss is not detected if the metadata tree and the data
tree were both rolled back to the same point.
"""

from __future__ import annotations

import asyncio
import contextlib
import struct
from typing import TYPE_CHECKING

from streambus_broker.log.keys import METADATA_END_KEY
from streambus_raft import VoteReply, VoteRequest
from streambus_storage import StorageError

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from streambus_broker.quorum.raft_log import TreeLogStorage
    from streambus_raft import PeerMessage
    from streambus_storage import LSMTree

_POSITION = struct.Struct(">QQ")
"""(term, index) of an entry; such pairs compare as Raft compares logs."""
_SYNC_DELAY_S = 0.1
"""The delay before the last acknowledged metadata position is synced to the data tree.

A sync of records may persist the position earlier. No request waits for this sync.
"""


def stored_metadata_position(data: LSMTree) -> tuple[int, int]:
    """The term and index of the last metadata entry that a data tree has recorded."""
    stored = data.get(METADATA_END_KEY)
    return (0, 0) if stored is None else _POSITION.unpack(stored)


class VoteFloor:
    """The minimum log position that a candidate needs for this broker's vote.

    Args:
        data: The data tree.
        log: The metadata log.
        other_voters: Returns the ids of the other voters.

    Raises:
        StorageError: The data tree cannot be read.
    """

    def __init__(
        self, data: LSMTree, log: TreeLogStorage, other_voters: Callable[[], Collection[int]]
    ) -> None:
        self._data = data
        self._log = log
        self._other_voters = other_voters
        self._stored_position = stored_metadata_position(data)
        self._floor = (
            self._stored_position if self._last_position() < self._stored_position else None
        )
        self._unsynced: int | None = None  # the sequence number of the last unsynced write
        self._voter_positions: dict[int, tuple[int, int]] = {}

    @property
    def has_lost_entries(self) -> bool:
        """Whether metadata entries were missing at startup and the broker has yet to register."""
        return self._floor is not None

    def record_position(self, index: int) -> None:
        """Record in the data tree that a metadata entry is being acknowledged or applied."""
        log = self._log
        index = min(index, log.last_index())
        if index >= log.first_index() - 1 and (log.term(index), index) > self._stored_position:
            self._write((log.term(index), index))

    def lift(self) -> None:
        """Lift the voting restriction, once this process's registration has been applied."""
        if self._floor is not None:
            self._floor = None
            self._write(self._last_position())

    def should_deliver(self, message: PeerMessage) -> bool:
        """Whether to pass a message to Raft.

        The result is False if the message could elect a candidate that lacks entries which this
        broker has acknowledged.
        """
        if self._floor is None or self._last_position() >= self._floor:
            return True
        candidate: tuple[int, int]
        if isinstance(message, VoteRequest):
            candidate = self._voter_positions[message.sender] = (
                message.last_term,
                message.last_index,
            )
        elif isinstance(message, VoteReply) and message.granted:
            candidate = self._last_position()
        else:
            return True
        if self._voter_positions.keys() >= set(self._other_voters()):
            return candidate >= min(
                self._floor, max((self._last_position(), *self._voter_positions.values()))
            )
        return candidate >= self._floor

    def _last_position(self) -> tuple[int, int]:
        last = self._log.last_index()
        return self._log.term(last), last

    def _write(self, position: tuple[int, int]) -> None:
        with contextlib.suppress(StorageError):  # the next entry tries again
            sequence = self._data.put(METADATA_END_KEY, _POSITION.pack(*position))
            self._stored_position = position
            if self._unsynced is None:
                asyncio.get_running_loop().call_later(_SYNC_DELAY_S, self._sync)
            self._unsynced = sequence

    def _sync(self) -> None:
        sequence, self._unsynced = self._unsynced, None
        if sequence is not None and self._other_voters():
            with contextlib.suppress(StorageError):  # the tree is closed, or has failed
                self._data.on_durable(sequence, lambda _error: None)
