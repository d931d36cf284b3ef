"""Steps on topics, partitions and records."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from streambus_protocol import BatchFlags, kafka
from tests.kafka.differential.session import TIMEOUT_MS

if TYPE_CHECKING:
    from tests.kafka.differential.session import Session

START_MS = 1_700_000_000_000
_FUTURE_MS = 4_000_000_000_000


def topics(s: Session) -> list[str]:
    """The topics of a sequence. `set_up` creates the first two."""
    return s.names("a", "b", "c")


def one_topic(s: Session) -> str:
    first, second, third = topics(s)
    return s.rarely(s.pick(first, first, second), third)


def one_partition(s: Session) -> int:
    return s.rarely(s.pick(0, 0, 1), 2, 9)


def some_partitions(s: Session) -> list[tuple[str, list[int]]]:
    return [(name, s.some((0, 1, 9))) for name in s.some(topics(s))]


def set_up(s: Session) -> None:
    configs = [("segment.ms", str(_FUTURE_MS))]  # Kafka answers a fetch from a single segment
    s.inspect("CreateTopics", 7, topics=[(name, 2, 1, [], configs) for name in topics(s)[:2]])
    _learn_ids(s, topics(s))


def _learn_ids(s: Session, names: list[str]) -> None:
    s.wait_for_metadata()
    for topic in s.inspect("Metadata", 12, topics=[{"name": name} for name in names]).topics:
        if not topic.error_code:
            s.topic_ids[topic.name] = topic.topic_id
            s.alias(topic.topic_id, topic.name)


def create(s: Session, wanted: list[tuple[Any, ...]]) -> None:
    version, fields = s.version("CreateTopics"), {"topics": wanted, "validate_only": s.chance(0.2)}
    response = s.send("CreateTopics", version, **fields)
    for topic in response.topics:
        if any(topic.topic_id):
            s.alias(topic.topic_id, topic.name)
    _learn_ids(s, topics(s))
    s.record("CreateTopics", version, fields, response)


def create_topics(s: Session) -> None:
    def shape() -> tuple[Any, ...]:
        if s.chance(0.7):
            return s.pick((1, 1), (2, 1), (3, -1), (-1, -1), (-1, -1, [(0, [1]), (1, [1])]))
        assignment = s.pick([(0, [99])], [(0, [1, 1])], [(1, [1])], [(0, [])], [(0, [1])] * 2)
        return s.pick((0, 1), (-2, 1), (1, 0), (1, 3), (1, 1, [(0, [1])]), (-1, -1, assignment))

    unusual = s.pick("", "..", *s.names("x y", "x" * 250, "x.y", "x_y", "c"))
    create(s, [(s.rarely(name, unusual), *shape()) for name in s.some(topics(s))])


def delete_topic(s: Session) -> None:
    name = s.pick(*topics(s))
    by_name, by_id = (name,), (None, s.topic_id(name))
    wanted = s.rarely([s.pick(by_name, by_id)], [by_name] * 2, [(name, s.topic_id(name))], [()])
    s.change("DeleteTopics", topics=wanted, topic_names=[name] * len(wanted), timeout_ms=TIMEOUT_MS)


def create_partitions(s: Session) -> None:
    assignments = s.pick(None, None, None, [([1],)], [([1],)] * 2, [([99],)], [([1, 1],)])
    wanted = [(one_topic(s), s.pick(0, 2, 3, 3, 4), assignments)] * s.rarely(1, 2)
    s.change("CreatePartitions", topics=wanted, timeout_ms=TIMEOUT_MS, validate_only=s.chance(0.2))


def metadata(s: Session) -> None:
    version, names = s.version("Metadata", 1), s.some(topics(s))
    fields = {"include_topic_authorized_operations": s.chance()}
    if s.chance(0.2):
        s.list_own("Metadata", version, "topics", topics=None, **fields)
    elif version >= 12 and s.chance(0.3):
        s.call("Metadata", version, topics=[(s.topic_id(name), None) for name in names], **fields)
    else:
        wanted = [{"name": s.rarely(name, f"{name} ?")} for name in names]
        s.call("Metadata", version, topics=wanted, allow_auto_topic_creation=False, **fields)


def describe_partitions(s: Session) -> None:
    names = s.some(topics(s))
    s.call(
        "DescribeTopicPartitions",
        topics=[(name,) for name in names],
        response_partition_limit=s.pick(1, 3, 2000),
        cursor=s.pick(None, (names[0], 1)),
    )


def describe_cluster(s: Session) -> None:
    s.call(
        "DescribeCluster",
        include_cluster_authorized_operations=s.chance(),
        endpoint_type=s.rarely(1, 2, 7),
        include_fenced_brokers=s.chance(),
    )


def describe_log_dirs(s: Session) -> None:
    s.call("DescribeLogDirs", topics=some_partitions(s))


def move_to_unknown_log_dir(s: Session) -> None:
    s.call("AlterReplicaLogDirs", dirs=[("/no/such/directory", [(one_topic(s), [0])])])


def elect_leaders(s: Session) -> None:
    s.change("ElectLeaders", election_type=s.pick(0, 1), topic_partitions=some_partitions(s))


def reassign(s: Session) -> None:
    move = (one_partition(s), s.pick(None, [1], [99], [], [1, 1]))
    s.change(
        "AlterPartitionReassignments",
        topics=[(one_topic(s), [move])],
        allow_replication_factor_change=s.chance(),
    )
    s.call("ListPartitionReassignments", topics=s.pick(None, some_partitions(s)))


def write(
    s: Session, version: int, topic: str, partition: int, batch: bytes, **fields: Any
) -> bool:
    """Produce one batch; return whether it was acknowledged."""
    fields = {"acks": -1, "timeout_ms": TIMEOUT_MS, **fields}
    data = [(topic, s.topic_id(topic), [(partition, batch)])]
    response = s.send("Produce", version, topic_data=data, **fields)
    shown = {"to": (topic, partition), "header": tuple(kafka.read_record_batch_header(batch))}
    s.record("Produce", version, shown | fields, response)
    return not response.responses[0].partition_responses[0].error_code


def produce(s: Session) -> None:
    count = s.pick(1, 3)
    batch = kafka.encode_record_batch(
        [s.random.randbytes(s.rarely(4, 2000)) for _ in range(count)],
        [s.rarely(s.random.randbytes(4), None) for _ in range(count)],
        base_timestamp_ms=START_MS + s.random.randrange(100),
        timestamp_deltas=[0, 7, 3][:count],
    )
    acks = s.rarely(-1, 1, 2)
    write(s, s.version("Produce"), one_topic(s), one_partition(s), batch, acks=acks)


def fetch(s: Session) -> None:
    """Compare the offsets of a partition, and the records that a consumer would deliver."""
    name, offset, version = one_topic(s), s.rarely(0, 2, 1000), s.version("Fetch")
    wanted = {"partition": one_partition(s), "fetch_offset": offset, "partition_max_bytes": 1 << 20}
    fields = {"isolation_level": s.pick(0, 1), "topics": [(name, s.topic_id(name), [wanted])]}
    [partition] = s.send("Fetch", version, **fields).responses[0].partitions
    delivered = [record for record in _delivered(partition) if record[0] >= offset]
    shown = partition._replace(records=delivered, aborted_transactions=None)
    s.record("Fetch", version, fields, shown)


def _delivered(partition: Any) -> list[tuple[int, bytes]]:
    aborted, records = set(partition.aborted_transactions or ()), []
    for header, batch in kafka.iterate_record_batches(partition.records or b""):
        begun = {
            each
            for each in aborted
            if each.producer_id == header.producer_id and each.first_offset <= header.base_offset
        }
        if header.flags & BatchFlags.CONTROL:
            aborted -= begun
        elif not begun:
            [columns] = kafka.iterate_records(batch)
            records += enumerate(columns.values, header.base_offset)
    return records


def list_offsets(s: Session) -> None:
    timestamp = s.pick(-1, -1, -2, -3, -4, -5, 0, START_MS + 50, _FUTURE_MS)
    fields = {"replica_id": -1, "isolation_level": s.pick(0, 1)}
    name, partition, version = one_topic(s), one_partition(s), s.version("ListOffsets")
    first = s.inspect("ListOffsets", 7, topics=[(name, [(partition, -1, -2)])], **fields)
    fields["topics"] = [(name, [(partition, -1, timestamp)])]
    response = s.send("ListOffsets", version, **fields)
    found, start = (each.topics[0].partitions[0].offset for each in (response, first))
    fields["found_deleted_record"] = timestamp == -3 and 0 <= found < start
    s.record("ListOffsets", version, fields, response)


def end_offset(s: Session) -> None:
    wanted = [(one_topic(s), [(one_partition(s), -1, -1)])]
    s.call("ListOffsets", replica_id=-1, isolation_level=s.pick(0, 1), topics=wanted)


def end_of_current_epoch(s: Session) -> None:
    name = one_topic(s)
    [topic] = s.inspect("Metadata", 12, topics=[{"name": name}]).topics
    epoch = next((each.leader_epoch for each in topic.partitions if not each.partition_index), 0)
    wanted = (s.rarely(0, 9), s.pick(-1, epoch, epoch + 1), epoch)
    s.call("OffsetForLeaderEpoch", replica_id=-1, topics=[(name, [wanted])])


def delete_records(s: Session) -> None:
    wanted = [(one_topic(s), [(one_partition(s), s.pick(-2, -1, 0, 1, 2, 1000))])]
    s.call("DeleteRecords", topics=wanted, timeout_ms=TIMEOUT_MS)
