"""Client sessions: a retried command is applied once (thesis, section 6.3).

These rules depend only on the log, so every node applies them identically:

- A command opens a session. The session's number is derived from that command's log index.
- Each node caches up to ``RESULTS_MAX`` results per session, until the client acknowledges them. A
  retry returns the cached result and changes nothing.
- A session expires when it is not used for ``expire_after_entries`` log positions. The least
  recently used session also expires when the table is full (``SESSIONS_MAX``). A request of an
  expired session is *refused*, never applied: no node could tell whether it is a retry.
- A retry whose result is no longer kept is refused, too.
- A result that msgpack cannot encode is cached as a description, and a retry gets an error.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

import msgpack

from streambus_raft._model.membership import UNPACK_ERRORS
from streambus_raft.errors import (
    AnswerForgottenError,
    ResultEncodingError,
    SessionError,
    SessionExpiredError,
)

if TYPE_CHECKING:
    from streambus_raft._model.envelope import SessionRequest

RESULTS_MAX: Final = 1024
SESSIONS_MAX: Final = 65_536
EXPIRE_AFTER_ENTRIES_DEFAULT: Final = 1_000_000
_UNENCODABLE: Final = b"\xc1"
"""Precedes the description of a result that cannot be encoded; msgpack never uses this byte."""
_TABLE_VERSION: Final = 2
"""The version of a table with such a description. Other tables keep version 1, which is implied."""


class _Session:
    __slots__ = ("expire_after_entries", "last_used_index", "min_sequence", "results")

    def __init__(self, used_at: int, expire_after_entries: int, floor: int) -> None:
        self.last_used_index = used_at
        self.expire_after_entries = expire_after_entries
        self.min_sequence = floor
        """Requests below this number are refused."""
        self.results: dict[int, bytes] = {}
        """Maps sequence numbers to encoded results, in the order applied."""


class Sessions:
    """The table of sessions, a part of the replicated state."""

    def __init__(self) -> None:
        self._sessions: dict[int, _Session] = {}  # least recently used first
        self._last_number = 0

    def __len__(self) -> int:
        return len(self._sessions)

    def open(self, index: int, expire_after_entries: int) -> int:
        """Open a session at this log position and return its number."""
        self._last_number = max(index, self._last_number + 1)
        while self._sessions:
            oldest = next(iter(self._sessions))
            if len(self._sessions) < SESSIONS_MAX and not _expired(self._sessions[oldest], index):
                break
            del self._sessions[oldest]
        self._sessions[self._last_number] = _Session(index, expire_after_entries, 1)
        return self._last_number

    def check(self, index: int, request: SessionRequest) -> tuple[Any] | SessionError | None:
        """Decide whether to apply a request at this log position.

        Returns:
            None if the request is new, in which case the caller applies it and passes the result to
            :meth:`cache_result`. For a retry, a tuple with the cached result. For a refused
            request, the error.
        """
        session = self._sessions.get(request.session)
        if session is None or _expired(session, index):
            return SessionExpiredError(request.session)
        session.last_used_index = index
        self._sessions[request.session] = self._sessions.pop(request.session)
        if request.acknowledged_below > session.min_sequence:
            acknowledged = range(session.min_sequence, request.acknowledged_below)
            session.min_sequence = request.acknowledged_below
            is_shorter = len(acknowledged) < len(session.results)
            for sequence in acknowledged if is_shorter else list(session.results):
                if sequence < session.min_sequence:
                    session.results.pop(sequence, None)
        if request.sequence < session.min_sequence:
            return AnswerForgottenError(request.session, request.sequence)
        packed = session.results.get(request.sequence)
        return None if packed is None else (_unpack_result(packed),)

    def cache_result(self, request: SessionRequest, result: Any) -> Any:
        """Keep the result of a request that was just applied; return the proposer's result.

        That is ``ResultEncodingError`` if the result is neither encodable nor an exception.
        """
        try:
            packed = msgpack.packb(result)
        except Exception:  # noqa: BLE001 - encoding may call methods of the program's objects
            packed = _UNENCODABLE + _describe(result).encode(errors="replace")
            if not isinstance(result, Exception):
                result = _unpack_result(packed)
        self._store(request, packed)
        return result

    def _store(self, request: SessionRequest, packed: bytes) -> None:
        session = self._sessions.get(request.session)
        if session is None or request.sequence < session.min_sequence:
            return  # evicted or acknowledged by a later request of the same entry
        session.results[request.sequence] = packed
        if len(session.results) > RESULTS_MAX:
            oldest = min(session.results)
            del session.results[oldest]
            # Requests may arrive in any order, but an evicted result stays evicted.
            session.min_sequence = max(session.min_sequence, oldest + 1)

    def dump(self) -> bytes:
        """Encode the whole table for a snapshot."""
        rows = [
            (
                n,
                s.last_used_index,
                s.expire_after_entries,
                s.min_sequence,
                list(s.results),
                list(s.results.values()),
            )
            for n, s in self._sessions.items()
        ]
        has_description = any(each.startswith(_UNENCODABLE) for row in rows for each in row[-1])
        version = [_TABLE_VERSION] if has_description else []
        packed: bytes = msgpack.packb((*version, self._last_number, rows))
        return packed

    def load(self, packed: bytes) -> None:
        """Replace the whole table with an encoded table from a snapshot."""
        *version, last_number, rows = msgpack.unpackb(packed)
        if version not in ([], [_TABLE_VERSION]):
            raise ValueError(f"the session table has version {version[0]}; upgrade this node")
        sessions: dict[int, _Session] = {}
        for number, used_at, expire_after_entries, floor, sequences, results in rows:
            session = sessions[number] = _Session(used_at, expire_after_entries, floor)
            session.results = dict(zip(sequences, results, strict=True))
        self._sessions = sessions
        self._last_number = last_number


def _describe(result: object) -> str:
    """Describe a result identically on all nodes; a ``repr`` may contain a memory address."""
    arguments = result.args if isinstance(result, Exception) else ()
    texts = [each for each in arguments if isinstance(each, str)]
    return ": ".join([type(result).__name__, *texts])[:200]


def _unpack_result(packed: bytes) -> Any:
    if packed.startswith(_UNENCODABLE):
        return ResultEncodingError(packed[1:].decode())
    for use_list in (True, False):  # tuple keys are unhashable if decoded as lists
        with suppress(*UNPACK_ERRORS):
            return msgpack.unpackb(packed, strict_map_key=False, use_list=use_list)
    return ResultEncodingError("a value that msgpack cannot decode")


def _expired(session: _Session, index: int) -> bool:
    return index > session.last_used_index + session.expire_after_entries
