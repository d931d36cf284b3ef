"""The allowed differences from Kafka; ``tools.kafka_document`` puts them on the compatibility page.

Any other difference fails the differential test. An entry needs a reason in StreamBus's design, and
must never cover a request that succeeds without doing what it asks for.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, NamedTuple

from tests.kafka.differential.comparison import ABSENT
from tests.kafka.differential.systems import ADMIN

if TYPE_CHECKING:
    from collections.abc import Callable

    from tests.kafka.differential.comparison import Mismatch


class Difference(NamedTuple):
    """An allowed difference.

    Attributes:
        text: Its description for users, in Markdown.
        path: A regular expression for the paths of the fields that may differ.
        condition: Whether the two values differ in the described way.
    """

    text: str
    path: str
    condition: Callable[[Mismatch], bool]


def _holds_no_offset(value: object) -> bool:
    return set(re.findall(r"'\.committed_offset': (-?\d+)", str(value))) == {"-1"}


def _ignores_marker(mismatch: Mismatch) -> bool:
    _, path, kafka, streambus = mismatch
    match path.rpartition("]")[2]:
        case ".coordinator_epoch":
            return streambus == -1
        case ".producer_epoch":
            return streambus < kafka
        case ".last_sequence":
            return kafka == -1
        case "":
            return streambus == ABSENT and kafka[".last_sequence"] == -1
    return False


def _is_dead_in_kafka(mismatch: Mismatch) -> bool:
    """Whether Kafka's value is that of a missing group, in a version without an error for it."""
    return mismatch.call.version < 6 and mismatch.kafka in ("Dead", "", ABSENT)


_CREATE_AND_DELETE = 1 << 5 | 1 << 6

ALLOWED = (
    Difference(
        "Leader epochs begin above 0, so that a recreated topic never reuses one.",
        r".*\.leader_epoch",
        lambda m: 0 <= m.kafka < m.streambus,
    ),
    Difference(
        "An offset committed with the leader epoch 0 comes back without an epoch.",
        r"OffsetFetch\..*\.committed_leader_epoch",
        lambda m: (m.kafka, m.streambus) == (0, -1),
    ),
    Difference(
        "Committing the offset -1 without metadata deletes the offset, so it is not listed.",
        r"OffsetFetch\..*\]",
        lambda m: m.streambus == ABSENT and _holds_no_offset(m.kafka),
    ),
    Difference(
        "KIP-848 and share consumers heartbeat every second by default, not every five seconds.",
        r".*(\.heartbeat_interval_ms|\[(consumer|share)\.heartbeat\.interval\.ms\]\.value)",
        lambda m: (str(m.kafka), str(m.streambus)) == ("5000", "1000"),
    ),
    Difference(
        "DescribeGroups before version 6 also describes KIP-848 and native groups, so that older"
        " tools show them. Kafka reports a KIP-848 group as `Dead`.",
        r"DescribeGroups\.groups\[consumer-\d+-g\]\.(group_state|protocol_\w+|members\[.*\])",
        _is_dead_in_kafka,
    ),
    Difference(
        "`min.insync.replicas` is a majority of a topic's replicas unless it is set for the topic"
        " or for all brokers. A new cluster has no cluster-wide value.",
        r".*\[min\.insync\.replicas\]\.(config_source|synonyms\[min\.insync\.replicas 3\])",
        lambda m: (m.kafka, m.streambus) == (3, 5) or m.streambus == ABSENT,
    ),
    Difference(
        "Fencing a producer that has an open transaction raises its epoch by one, not by two.",
        r"(InitProducerId|EndTxn|DescribeTransactions\..*)\.producer_epoch",
        lambda m: 0 < m.streambus < m.kafka <= 2 * m.streambus,
    ),
    Difference(
        "TxnOffsetCommit may refuse an unknown producer id as fenced, with `INVALID_PRODUCER_EPOCH`"
        " instead of `INVALID_PRODUCER_ID_MAPPING`.",
        r"TxnOffsetCommit\..*\.error_code",
        lambda m: (
            (m.kafka, m.streambus) == ("INVALID_PRODUCER_ID_MAPPING", "INVALID_PRODUCER_EPOCH")
        ),
    ),
    Difference(
        "After a producer has bumped its own epoch (KIP-360), its state is still that of its last"
        " transaction, not `Empty`.",
        r"(Describe|List)Transactions\..*\.transaction_(state|start_time_ms)",
        lambda m: (
            (m.kafka, m.streambus)
            in {("Empty", "CompleteAbort"), ("Empty", "CompleteCommit"), (ABSENT, "<present>")}
        ),
    ),
    Difference(
        "A KIP-848 heartbeat to a classic group gets `UNKNOWN_MEMBER_ID`, so that the member"
        " rejoins, instead of `GROUP_ID_NOT_FOUND`.",
        r"ConsumerGroupHeartbeat\.error_code",
        lambda m: (m.kafka, m.streambus) == ("GROUP_ID_NOT_FOUND", "UNKNOWN_MEMBER_ID"),
    ),
    Difference(
        "DescribeProducers reports each producer's last batch, and ignores transaction markers.",
        r"DescribeProducers\..*\.active_producers\[.*",
        _ignores_marker,
    ),
    Difference(
        "The response to a duplicate batch has no append time on a `CreateTime` topic.",
        r"Produce\..*\.log_append_time_ms",
        lambda m: m.streambus == ABSENT and "transactional_id" in m.call.request,
    ),
    Difference(
        "After DeleteRecords within a batch, Produce reports the start of that batch as the log"
        " start offset. Fetch and ListOffsets report the exact offset.",
        r"Produce\..*\.log_start_offset",
        lambda m: m.streambus >= 0 and m.kafka - m.streambus in (1, 2),  # batches have 3 records
    ),
    Difference(
        "The search for the largest timestamp skips deleted records; Kafka may return one.",
        r"ListOffsets\..*\.(offset|timestamp|leader_epoch)",
        lambda m: m.call.request.get("found_deleted_record", False),
    ),
    Difference(
        "Authorization comes first: a request that is both invalid and forbidden gets the"
        " authorization error, or `UNKNOWN_TOPIC_ID` if it names no topic.",
        r".*\.error_code",
        lambda m: (
            m.kafka == "INVALID_REQUEST"
            and m.call.user != ADMIN
            and m.streambus.endswith(("AUTHORIZATION_FAILED", "UNKNOWN_TOPIC_ID"))
        ),
    ),
    Difference(
        "ListConfigResources needs no permission on the cluster. It lists only the resources that"
        " the caller may describe.",
        r"ListConfigResources\.(error_code|config_resources\[.*\])",
        lambda m: (
            m.call.user != ADMIN
            and (m.streambus == ABSENT or m.kafka == "CLUSTER_AUTHORIZATION_FAILED")
        ),
    ),
    Difference(
        "A topic's authorized operations include Create and Delete if an ACL on the cluster allows"
        " them. Kafka allows them too, but does not report it.",
        r".*\.topic_authorized_operations",
        lambda m: m.streambus == m.kafka | m.streambus & _CREATE_AND_DELETE,
    ),
    Difference(
        "ShareAcknowledge reports an unknown topic id for its partitions. Kafka fails the request.",
        r"ShareAcknowledge\.error_code",
        lambda m: (
            (m.kafka, m.streambus) == ("UNKNOWN_SERVER_ERROR", "NONE")
            and "no such topic" in str(m.call.request)
        ),
    ),
    Difference(
        "AlterShareGroupOffsets does not reveal the id of a topic that the caller may not read.",
        r"AlterShareGroupOffsets\..*\.topic_id",
        lambda m: m.call.user != ADMIN and m.streambus == bytes(16),
    ),
    Difference(
        "TxnOffsetCommit for a share group gets `GROUP_ID_NOT_FOUND` even without AddOffsetsToTxn.",
        r"TxnOffsetCommit\.topics\[share_.*\.error_code",
        lambda m: (
            m.streambus == "GROUP_ID_NOT_FOUND"
            and m.kafka in ("TRANSACTION_ABORTABLE", "INVALID_TXN_STATE")
        ),
    ),
    Difference(
        "CreateTopics returns boolean settings in lower case, as DescribeConfigs does.",
        r"CreateTopics\..*\.value",
        lambda m: (m.kafka, m.streambus) == ("FALSE", "false"),
    ),
)


def allowance(mismatch: Mismatch) -> Difference | None:
    """Find the entry that allows a mismatch."""
    for each in ALLOWED:
        if re.fullmatch(each.path, mismatch.path) and each.condition(mismatch):
            return each
    return None
