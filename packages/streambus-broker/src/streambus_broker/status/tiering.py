"""The problems and the progress of tiered storage, as one broker sees them."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from streambus_protocol import BrokerCondition, ErrorCode, PartitionName, TieredPartition
from streambus_storage import StorageError

if TYPE_CHECKING:
    from collections.abc import Iterator

    from streambus_broker.partitions.node import Node
    from streambus_broker.tiering.service import TieringService


def tier_conditions(
    node: Node, service: TieringService | None, *, is_controller: bool
) -> Iterator[BrokerCondition]:
    """This broker's findings. Only the controller reports those that follow from the metadata."""
    tier = node.state.tier
    if tier is None:
        topics = (
            (e for e in node.state.topics.values() if e.has_local_retention)
            if is_controller
            else ()
        )
        names = tuple(PartitionName(e.name, n) for e in topics for n in range(len(e.partitions)))
        if names:
            yield BrokerCondition("tier_not_started", "", names, -1)
        return
    problems = dict(service.problems) if service else {}
    if is_controller and tier.is_suspended:
        problems.setdefault("owner", "uploads and deletions are suspended")
    found = [("tier_suspended" if k == "owner" else "tier_failing", v) for k, v in problems.items()]
    for error in service.reader.problems() if service else ():
        is_damage = error.code == ErrorCode.CORRUPT_BATCH
        found.append(("tier_damaged" if is_damage else "tier_failing", error.detail))
    found += [(each.code, each.detail) for each in service.findings()] if service else []
    for code, detail in dict.fromkeys(found):
        yield BrokerCondition(code, detail, (), -1)


def tiered_partitions(node: Node, service: TieringService | None) -> Iterator[TieredPartition]:
    """The cluster's tiered partitions; only those that this broker leads have local sizes."""
    for topic in list(node.state.topics.values()):
        is_tiered = topic.has_local_retention
        for number, record in enumerate(topic.partitions):
            remote = node.state.remote_logs.get(record.partition_id)
            if remote is None and not is_tiered:
                continue
            stored, local = ("", 0, 0, 0), (-1, -1)
            if remote is not None:
                stored = remote.manifest, remote.start_offset, remote.end_offset, remote.size_bytes
            log = node.logs.get((topic.name, number))
            if log is not None and record.leader == node.config.node_id:
                with suppress(StorageError):  # a failed disk has its own finding
                    local = log.size_bytes, service.backlog_bytes(log) if service else 0
            yield TieredPartition(topic.name, number, record.partition_id, *stored, *local)
