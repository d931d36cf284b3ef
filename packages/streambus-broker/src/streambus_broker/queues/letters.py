"""Encodes a queue's failed records as transactional batches of dead letters. Pure.

The letters have the format of the client's workers, and also the headers of Kafka's (KIP-1191).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.log.transactions import TRANSACTIONAL
from streambus_client import Record, dead_letter_forms
from streambus_protocol import (
    HEADERS_MAX,
    ProducerStamp,
    check_produced_batch,
    encode_batch,
    flatten_headers,
)
from streambus_protocol.errors import BatchTooLargeError

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from streambus_broker.queues.batches import Batch
    from streambus_broker.queues.state import Failure
    from streambus_protocol import QueueOwner

    _Form = tuple[bytes | None, bytes | None, tuple[tuple[str, bytes | None], ...], int]
    """A letter's key, value, headers and codec."""


def letter_for(owner: QueueOwner, failure: Failure, batch: Batch, *, copy: bool) -> list[_Form]:
    """The forms of one dead letter, from the most complete to the smallest."""
    offset, attempts, reason = failure
    record = Record(
        owner.topic, owner.partition, offset, batch.header.max_timestamp_ms, None, None, ()
    )
    if (columns := batch.columns) is not None:
        index = batch.index_of(offset)
        deltas = columns.timestamp_deltas and columns.timestamp_deltas[index : index + 1]
        record = Record._make((
            *record[:3], columns._replace(timestamp_deltas=deltas).timestamps_ms[0],
            columns.keys and columns.keys[index], columns.values[index], columns.headers(index),
        ))  # fmt: skip
    facts = {
        "topic": owner.topic, "partition": owner.partition, "offset": offset, "group": owner.group,
        "delivery.count": attempts, "message": reason,
    }  # fmt: skip
    extra = [(f"__dlq.errors.{name}", str(fact).encode()) for name, fact in facts.items()]
    forms = dead_letter_forms(record, owner.group, attempts, reason)
    if not copy or columns is None:
        forms = [forms[-1]._replace(key=None, value=None)]
    return [
        (key, value, (*headers, *extra), codec)
        for key, value, headers, codec in forms
        if len(headers) + len(extra) <= HEADERS_MAX
    ]


def encode_letters(
    letters: Sequence[list[_Form]], producer: ProducerStamp, bytes_max: int, now_ms: int
) -> Iterator[bytes]:
    """Yield few batches of at most ``bytes_max``, unless a letter's smallest form exceeds it."""
    keys, values, headers, codecs = zip(*(forms[0] for forms in letters), strict=True)
    batch = encode_batch(
        list(values), list(keys), base_timestamp_ms=now_ms, codec=codecs[0], flags=TRANSACTIONAL,
        flat_headers=list(map(flatten_headers, headers)), producer=producer,
    )  # fmt: skip
    if _fits(batch, bytes_max) or len(letters) == len(letters[0]) == 1:
        yield batch
    elif half := len(letters) // 2:
        yield from encode_letters(letters[:half], producer, bytes_max, now_ms)
        producer = producer._replace(base_sequence=producer.base_sequence + half)
        yield from encode_letters(letters[half:], producer, bytes_max, now_ms)
    else:
        yield from encode_letters([letters[0][1:]], producer, bytes_max, now_ms)


def _fits(batch: bytes, bytes_max: int) -> bool:
    try:
        check_produced_batch(batch, bytes_max)
    except BatchTooLargeError:  # also if it expands too much
        return False
    return True
