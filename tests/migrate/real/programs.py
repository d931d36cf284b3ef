"""Programs that verify a migration through confluent-kafka, sharing no code with the migration."""

from __future__ import annotations

from contextlib import closing
from importlib import import_module
from typing import TYPE_CHECKING, Any, NamedTuple

from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from collections.abc import Iterable

confluent: Any = import_module("confluent_kafka")
confluent_admin: Any = import_module("confluent_kafka.admin")
HEADERS = [("a", b"1"), ("b", b""), ("a", None)]
WAIT_S_MAX = 120


class ConsumedRecord(NamedTuple):
    """A record as a consumer sees it; ``timestamp`` is its type and its milliseconds."""

    offset: int
    timestamp: tuple[int, int]
    key: bytes | None
    value: bytes | None
    headers: object


def _settings(address: str, given: dict[str, Any]) -> dict[str, Any]:
    dotted = {name.replace("_", "."): value for name, value in given.items()}
    return {"bootstrap.servers": address, "log_level": 2, **dotted}


def producer_of(address: str, **settings: Any) -> Any:
    """Make an idempotent producer; settings have ``_`` for Kafka's ``.``."""
    return confluent.Producer(_settings(address, {"enable_idempotence": True, **settings}))


def consumer_of(address: str, group: str, **settings: Any) -> Any:
    """Make a consumer of committed records; settings have ``_`` for Kafka's ``.``."""
    given = {"group_id": group, "auto_offset_reset": "earliest", **settings}
    return confluent.Consumer(_settings(address, given))


def call_admin(address: str, method: str, items: list[Any]) -> None:
    """Call a method of the admin client, and wait for all of its results."""
    admin = confluent_admin.AdminClient(_settings(address, {}))
    for future in getattr(admin, method)(items).values():
        future.result(WAIT_S_MAX)


def partitions_of(address: str, topic: str) -> list[Any]:
    """Give the metadata of a topic's partitions; none if there is no such topic."""
    admin = confluent_admin.AdminClient(_settings(address, {"allow_auto_create_topics": False}))
    return list(admin.list_topics(topic, WAIT_S_MAX).topics[topic].partitions.values())


def create(address: str, *topics: str, partitions: int = 1, **settings: object) -> None:
    """Create topics, and wait until the broker knows them."""
    config = {name.replace("_", "."): str(value) for name, value in settings.items()}
    wanted = [confluent_admin.NewTopic(name, partitions, config=config) for name in topics]
    call_admin(address, "create_topics", wanted)
    wait_until(lambda: partitions_of(address, topics[-1]))


def produce(address: str, topic: str, values: Iterable[bytes], **settings: Any) -> None:
    """Write records to partition 0, with their first byte as the key; all are acknowledged."""
    producer, errors = producer_of(address, **settings), []
    for value in values:
        producer.produce(
            topic, value, value[:1], 0, lambda error, _: errors.append(error), headers=HEADERS
        )
    assert producer.flush(WAIT_S_MAX) == 0
    assert not any(errors), errors


def read_all(address: str, topic: str, partition: int = 0) -> list[ConsumedRecord]:
    """Read the committed records of a partition, to its end."""
    consumer = consumer_of(
        address,
        "all",
        enable_partition_eof=True,
        enable_auto_commit=False,
        check_crcs=True,
        fetch_wait_max_ms=50,
    )
    with closing(consumer):
        consumer.assign([confluent.TopicPartition(topic, partition, confluent.OFFSET_BEGINNING)])
        found = []
        while (one := consumer.poll(WAIT_S_MAX)).error() is None:
            found.append(
                ConsumedRecord(one.offset(), one.timestamp(), one.key(), one.value(), one.headers())
            )
        assert one.error().name() == "_PARTITION_EOF", one.error()
    return found
