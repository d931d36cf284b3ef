"""Decodes version 1 of the pgoutput protocol, and rows in COPY's text format. Pure.

Source: PostgreSQL's manual, "Streaming Replication Protocol" and "Logical Replication Message
Formats".
"""

from __future__ import annotations

import re
import struct
from typing import TypeAlias

from msgspec import Struct

from streambus_connect.errors import FatalError

Row: TypeAlias = list[str | None]
"""The text of each column; None for NULL. Invalid bytes become surrogates."""
UNCHANGED = "\0"
"""Stands for a TOAST value that an update omits. No PostgreSQL text contains NUL."""

_EPOCH_US = 946_684_800_000_000  # 2000-01-01
_KIND, _BODY = 25, 26  # after the XLogData header
_KEEPALIVE, _BEGIN, _COMMIT, _RELATION, _TRUNCATE, _ORIGIN, _TYPE = b"kBCRTOY"
_OPS = {ord("I"): b"c", ord("U"): b"u", ord("D"): b"d"}
_TEXT, _NULL, _NEW, _OLD = b"tnNO"
_uint32 = struct.Struct("!I").unpack_from
_uint64 = struct.Struct("!Q").unpack_from
_change_header = struct.Struct("!xQ17xIB").unpack_from
_ESCAPE = re.compile(r"\\(.)")
_ESCAPED = dict(zip("bfnrtv\\", "\b\f\n\r\t\v\\", strict=True))


class Begin(Struct):
    """A committed transaction starts. ``lsn`` is the start of its commit record."""

    lsn: int
    time_us: int
    xid: int


class Origin(Struct):
    """The transaction was replicated from another server, where it committed at ``lsn``."""

    name: str
    lsn: int


class Commit(Struct):
    """The transaction ends. ``lsn`` is the end of its commit record."""

    lsn: int


class Keepalive(Struct):
    """The server has sent every transaction that committed before ``lsn``."""

    lsn: int


class Column(Struct):
    """A column of a table."""

    name: str
    type_oid: int
    modifier: int


class Relation(Struct):
    """A table as of the following changes.

    Attributes:
        identity: The columns of the replica identity; none if it is the whole row.
        is_primary: Whether these columns are the primary key.
    """

    oid: int
    schema: str
    table: str
    columns: list[Column]
    identity: list[str]
    is_primary: bool = False


class Change(Struct, gc=False):
    """A row's change, with Debezium's ``op``. ``old`` is only the identity, unless ``is_full``."""

    op: bytes
    lsn: int
    oid: int
    old: Row | None
    new: Row | None
    is_full: bool = False


class Truncate(Struct):
    """Tables were emptied."""

    oids: tuple[int, ...]


Message: TypeAlias = Begin | Origin | Commit | Keepalive | Relation | Change | Truncate | None


def decode(data: bytes, codec: str = "utf-8") -> Message:
    """Decode a message of the replication stream; None for a type's name."""
    if data[0] == _KEEPALIVE:
        return Keepalive(*_uint64(data, 1))
    kind = data[_KIND]
    if op := _OPS.get(kind):
        lsn, oid, image = _change_header(data)
        row, at = _row(data, _BODY + 5, codec)
        if image == _NEW:
            return Change(op, lsn, oid, None, row)
        new = _row(data, at + 1, codec)[0] if op == b"u" else None
        return Change(op, lsn, oid, row, new, image == _OLD)
    if kind == _BEGIN:
        lsn, time_us, xid = struct.unpack_from("!QqI", data, _BODY)
        return Begin(lsn, time_us + _EPOCH_US, xid)
    if kind == _COMMIT:
        return Commit(*_uint64(data, _BODY + 9))
    if kind == _RELATION:
        return _relation(data, codec)
    if kind == _TRUNCATE:
        return Truncate(struct.unpack_from(f"!{_uint32(data, _BODY)[0]}I", data, _BODY + 5))
    if kind == _ORIGIN:
        return Origin(data[_BODY + 8 : -1].decode(codec), *_uint64(data, _BODY))
    if kind != _TYPE:
        raise FatalError(
            f"pgoutput sent the unknown message {kind:c}", remedy="upgrade streambus-connect"
        )
    return None


def _row(data: bytes, at: int, codec: str) -> tuple[Row, int]:
    row: Row = []
    count = data[at] << 8 | data[at + 1]
    at += 2
    for _ in range(count):
        if data[at] == _TEXT:
            start = at + 5
            at = start + _uint32(data, at + 1)[0]
            try:
                row.append(data[start:at].decode(codec))
            except UnicodeDecodeError:
                row.append(data[start:at].decode(codec, "surrogateescape"))
        else:
            row.append(None if data[at] == _NULL else UNCHANGED)
            at += 1
    return row, at


def _relation(data: bytes, codec: str) -> Relation:
    schema, table, rest = data[_BODY + 4 :].split(b"\0", 2)
    relation = Relation(_uint32(data, _BODY)[0], schema.decode(codec), table.decode(codec), [], [])
    at = 3
    while at < len(rest):
        end = rest.index(0, at + 1)
        name = rest[at + 1 : end].decode(codec)
        relation.columns.append(Column(name, *struct.unpack_from("!Ii", rest, end + 1)))
        if rest[at] and not rest.startswith(b"f"):
            relation.identity.append(name)
        at = end + 9
    relation.is_primary = rest.startswith(b"d") and bool(relation.identity)
    return relation


def feedback(lsn: int, now_us: int) -> bytes:
    """A status update that confirms an LSN (none if it is 0), and requests a keepalive."""
    return struct.pack("!cQQQq?", b"r", lsn, lsn, lsn, now_us - _EPOCH_US, True)


def copied_row(line: bytes, codec: str = "utf-8") -> Row:
    """Decode a line of ``COPY … TO``."""
    text = line[:-1].decode(codec, "surrogateescape")
    if "\\" not in text:
        return [*text.split("\t")]
    return [
        x if "\\" not in x else None if x == r"\N" else _ESCAPE.sub(lambda m: _ESCAPED[m[1]], x)
        for x in text.split("\t")
    ]


def parse_lsn(text: str) -> int:
    """The number for an LSN such as ``16/B374D848``."""
    high, low = text.split("/")
    return int(high, 16) << 32 | int(low, 16)


def format_lsn(lsn: int) -> str:
    """An LSN as PostgreSQL writes it."""
    return f"{lsn >> 32:X}/{lsn & 0xFFFFFFFF:X}"
