"""Reads Debezium's envelopes, and merges each key's changes column by column. Pure."""

from __future__ import annotations

from base64 import b64encode
from hashlib import md5
from typing import TYPE_CHECKING, Any, TypeAlias
from uuid import UUID

import msgspec

from streambus_connect._rows.raw import RawText, encode_raw
from streambus_connect.errors import InvalidRecordError

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

Row: TypeAlias = dict[str, Any]
Origin: TypeAlias = tuple[str, int, int]
"""A record's topic, partition and offset."""

SEQUENCE_HEADER = "streambus.sequence"
"""Orders rows that have no envelope: a number, and optionally an envelope's two times."""

to_json = msgspec.json.Encoder(decimal_format="number", enc_hook=encode_raw).encode

_TEXT = "__debezium_unavailable_value"
_BYTES = _TEXT.encode()
_BASE64 = b64encode(_BYTES).decode()
_UUID = str(UUID(bytes=md5(_BYTES, usedforsecurity=False).digest(), version=3))
_TEXT_FORMS = {_TEXT, _BASE64, _BYTES.hex(), to_json({_TEXT: _TEXT}).decode()}
_TEXT_LENGTHS = set(map(len, _TEXT_FORMS))
_OTHER_FORMS = ([_TEXT], [_BASE64], [_UUID], list(_BYTES), {_TEXT: _TEXT})
_NEEDS_FULL = "the source table needs REPLICA IDENTITY FULL"


class Change(msgspec.Struct, gc=False):
    """What one record says about a row.

    Attributes:
        origin: The record.
        key: The record's key, if it was decoded.
        row: The new values; None for a delete or tombstone.
        before: The old values, if the envelope has them.
        op: Debezium's ``c``, ``r``, ``u`` or ``d``; empty without an envelope.
        is_partial: Whether unchanged TOAST values were removed from ``row``.
    """

    origin: Origin
    key: Any
    row: Row | None
    before: Row | None = None
    op: str = ""
    is_partial: bool = False


class Effect(msgspec.Struct, gc=False):
    """The result of a key's changes: an optional delete, and then an optional write.

    Attributes:
        origin: The last record that contributed.
        key: The values of the key columns.
        deletes: Whether the stored row is deleted first.
        row: The columns to write, including the key. Other columns keep their values.
        is_partial: Whether ``row`` only updates a stored row, and is never inserted.
    """

    origin: Origin
    key: Row
    deletes: bool
    row: Row | None
    is_partial: bool = False


def refuse(reasons: Mapping[Origin, str]) -> None:
    """Raise `InvalidRecordError` for these records, if there are any."""
    if reasons:
        raise InvalidRecordError(next(iter(reasons.values())), reasons)


def placeholders(row: Row) -> list[str]:
    """The fields that stand for an unchanged TOAST value. The form depends on the column's type."""
    for value in row.values():  # most rows have none, and this loop is the fastest proof
        kind = type(value)
        if (
            len(value) in _TEXT_LENGTHS and value in _TEXT_FORMS  # a long text is slow to hash
            if kind is str or kind is RawText
            else (kind is list or kind is dict) and value in _OTHER_FORMS
        ):
            return [name for name, each in row.items() if each in (*_TEXT_FORMS, *_OTHER_FORMS)]
    return []


def is_envelope(value: object) -> bool:
    """Whether a record's value is a change in Debezium's format."""
    return isinstance(value, dict) and "op" in value and ("after" in value or "before" in value)


def change_of(origin: Origin, key: Any, value: Any, *, envelopes: bool) -> Change:
    """Interpret a decoded record, or raise `ValueError`."""
    if value is None:
        return Change(origin, key, None)
    if not envelopes:
        change = _written(origin, "", None, value, None)
    elif is_envelope(value):
        change = envelope_change(origin, *map(value.get, ("op", "before", "after", "unchanged")))
    else:
        raise ValueError("the value is not a Debezium envelope, which the mode cdc needs")
    change.key = key
    return change


def envelope_change(origin: Origin, op: Any, before: Any, after: Any, unchanged: Any) -> Change:
    """Interpret the members of an envelope, or raise `ValueError`."""
    if op not in ("c", "r", "u", "d"):
        raise ValueError(f"the operation {op!r:.20} is not supported")
    before = before if type(before) is dict else None
    if op == "d":
        return Change(origin, None, None, before, op)
    return _written(origin, op, before, after, unchanged)


def _written(origin: Origin, op: str, before: Row | None, row: Any, listed: Any) -> Change:
    if not isinstance(row, dict):
        raise ValueError("the row is not a JSON object")
    if op == "r" or not (unchanged := placeholders(row)):
        return Change(origin, None, row, before, op)
    if isinstance(listed, list):
        unchanged = [name for name in unchanged if name in listed]  # the others are real values
    for name in unchanged:
        if op == "c":
            raise ValueError(f"the new row lacks the value of {name}; {_NEEDS_FULL}")
        del row[name]
    return Change(origin, None, row, before, op, bool(unchanged))


def key_of(change: Change, columns: Sequence[str]) -> Row:
    """Find the key's values. A record key that is not an object stands for a single column."""
    key, row, given = {}, change.row, change.key
    for name in columns:
        if row is None or (value := row.get(name)) is None:
            single = given if len(columns) == 1 else None
            value = given.get(name) if isinstance(given, dict) else single
            if value is None and row is None and change.before:
                value = change.before.get(name)
            if value is None:
                raise ValueError(f"the record has no value for the key column {name}")
        key[name] = value
    return key


def merge(
    changes: Iterable[Change], columns: Sequence[str], superseded: list[Effect] | None = None
) -> list[Effect]:
    """Reduce changes to one effect for each key, in the order of the keys' last changes.

    ``superseded`` collects the intermediate effects.

    Raises:
        InvalidRecordError: Records lack a key column.
    """
    effects: dict[bytes, Effect] = {}
    invalid = {}
    for change in changes:
        origin, row, is_partial = change.origin, change.row, change.is_partial
        try:
            key = key_of(change, columns)
        except ValueError as error:
            invalid[origin] = str(error)
            continue
        if row is not None and change.before:  # the key may differ from the source's, and change
            old = {name: change.before.get(name) for name in columns}
            if old != key and None not in old.values() and not placeholders(old):
                effects[to_json(old)] = Effect(origin, old, True, None)
                if is_partial:
                    invalid[origin] = f"the row with a new key lacks values; {_NEEDS_FULL}"
        identity = to_json(key)
        last = effects.pop(identity, None)
        if last and superseded is not None:
            superseded.append(last)
        if row is None or (last and last.row is None and is_partial):
            effects[identity] = Effect(origin, key, True, None)
        elif last is None:
            row = row if change.key is None or key.items() <= row.items() else row | key
            effects[identity] = Effect(origin, key, False, row, is_partial)
        else:
            row = (last.row or {}) | row | key
            effects[identity] = Effect(origin, key, last.deletes, row, is_partial & last.is_partial)
    refuse(invalid)
    return list(effects.values())
