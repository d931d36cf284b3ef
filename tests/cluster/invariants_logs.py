"""Invariants of leader and follower logs, and of follower sessions.

- Up to where a leader has taken a follower's log for a beginning of its own, the same epochs wrote
  both.
- A leader serves one session per follower: an older session would undo the newer one's state.
- Compaction never moves the end offset: it appends no batch, and keeps the log's last batch.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.config.features import Feature
from tests.support.history import CheckFailedError

if TYPE_CHECKING:
    from streambus_broker.partitions.epochs import LeaderEpochs
    from streambus_broker.partitions.node import Node
    from streambus_broker.partitions.replica import Replica
    from tests.cluster.hosts import Host, Hosts


def check_followers(hosts: Hosts, host: Host, replica: Replica) -> None:
    """Compare a leader's log with those of its followers.

    Raises:
        CheckFailedError: A follower's log was wrongly accepted as a prefix of the leader's.
    """
    leading, mine = replica.leading, replica.stored
    assert leading is not None
    for follower, progress in leading.followers.items():
        other = hosts.hosts[follower]
        held = None if other.node is None else other.node.replicas.get(replica.partition_id)
        if (
            held is None
            or other.damaged
            or held.fetches_from != host.node_id
            or held.record.leader_epoch != replica.record.leader_epoch
        ):
            continue
        theirs = held.stored
        end = min(progress.fetch_offset, theirs.log.next_offset, mine.log.next_offset)
        begin = max(mine.log.local_start_offset, theirs.log.local_start_offset)
        if begin < end and not _epochs_match(mine.epochs, theirs.epochs, begin, end):
            raise CheckFailedError(
                f"broker {host.node_id} takes the log of broker {follower} for a beginning of its"
                f" own up to {end}: {mine.log}"
            )


def _epochs_match(one: LeaderEpochs, other: LeaderEpochs, begin: int, end: int) -> bool:
    """Whether both logs record the same epochs for a range."""
    if one.starts == other.starts and one.epochs == other.epochs:  # nearly always
        return True
    return _epochs(one, begin, end) == _epochs(other, begin, end)


def _epochs(known: LeaderEpochs, begin: int, end: int) -> list[tuple[int, int]]:
    """The epochs that wrote a range, each with its first offset there."""
    found = [
        (epoch, start) for epoch, start in zip(known.epochs, known.starts, strict=True)
        if begin < start < end
    ]  # fmt: skip
    return [(known.epoch_before(begin + 1), begin), *found]


def check_compacted_ends(host: Host, node: Node) -> None:
    """Check the compaction marks of a broker in a cluster that began at its current level.

    Raises:
        CheckFailedError: A mark has taken an offset, or would remove the log's last record.
    """
    if node.state.cluster.level < Feature.MARKS_BESIDE_LOG.level:
        return
    for log in node.logs.values():
        for mark in log.compaction.marks:
            if not (mark.is_beside_log and mark.forget_to <= mark.offset < log.next_offset):
                raise CheckFailedError(
                    f"compaction moves the end of {log.topic} on broker {host.node_id}: {mark}"
                )


def check_sessions(host: Host, node: Node) -> None:
    """Check that no follower has two sessions.

    Raises:
        CheckFailedError: A follower has more than one session.
    """
    sessions = node.fetch_sessions._sessions
    if len(sessions) < 2:
        return
    followers = [
        session.broker_id for connection, session in sessions.items()
        if not connection.transport.is_closing()
    ]  # fmt: skip
    if len(set(followers)) < len(followers):
        raise CheckFailedError(f"broker {host.node_id} hears two sessions of one of {followers}")
