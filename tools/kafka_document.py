"""Write docs/kafka/compatibility.md: ``python -m tools.kafka_document``."""

from __future__ import annotations

import textwrap

from streambus_broker.kafka.sasl import SASL_HANDSHAKE
from streambus_broker.kafka.table import API_VERSIONS, SUPPORTED_APIS, api_versions_response
from streambus_protocol import kafka
from tests.kafka.differential.allowed import ALLOWED
from tests.kafka.stock_tools import TOOLS
from tools import ROOT

DOCUMENT = ROOT / "docs/kafka/compatibility.md"

_INTRODUCTION = """# Kafka compatibility

Generated from the tables in `streambus_broker.kafka` and from the differential test's
[allowed differences](../../tests/kafka/differential/allowed.py); do not edit by hand.

`streambus serve` serves [Kafka clients](clients.md) on the same topics as
native clients.

## APIs

| API | versions | Kafka's newest | |
|---|---|---|---|
"""

_NOTES = {
    "Produce": "Stored as sent, compressed or not. One batch per partition, as in Kafka. Versions 0"
    " to 2 are advertised but rejected, as in Kafka (KAFKA-18659).",
    "ConsumerGroupHeartbeat": "Members with `group.protocol=consumer` (KIP-848) can be in a group"
    " with classic and native members.",
    "ShareGroupHeartbeat": "Share groups (KIP-932) need cluster level 6.",
    "DescribeAcls": "Lists the stored ACLs, and the grants of users as ACLs.",
    "CreateAcls": "[Stored as written](../operations/security.md#kafka-acls). Requests are atomic.",
    "AlterPartitionReassignments": "Requests are atomic.",
    "DescribeLogDirs": "One directory for each broker.",
    "ListConfigResources": "Topics, brokers, and groups that have settings.",
    "Fetch": "A fetch session (KIP-227) belongs to its connection. Consumers"
    " read from a replica in their rack (KIP-392).",
    "Metadata": "By name or by id. Each broker names itself as the controller: it accepts"
    " administrative requests.",
    "ListOffsets": "Earliest, latest, by time, and the largest timestamp (KIP-734).",
    "OffsetCommit": "Offsets are shared with native consumers.",
    "FindCoordinator": "For groups, transactions and share partitions.",
    "JoinGroup": "Any protocol type, with static membership (KIP-345). Membership survives a"
    " coordinator failover.",
    "InitProducerId": "Each start of a transactional producer raises its epoch, which fences its"
    " predecessor.",
    "AddPartitionsToTxn": "A late batch for a partition that was not added again is refused.",
    "EndTxn": "Version 5 raises the epoch (transactions v2, KIP-890). Returns when every partition"
    " has its marker.",
    "ListTransactions": "Producers with a `transactional.id`; `streambus transaction list` shows"
    " native transactions too.",
    "DescribeProducers": "The coordinator epoch is always -1.",
    "DescribeQuorum": "Without times and directory ids.",
    "WriteTxnMarkers": "Only aborts. Refused with `INVALID_TXN_STATE` if the transaction is"
    " running in other partitions too, or was committed.",
    "AlterReplicaLogDirs": "Accepts only the broker's one directory.",
    "DescribeConfigs": "Topics, brokers and groups.",
    "IncrementalAlterConfigs": "Topics, brokers and groups.",
    "AlterConfigs": "Topics, brokers and groups.",
    "DeleteRecords": "To the exact offset. A batch that holds the offset stays whole on disk and"
    " in backups.",
}

_SECTIONS = """
## Settings

Settings of topics, brokers and groups have
[Kafka's names and values](../reference/settings.md#kafkas-names).

## Tested clients

`hatch run kafka:test` runs these programs, unchanged:

- Kafka's Java client 4.4, franz-go 1.22, KafkaJS 2.2, confluent-kafka 2.16, kafka-python 3.0 and
  aiokafka 0.15: produce, and consume in a group over transactions and compacted batches
- kcat 1.7
{tools}
- MirrorMaker 2 (4.4), from and to Kafka: records, topic settings, partitions and group offsets
- Faust (faust-streaming 0.15 with aiokafka 0.14) and Quix Streams 3, which recover their state from
  a compacted changelog; FastStream with both of its Kafka back ends
- VerifiableProducer, VerifiableConsumer and TransactionalMessageCopier, while brokers are killed
- [Connect, Streams and Debezium](connectors.md)
- [Spark, Flink and ClickHouse](engines.md)
- TLS with SASL: kcat, confluent-kafka, kafka-python and Kafka's console producer

[26 bugs of other implementations](../../tests/catalogs/kafka.md) each have a test.
[The benchmarks](../benchmarks/kafka.md) compare speed and memory with Apache Kafka.

## Upstream test suites

These results are from January 2027, and CI does not repeat them.

Each suite ran on a fresh broker without TLS, with `auto_create_topics`, four
partitions by default (aiokafka: two), and, as franz-go needs it, 5,000 connections per address.
Tests of share groups were left out. The counts include tests that need no broker.

| suite | passed | skipped | fail because of the setup | fail because of StreamBus |
|---|---:|---:|---|---|
| kafka-python 3, integration | 50 | 2 | 3 need ACLs, broker id 0 or a Kafka version | 1 |
| librdkafka 2.15, quick mode | 82 | 12 | 5 need Kafka's scripts, 1 needs ACLs | none |
| aiokafka 0.14 | 215 | 0 | 2 need TLS, 1 broker id 0, 1 a higher minimum session | none |
| franz-go 1.22, `pkg/kgo` | 160 | 4 | none | none |

kafka-python's failing test commits an offset with the [leader epoch 0](#in-responses).
franz-go's tests sent 50,000 records each. librdkafka's transaction test ran on three brokers, and
its admin test ends at the ACLs, so its later parts did not run.

## Differences from Kafka

### In responses

A [differential test](../../tests/kafka/differential/__init__.py) in `hatch run kafka:test` sends
seeded sequences of admin, group and transaction requests to one broker each of Kafka 4.4 and
StreamBus, in random API versions and under random ACLs. It compares the responses field by field,
except for error messages, the order of lists, and values that a broker chooses freely, such as ids
and assignments. Only these differences are allowed:

{allowed}

### In features, defaults and limits

- `acks=all` waits for the in-sync replicas' disks; Kafka waits only for their memory.
- For five seconds after a partition has refused a batch temporarily, an out-of-sequence batch gets
  the same retriable error. `OUT_OF_ORDER_SEQUENCE_NUMBER` would make librdkafka start a new epoch,
  which can duplicate records.
- Topics are created on first use only if `auto_create_topics` is set. Otherwise the broker
  [warns](../operations/monitoring.md#refused-clients).
- A batch has at most 99 MiB. It may decompress to 4 MiB, or to 16 times `max.message.bytes` if
  that is more. The factor is 4 for topics that compact, rewrite, validate or flush records. The
  ceiling is 64 MiB, or 100 MiB if `max.message.bytes` is above 15 MiB.
- Once Kafka clients hold half of `connections_max`, an address gets only 256 more connections.
- A request may name 100,000 topics, partitions, replicas and groups together, or five times
  `partitions_max` if that is more. Produce, Fetch, Metadata, the requests about offsets and a few
  others may name half as many. The broker closes the connection of a larger request.
- A quota for an IP needs an address, not a host name. Connections over it are closed without delay.
- `__consumer_offsets` is a read-only view of [`__coordination`](../formats/coordination.md).
  Reading it needs an ACL or the grant `read __coordination`. It shows offset commits and deletions
  for all groups, but no group membership and no tombstones for deleted topics. Groups map to
  different partitions than in Kafka.
- There is no `__transaction_state`.
- Some requests that Kafka refuses are served: OffsetCommit before version 9 from a KIP-848 member,
  a write without AddPartitionsToTxn in a producer's first transaction, and a change of both SCRAM
  mechanisms of a user at once.
- A group's lock duration, and its consumers' session timeout and heartbeat interval, have the wider
  ranges of the native settings. No broker setting narrows them.
- A transaction leaves no marker in a partition that it added but did not write to.
- In a transaction, a KIP-848 member can commit offsets only for partitions that it owns.
- A KIP-848 member subscribes to at most 1,000 topics, a transaction has at most 1,000 partitions,
  and a transactional id at most 1,000 characters. Group names must be printable and not empty.
- A batch without timestamps (-1) counts as written when it arrived, for retention and for searches
  by time. Kafka's retention uses the time of the segment's file, and its searches skip them.
- The broker leaves aborted records out for `read_committed`. Clients see markers as control
  records of an unknown type.
- Below cluster level 5, compaction appends such control records, too. ListOffsets omits them from
  the end offset, so a consumer's position may be beyond that offset until the next write.
- The `Reader` of segmentio's kafka-go 0.4 skips no control record, from Kafka either. It delivers
  ours as tombstones with the key `00 00 ff ff`: ignore them.
  Empty batches in their place would make kafka-go repeat records, and KafkaJS spin.
- Log levels, listeners and connection limits cannot be changed at run time.
- Streams groups (KIP-1071), two-phase commit (KIP-939), client telemetry (KIP-714), delegation
  tokens and Kerberos are not supported.

### In share groups

- A fetch exceeds `max.poll.records` only in batch-optimized mode, if the limit is 500 or more and
  the member acknowledges within 25 ms. It then gets up to 2,000 more records of its last batch.
- `share.partition.max.record.locks` counts locked records, not the distance between offsets. One
  held record does not stop the later ones.
- Every member is assigned all partitions of its topics.
- Retried fetches [shrink towards the last attempt](../reference/consumers.md#isolating-a-bad-job).
  After a lost lock, a close, or the release of a whole poll, that attempt waits for a member that
  holds no other record on any broker.
- Acknowledging an offset that the member does not hold always gets `INVALID_RECORD_STATE`.
- A partition is listed once a member has fetched from it, or its offset was set. A start offset
  outside the log moves to the log's nearest end.
- A dead letter topic must exist, and setting it needs Write on it. It needs neither the prefix
  `dlq.` nor `errors.deadletterqueue.group.enable`. A record stays unfinished until its dead letter
  is written, in a transaction: read the topic with `read_committed`.
- A queue that a native client created has the native defaults, although DescribeConfigs shows
  Kafka's for unset settings.
- A group name has at most 249 bytes, and a connection 100 sessions with 20,000 partitions.
  Share groups cannot read `__consumer_offsets`.
"""


def _bullet(text: str) -> str:
    return textwrap.fill(f"- {text}", 100, subsequent_indent="  ", break_on_hyphens=False)


def render() -> str:
    """The whole document."""
    rows = [
        (row.key, f"{row.version_min} to {row.version_max}")
        for row in sorted(SUPPORTED_APIS.values(), key=lambda row: row.key)
    ]
    _, newest = api_versions_response(4)
    rows.append((API_VERSIONS, f"0 to {newest}"))
    rows.append((SASL_HANDSHAKE, "0 to 1"))
    lines = [
        f"| {kafka.APIS[key].name} ({key}) | {versions} | {kafka.APIS[key].version_max} |"
        f" {_NOTES.get(kafka.APIS[key].name, '')} |"
        for key, versions in sorted(rows)
    ]
    sections = _SECTIONS.format(
        tools=_bullet("Kafka's tools: " + ", ".join(f"`kafka-{name}`" for name in TOOLS)),
        allowed="\n".join(_bullet(each.text) for each in ALLOWED),
    )
    return _INTRODUCTION + "\n".join(lines) + "\n" + sections


if __name__ == "__main__":
    DOCUMENT.write_text(render(), encoding="utf-8")
