"""Steps of two transactional producers: ``x`` uses transactions v2 (KIP-890), ``y`` does not."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from streambus_protocol import BatchFlags, ProducerStamp, kafka
from tests.kafka.differential.comparison import error_codes
from tests.kafka.differential.groups import commit_fields
from tests.kafka.differential.session import poll
from tests.kafka.differential.topics import START_MS, some_partitions, topics, write

if TYPE_CHECKING:
    from tests.kafka.differential.session import Session

_TIMEOUT_MS = 900_000


@dataclass
class Producer:
    """A transactional producer; ``sequences`` is keyed by epoch, topic and partition."""

    name: str
    id: int
    epoch: int
    sequences: Counter[tuple[int, str, int]] = field(default_factory=Counter)
    has_ended_transaction: bool = False

    @property
    def is_v2(self) -> bool:
        return self.name.endswith("x")


def _wait_for_markers(s: Session, name: str) -> None:
    poll(
        lambda: s.inspect("DescribeTransactions", 0, transactional_ids=[name]),
        lambda response: "Prepare" not in response.transaction_states[0].transaction_state,
    )


def _initialize(s: Session, name: str, **changes: Any) -> None:
    version = s.version("InitProducerId")
    fields = {"transactional_id": name, "transaction_timeout_ms": _TIMEOUT_MS, **changes}
    response = s.send("InitProducerId", version, **fields)
    if not response.error_code:
        s.alias(response.producer_id, name)
        s.producers[name] = Producer(name, response.producer_id, response.producer_epoch)
    s.record("InitProducerId", version, fields, response)


def set_up(s: Session) -> None:
    for name in s.names("x", "y"):
        _initialize(s, name)


def _producer(s: Session) -> Producer:
    return s.producers[s.pick(*s.names("x", "y"))]


def _identity(s: Session, producer: Producer) -> dict[str, Any]:
    """Choose the fields that identify a producer: usually the right ones."""
    stale = max(producer.epoch - 1, 0)
    fault = s.rarely({}, {}, {"producer_epoch": stale}, {"producer_id": 2**40})
    return {
        "transactional_id": producer.name,
        "producer_id": producer.id,
        "producer_epoch": producer.epoch,
        **fault,
    }


def restart(s: Session) -> None:
    producer = _producer(s)
    resumed = {"producer_id": producer.id, "producer_epoch": producer.epoch}
    faults = [{"transaction_timeout_ms": each} for each in (0, 2**31 - 1)]
    faults += [{"transactional_id": ""}, {"producer_id": producer.id}]
    _initialize(s, producer.name, **s.rarely(s.pick({}, {}, resumed), *faults))


def start_idempotent_producer(s: Session) -> None:
    version = s.version("InitProducerId")
    response = s.send("InitProducerId", version, transactional_id=None)
    s.record("InitProducerId", version, {}, response._replace(producer_id="<new>"))


def _add_partitions(s: Session, producer: Producer, wanted: list[Any]) -> bool:
    fields = _identity(s, producer) | {"topics": wanted}
    named = {f"v3_and_below_{name}": value for name, value in fields.items()}
    if any(error_codes(s.call("AddPartitionsToTxn", s.pick(0, 1, 2, 3), **named))):
        return False
    # Only Kafka writes a marker to a partition without records, and the logs would diverge.
    for topic, partitions in wanted:
        for partition in partitions:
            sequence = producer.sequences[producer.epoch, topic, partition]
            _write(s, producer, (producer.epoch, topic, partition), sequence)
    return True


def add_partitions(s: Session) -> None:
    _add_partitions(s, s.producers[s.prefix + "y"], some_partitions(s))


def produce(s: Session) -> None:
    producer, topic, partition = _producer(s), topics(s)[0], s.pick(0, 0, 1)
    if not producer.is_v2:
        is_added = s.chance(0.85) and _add_partitions(s, producer, [(topic, [partition])])
        if not is_added and not producer.has_ended_transaction:
            return  # StreamBus would add the partition itself, and the logs would diverge
    epoch = _identity(s, producer)["producer_epoch"]
    expected = producer.sequences[epoch, topic, partition]
    sequence = s.rarely(expected, expected - 1, expected + 5) if expected else 0
    _write(s, producer, (epoch, topic, partition), sequence)


def _write(s: Session, producer: Producer, key: tuple[int, str, int], sequence: int) -> None:
    epoch, topic, partition = key
    batch = kafka.encode_record_batch(
        [s.random.randbytes(4)],
        [s.random.randbytes(4)],
        base_timestamp_ms=START_MS,
        flags=BatchFlags.TRANSACTIONAL,
        producer=ProducerStamp(producer.id, epoch, sequence),
    )
    version = s.pick(12, 13) if producer.is_v2 else s.pick(7, 9, 11)
    if write(s, version, topic, partition, batch, transactional_id=producer.name):
        producer.sequences[epoch, topic, partition] = sequence + 1


def commit_offsets(s: Session) -> None:
    producer, fields = _producer(s), commit_fields(s)
    if not producer.is_v2:
        s.call("AddOffsetsToTxn", group_id=fields["group_id"], **_identity(s, producer))
    version = 5 if producer.is_v2 else s.pick(0, 2, 3, 4)
    s.call("TxnOffsetCommit", version, **fields, **_identity(s, producer))


def end(s: Session) -> None:
    producer = _producer(s)
    version = 5 if producer.is_v2 else s.pick(1, 3, 4)
    response = s.call("EndTxn", version, committed=s.chance(0.6), **_identity(s, producer))
    if producer.is_v2 and not response.error_code:
        producer.epoch = response.producer_epoch
    producer.has_ended_transaction |= not response.error_code
    _wait_for_markers(s, producer.name)


def describe_transactions(s: Session) -> None:
    s.call("DescribeTransactions", transactional_ids=s.some(s.names("x", "y", "z")))


def list_transactions(s: Session) -> None:
    s.list_own(
        "ListTransactions",
        s.version("ListTransactions"),
        "transaction_states",
        state_filters=s.pick([], [], ["Ongoing"], ["Empty", "CompleteCommit"], ["other"]),
        producer_id_filters=s.rarely([], [_producer(s).id]),
        transactional_id_pattern=s.rarely(None, "", ".*x", "x", "("),
    )


def describe_producers(s: Session) -> None:
    s.call("DescribeProducers", topics=some_partitions(s))
