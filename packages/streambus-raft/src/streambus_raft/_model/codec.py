"""Messages as bytes: one msgpack array. Decoding checks each field.

Format, version 1: ``[version, cluster, kind, field, ...]`` with the fields of the message class
in their order. The entries of an append travel as columns ``[[[count, term], ...], kinds, [data,
...]]``, where ``kinds`` has one byte for each entry. Their indexes follow from ``prev_index``,
and most appends have a single term.
"""

from __future__ import annotations

from itertools import chain, groupby, pairwise, repeat
from operator import itemgetter
from typing import TYPE_CHECKING

import msgpack

from streambus_raft._arguments import check_setting, check_text
from streambus_raft._model import messages
from streambus_raft._model.entry import Entry, EntryKind
from streambus_raft._model.membership import UNPACK_ERRORS, membership_from_fields
from streambus_raft._model.storage import SnapshotMeta
from streambus_raft._types import NUMBER_MAX
from streambus_raft.errors import (
    ForeignClusterError,
    MessageMalformedError,
    MessageTooLargeError,
    MessageVersionError,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from streambus_raft._model.messages import Message

FORMAT_VERSION = 1
TEXT_CHARACTERS_MAX = 1000
"""Maximum length of a cluster name or a quarantine reason in a message."""

_term_of, _kind_of, _data_of = itemgetter(1), itemgetter(2), itemgetter(3)
_KINDS = frozenset(map(int, EntryKind))


def _check_int(value: object) -> int:
    if type(value) is int and 0 <= value <= NUMBER_MAX:
        return value
    raise MessageMalformedError(f"{value!r:.60} is not a number from 0 to {NUMBER_MAX}")


def _check_id(value: object) -> int:
    if type(value) is int and 0 < value <= NUMBER_MAX:
        return value
    raise MessageMalformedError(f"{value!r:.60} is not a node id")


def _check_bool(value: object) -> bool:
    if type(value) is bool:
        return value
    raise MessageMalformedError(f"{value!r:.60} is not a boolean")


def _check_bytes(value: object) -> bytes:
    if type(value) is bytes:
        return value
    raise MessageMalformedError(f"{value!r:.60} is not a byte string")


def _check_text(value: object) -> str:
    if type(value) is str and len(value) <= TEXT_CHARACTERS_MAX:
        return value
    raise MessageMalformedError(f"{value!r:.60} is not text of length <= {TEXT_CHARACTERS_MAX}")


def _decode_meta(value: object) -> SnapshotMeta:
    if type(value) is not tuple or len(value) != 5:
        raise MessageMalformedError("snapshot metadata must have five fields")
    index, term, membership, size, checksum = value
    return SnapshotMeta(
        _check_int(index),
        _check_int(term),  # type: ignore[arg-type]  # a checked number is a term
        membership_from_fields(membership),
        _check_int(size),
        _check_int(checksum),
    )


def _decode_columns(value: object) -> tuple[list[int], bytes, tuple[bytes, ...]]:
    if type(value) is not tuple or len(value) != 3:
        raise MessageMalformedError("entries must have three columns")
    runs, kinds, payloads = value
    if type(runs) is not tuple or type(kinds) is not bytes or type(payloads) is not tuple:
        raise MessageMalformedError("a column of entries has a wrong type")
    count = len(payloads)
    if len(kinds) != count or len(runs) > count:
        raise MessageMalformedError("the columns of entries differ in length")
    for run in runs:
        if type(run) is not tuple or len(run) != 2 or not 0 < _check_int(run[0]) <= count:
            raise MessageMalformedError("a run of terms must be a pair of count and term")
        _check_int(run[1])
    if sum(run[0] for run in runs) != count or any(a[1] >= b[1] for a, b in pairwise(runs)):
        raise MessageMalformedError("the runs of terms do not ascend, or do not cover the entries")
    if not _KINDS.issuperset(kinds):
        raise MessageMalformedError("a log entry in the message has an unknown kind")
    if not set(map(type, payloads)) <= {bytes}:
        raise MessageMalformedError("an entry's data must be bytes")
    return list(chain.from_iterable(repeat(term, n) for n, term in runs)), kinds, payloads


def _pack_entries(entries: list[Entry]) -> tuple[object, bytes, list[bytes]]:
    terms = list(map(_term_of, entries))
    runs = [(sum(1 for _ in same), term) for term, same in groupby(terms)]
    return runs, bytes(map(_kind_of, entries)), list(map(_data_of, entries))


_FIELDS: dict[type, tuple[Callable[[object], object], ...]] = {
    messages.VoteRequest: (_check_int, _check_int, _check_bool, _check_bool),
    messages.VoteReply: (_check_bool, _check_bool, _check_id),
    messages.AppendRequest: (_check_int, _check_int, _check_int, _check_int, _decode_columns),
    messages.AppendReply: (_check_int, _check_bool, _check_int, _check_int, _check_int, _check_id),
    messages.Heartbeat: (_check_int, _check_int, _check_int, _check_int),
    messages.HeartbeatReply: (_check_int, _check_int, _check_id),
    messages.SnapshotChunk: (_check_int, _decode_meta, _check_int, _check_bytes),
    messages.SnapshotReply: (_check_int, _check_int, _check_int, _check_bool, _check_id),
    messages.TimeoutNow: (),
    messages.ReadRequest: (_check_int,),
    messages.ReadReply: (_check_int, _check_int),
    messages.Refusal: (_check_id, _check_text),
}
"""Per message type, the validators of the fields after ``sender``, ``to`` and ``term``.

A type's position in this dictionary determines its wire code.
"""

_CHECKS = {kind: (_check_id, _check_id, _check_int, *checks) for kind, checks in _FIELDS.items()}
"""Per message type, the validators of all its fields."""

_KIND_OF_CLASS = {message_class: code for code, message_class in enumerate(_FIELDS, 1)}
_CLASS_OF_KIND = {code: message_class for message_class, code in _KIND_OF_CLASS.items()}


class Codec:
    """Encodes and decodes the messages of one cluster. Use it from one thread at a time.

    Args:
        cluster: the name that all members share, at most 1000 characters.
        message_bytes_max: longest message that is decoded. Leave room for ``append_bytes_max``,
            the largest command, and about 10 bytes for each entry.

    Raises:
        ConfigError: an argument is out of range.
    """

    def __init__(self, cluster: str, message_bytes_max: int = 64 << 20) -> None:
        check_text("cluster", cluster, TEXT_CHARACTERS_MAX)
        check_setting("message_bytes_max", message_bytes_max, 1024)
        self.cluster = cluster
        self.message_bytes_max = message_bytes_max
        self._packer = msgpack.Packer(autoreset=True)

    def encode(self, message: Message) -> bytes:
        """Encode a message."""
        head = (FORMAT_VERSION, self.cluster, _KIND_OF_CLASS[type(message)])
        if isinstance(message, messages.AppendRequest):
            fields: Iterable[object] = (*message[:-1], _pack_entries(message.entries))
        else:
            fields = message
        packed: bytes = self._packer.pack((*head, *fields))
        return packed

    def decode(self, data: bytes | bytearray | memoryview) -> Message:
        """Decode a message.

        Raises:
            MessageTooLargeError: it is longer than ``message_bytes_max``, and was not decoded.
            MessageVersionError: the sender uses another format version.
            ForeignClusterError: the message belongs to another cluster.
            MessageMalformedError: the data is not a valid message.
        """
        if len(data) > self.message_bytes_max:
            raise MessageTooLargeError(len(data), self.message_bytes_max)
        try:
            row = msgpack.unpackb(data, use_list=False)
        except UNPACK_ERRORS as exc:
            raise MessageMalformedError(f"invalid msgpack: {exc}") from exc
        if type(row) is not tuple or len(row) < 3:
            raise MessageMalformedError("expected an array of version, cluster, kind and fields")
        version, cluster, kind, *fields = row
        if version != FORMAT_VERSION or type(version) is not int:
            raise MessageVersionError(_check_int(version))
        if cluster != self.cluster:
            raise ForeignClusterError(_check_text(cluster), self.cluster)
        message_class = _CLASS_OF_KIND.get(kind) if type(kind) is int else None
        if message_class is None:
            raise MessageMalformedError(f"{kind!r:.60} is not a known message kind")
        return self._build(message_class, fields)

    def _build(self, message_class: type, fields: list[object]) -> Message:
        checks = _CHECKS[message_class]
        if len(fields) != len(checks):
            raise MessageMalformedError(f"{message_class.__name__} must have {len(checks)} fields")
        checked = [check(field) for check, field in zip(checks, fields, strict=True)]
        if message_class is messages.AppendRequest:
            checked[-1] = _build_entries(checked)
        message: Message = message_class(*checked)
        return message


def _build_entries(checked: list[object]) -> list[Entry]:
    """Build entries from an append request's columns."""
    term, prev_index, prev_term, columns = checked[2], checked[4], checked[5], checked[7]
    assert isinstance(term, int)
    assert isinstance(prev_index, int)
    assert isinstance(prev_term, int)
    assert isinstance(columns, tuple)
    terms, kinds, payloads = columns
    if prev_term > term or (terms and not prev_term <= terms[0] <= terms[-1] <= term):
        raise MessageMalformedError("an append's terms decrease or exceed the sender's term")
    first = prev_index + 1
    if first + len(payloads) > NUMBER_MAX:
        raise MessageMalformedError("an append exceeds the largest index")
    rows = zip(range(first, first + len(payloads)), terms, kinds, payloads, strict=True)
    return list(map(tuple.__new__, repeat(Entry), rows))
