"""Members of Kafka's classic groups waited for responses that never came."""

from __future__ import annotations

from streambus_broker.kafka.group.classic import ClassicGroup, JoinResult, State, SyncResult
from streambus_protocol.kafka import KafkaErrorCode as Code
from tests.broker.kafka.test_kafka_membership import REBALANCE_S, said


def completing() -> ClassicGroup:
    """A group whose members ``leader`` and ``other`` have joined at second 1."""
    group = ClassicGroup()
    for member_id in ("leader", "other"):
        group.join(said(), 0.0, lambda _: None, new_id=member_id, asks_twice=False)
    group.tick(1.0)
    return group


def test_live_leader_that_never_assigns_is_removed() -> None:
    """KAFKA-12890: the leader's heartbeats continue while its assignor hangs."""
    group = completing()
    synced: list[SyncResult] = []
    group.sync("other", group.generation, {}, 1.0, synced.append)
    for now_s in range(2, 1 + int(REBALANCE_S)):
        assert not group.heartbeat("leader", group.generation, now_s)
        group.tick(now_s)
    assert group.next_deadline() == 1 + REBALANCE_S
    group.tick(1 + REBALANCE_S)
    assert synced == [SyncResult(Code.REBALANCE_IN_PROGRESS)]
    assert (list(group.members), group.state) == (["other"], State.PREPARING)


def test_a_repeated_request_ends_the_earlier_one() -> None:
    group = completing()
    synced: list[SyncResult] = []
    joined: list[JoinResult] = []
    for _ in range(2):
        group.sync("other", group.generation, {}, 1.0, synced.append)
    assert synced == [SyncResult(Code.REBALANCE_IN_PROGRESS)]
    changed = said("other", protocols={"range": b"more topics"})
    for _ in range(2):
        group.join(changed, 2.0, joined.append, new_id="unused", asks_twice=False)
    assert joined == [JoinResult(Code.REBALANCE_IN_PROGRESS, "other")]
