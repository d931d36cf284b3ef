"""Where partitions may have lost committed records: unclean elections, repairs, restores. Pure.

New records reuse the offsets of the lost ones. So every user of offsets must handle the loss:

- Coordinators rewind committed group offsets and abort open transactions (`coordinators.recovery`).
- Brokers report the truncation to consumers that fetch with an earlier leader epoch.
- Followers save the records that they have to truncate (`partitions.truncated_records`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from streambus_broker.controller.records import TopicRecord

    Truncations = Mapping[int, tuple["Truncation", ...]]
    """The truncations of each partition, by partition id, sorted by epoch and offset."""


class Truncation(NamedTuple):
    """One possible loss of committed records.

    Attributes:
        leader_epoch: The first leader epoch after the loss.
        offset: The end of the surviving log.
    """

    leader_epoch: int
    offset: int


def first_lost_offset(truncations: Truncations, partition_id: int, leader_epoch: int) -> int | None:
    """The first offset lost to a truncation after ``leader_epoch``; None if nothing was lost."""
    later = (each for each in truncations.get(partition_id, ()) if each.leader_epoch > leader_epoch)
    return next((each.offset for each in later), None)


def with_truncations(
    truncations: Truncations,
    topics: Iterable[TopicRecord],
    end_offsets: Mapping[int, int],
    epoch_min: int = 0,
) -> Truncations:
    """Add truncations that take effect with the next leader epoch; drop those of deleted topics.

    Args:
        truncations: The truncations so far.
        topics: All topics, before their leaders change.
        end_offsets: The end of each surviving log, by partition id.
        epoch_min: A lower bound of the next leader epochs.
    """
    found = {}
    for record in (each for topic in topics for each in topic.partitions):
        kept = truncations.get(record.partition_id, ())
        if (end := end_offsets.get(record.partition_id)) is not None:
            earlier = (each for each in kept if each.offset < end)
            kept = (*earlier, Truncation(max(record.leader_epoch + 1, epoch_min), end))
        if kept:
            found[record.partition_id] = kept
    return found
