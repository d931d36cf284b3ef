"""A frame-level transactional producer."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from streambus_protocol import (
    COORDINATION_TOPIC,
    BatchFlags,
    EndTransactionRequest,
    ErrorCode,
    FetchPartition,
    FetchRequest,
    InitProducerIdRequest,
    ListOffsetsRequest,
    MetadataRequest,
    OffsetQuery,
    ProducerStamp,
    decode_columns,
    encode_batch,
    iterate_batches,
    transaction_id,
)
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from tests.broker.raw import RawClient

WAIT_S_MAX = 30.0
_CONTROL, _TRANSACTIONAL = int(BatchFlags.CONTROL), int(BatchFlags.TRANSACTIONAL)


class Transaction:
    """One transaction of a raw producer."""

    def __init__(self, client: RawClient, number: int) -> None:
        self.client = client
        self.id = number
        self._sequences: dict[tuple[str, int], int] = {}

    def batch(self, *values: bytes, sequence: int = 0) -> bytes:
        return encode_batch(
            list(values), base_timestamp_ms=1_000, flags=_TRANSACTIONAL,
            producer=ProducerStamp(self.id, 0, sequence),
        )  # fmt: skip

    def send(self, topic: str, *values: bytes, partition: int = 0) -> Any:
        sequence = self._sequences.get((topic, partition), 0)
        self._sequences[topic, partition] = sequence + len(values)
        batch = self.batch(*values, sequence=sequence)
        return self.client.produce_batch(topic, batch, partition=partition, acks=-1)

    def end(self, *, commit: bool, wrote: bool = True) -> ErrorCode:
        request = EndTransactionRequest(self.id, commit, wrote, "", "", ())
        return ErrorCode(self.client.call(request).error)


class RawProducer:
    """Begins transactions under one producer id."""

    def __init__(self, client: RawClient, coordinator: int = 3) -> None:
        self.client = client
        self.coordinator = coordinator
        self.producer_id = client.call(InitProducerIdRequest(-1, -1)).producer_id
        self.count = 0

        def is_led() -> bool:
            topics = client.call(MetadataRequest((COORDINATION_TOPIC,))).topics
            return bool(topics[0].partitions) and topics[0].partitions[coordinator].leader >= 0

        wait_until(is_led, "a coordinator", WAIT_S_MAX)

    def begin(self) -> Transaction:
        number = transaction_id(self.producer_id, self.count, self.coordinator)
        self.count += 1
        return Transaction(self.client, number)


def read(client: RawClient, topic: str, *, committed: bool, partition: int = 0) -> list[bytes]:
    """Read all records up to the log end, continuing at the offset that each response gives."""
    position, found = 0, []
    while True:
        wanted = FetchPartition(topic, partition, position, -1, 1 << 20)
        request = FetchRequest(0, 1, 1 << 20, (wanted,), None, committed)
        answer = client.call(request, 2).partitions[0]
        assert not answer.error, answer
        before = position
        for header, view in iterate_batches(answer.batches):
            if not header.flags & _CONTROL:
                columns = decode_columns(view)
                places = zip(columns.offsets, columns.values, strict=True)
                found += [value or b"" for offset, value in places if offset >= position]
            position = header.next_offset
        position = max(position, answer.next_offset)
        if position == before:
            assert position == answer.high_watermark
            return found


def end_of(client: RawClient, topic: str, *, committed: bool, time_ms: int = -1) -> int:
    request = ListOffsetsRequest((OffsetQuery(topic, 0, time_ms),), committed)
    offset: int = client.call(request, 1).partitions[0].offset
    return offset
