"""The format of a dead letter, for the workers that write it and for replay. Pure.

A dead letter has the failed record's key, value and headers, followed by headers that begin with
``streambus.topic`` and describe the failure. A *pointer* replaces a letter that is too large: it
has only the key and those headers, and replay reads the record from its topic.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from xxhash import xxh3_128_digest

from streambus_client._types import TopicPartition
from streambus_protocol import DELIVER_AT_HEADER, HEADERS_MAX, Codec

if TYPE_CHECKING:
    from streambus_client._types import Record

_TOPIC = "streambus.topic"
_PARTITION = "streambus.partition"
_OFFSET = "streambus.offset"
_ERROR = "streambus.error"
_GROUP = "streambus.group"
_TIMESTAMP = "streambus.timestamp"
_POINTER = "streambus.pointer"
_REPLAY_GROUP = "streambus.replay.group"
_REPLAY_TOPIC = "streambus.replay.topic"
_REPLAY_TIMESTAMP = "streambus.replay.timestamp"
_RENAMED = {DELIVER_AT_HEADER: "streambus.original.deliver_at"}
"""A failed record was delivered already, and the next topic might refuse its delivery time."""
_ERROR_CHARACTERS_MAX = 1000
POINTER_KEY_BYTES_MAX = 1024


class Content(NamedTuple):
    """The parts of a record that its producer supplies, and the codec to write it with."""

    key: bytes | None
    value: bytes | None
    headers: tuple[tuple[str, bytes | None], ...]
    codec: int = int(Codec.NONE)


class DeadLetter(NamedTuple):
    """A parsed dead letter.

    Attributes:
        source: The failed record's partition.
        offset: The failed record's offset.
        group: The group whose handler failed; None in letters of older releases.
        timestamp_ms: The failed record's timestamp; None in letters of older releases.
        content: The failed record, unless the letter is a pointer.
        digest: In a pointer, the `value_digest` of the failed record; otherwise None.
        error: The type and message of the last exception.
    """

    source: TopicPartition
    offset: int
    group: str | None
    timestamp_ms: int | None
    content: Content
    digest: bytes | None
    error: str


class DeadLetterOrigin(NamedTuple):
    """The origin of a dead letter, read from its headers. Any producer can write such headers.

    Attributes:
        topic: The failed record's topic.
        partition: The failed record's partition.
        offset: The failed record's offset.
        group: The group whose handler failed; None in letters of older releases.
        error: The type and message of the last exception.
        is_pointer: Whether the letter omits the value, which was too large.
    """

    topic: str
    partition: int
    offset: int
    group: str | None
    error: str
    is_pointer: bool


def dead_letter_forms(
    record: Record, group: str, attempts: int, error: BaseException | str
) -> list[Content]:
    """The forms of a record's dead letter, to be tried in order until one is small enough.

    Workers and brokers call this. Each form has ``key``, ``value``, ``headers`` and ``codec``.
    """
    reason = error if isinstance(error, str) else f"{type(error).__name__}: {error}"
    texts = {
        _TOPIC: record.topic,
        _PARTITION: str(record.partition),
        _OFFSET: str(record.offset),
        "streambus.attempts": str(attempts),
        _ERROR: reason[:_ERROR_CHARACTERS_MAX],
        _GROUP: group,
        _TIMESTAMP: str(record.timestamp_ms),
    }
    details = [(name, text.encode(errors="backslashreplace")) for name, text in texts.items()]
    whole = Content(record.key, record.value, (*record.headers, *details))
    key = record.key
    if key is not None and len(key) > POINTER_KEY_BYTES_MAX:
        key = xxh3_128_digest(key)
    # The value is not None, which a compacted topic would treat as a tombstone.
    pointer = Content(key, b"", (*details, (_POINTER, value_digest(record))))
    return [*_encodings(whole), pointer]


def _encodings(content: Content) -> list[Content]:
    """The ways to write a record. Compression comes last: some Kafka consumers lack zstd."""
    if len(content.headers) > HEADERS_MAX:
        return []
    headers = tuple((_RENAMED.get(name, name), value) for name, value in content.headers)
    content = content._replace(headers=headers)
    return [content, content._replace(codec=int(Codec.ZSTD))]


def value_digest(record: Record) -> bytes:
    """Hash a record's value, because a re-created topic has another record at the same offset."""
    return xxh3_128_digest(record.value or b"").hex().encode()


def parse_letter(record: Record) -> DeadLetter | None:
    """Parse a record of a dead letter topic; None if it is not a dead letter."""
    starts = [index for index, (name, _) in enumerate(record.headers) if name == _TOPIC]
    if not starts:
        return None
    start = starts[-1]  # the failed record may have been a dead letter itself
    details = {name: value for name, value in record.headers[start:] if value is not None}
    try:
        letter = DeadLetter(
            source=TopicPartition(details[_TOPIC].decode(), int(details[_PARTITION])),
            offset=int(details[_OFFSET]),
            group=details[_GROUP].decode() if _GROUP in details else None,
            timestamp_ms=int(details[_TIMESTAMP]) if _TIMESTAMP in details else None,
            content=Content(record.key, record.value, record.headers[:start]),
            digest=details.get(_POINTER),
            error=details.get(_ERROR, b"").decode(errors="replace"),
        )
    except KeyError, ValueError:
        return None
    return letter if 0 <= letter.offset < 2**63 else None


def dead_letter_origin(record: Record[Any, Any]) -> DeadLetterOrigin | None:
    """Return where and why a dead letter's record last failed; None for any other record."""
    letter = parse_letter(record)
    if letter is None:
        return None
    is_pointer = letter.digest is not None
    return DeadLetterOrigin(*letter.source, letter.offset, letter.group, letter.error, is_pointer)


def replay_forms(
    original: Content, topic: str, group: str, timestamp_ms: int | None
) -> list[Content]:
    """The forms of a replayed record: with the replay headers and, if they do not fit, without."""
    headers = [each for each in original.headers if each[0] not in (_REPLAY_GROUP, _REPLAY_TOPIC)]
    if timestamp_ms is not None and all(name != _REPLAY_TIMESTAMP for name, _ in headers):
        headers.append((_REPLAY_TIMESTAMP, b"%d" % timestamp_ms))
    headers += [(_REPLAY_GROUP, group.encode()), (_REPLAY_TOPIC, topic.encode())]
    marked = original._replace(headers=tuple(headers))
    return [*_encodings(marked), *_encodings(original)]
