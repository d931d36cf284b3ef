"""Legacy: what a registration does to a partition below cluster level 3. Pure.

Old metadata logs are still replayed, and during a rolling upgrade old and new brokers apply the
same commands. This module must therefore produce exactly the results of the older releases. It
trusts a returning broker unless the broker reports a loss, so the broker applies the rule of
`election` to itself before it registers (`liveness.losses`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.controller import election

if TYPE_CHECKING:
    from streambus_broker.controller.election import Electable
    from streambus_broker.controller.records import PartitionRecord


def apply_registration(
    record: PartitionRecord, broker_id: int, electable: Electable, *, is_short: bool, is_new: bool
) -> PartitionRecord:
    """Update one partition of a broker that registers again, given any data loss it reports.

    Args:
        record: The partition; a broker that lost records has left its in-sync set already.
        broker_id: The broker that registers.
        electable: The brokers that may lead.
        is_short: Whether the other in-sync replicas had more records than this broker. They may
            have left the ISR since, so the broker stays in the ISR if it is the last member.
        is_new: Whether the broker has a new data directory. If so, the broker moves to the end of a
            leaderless partition's replica list, because an unclean election at level 1 elects the
            first live replica.
    """
    if is_short and len(record.in_sync) > 1:
        record = election.with_in_sync(record, set(record.in_sync) - {broker_id})
    if is_new and election.choose_leader(record, electable) == election.NO_LEADER:
        replicas = (*(each for each in record.replicas if each != broker_id), broker_id)
        record = record._replace(replicas=replicas, partition_epoch=record.partition_epoch + 1)
    return record
