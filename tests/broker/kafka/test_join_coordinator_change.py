"""A JoinGroup was never answered when its broker lost its lease for less than a second.

The next coordinator on the same broker cancelled the timer that would have ended the old group.
"""

from __future__ import annotations

from streambus_broker.embedded import EmbeddedBroker
from streambus_protocol.kafka import KafkaErrorCode as Code
from streambus_protocol.kafka.messages import join_group
from tests.support.classic_groups import beat, connect, join
from tests.support.waiting import wait_until


def test_the_member_is_sent_to_the_next_coordinator() -> None:
    with EmbeddedBroker(kafka=True) as broker, connect(broker) as first, connect(broker) as second:
        member = join(first, session_ms=600_000)
        protocols = (join_group.JoinGroupRequestProtocol("range", b"meta"),)
        request = join_group.JoinGroupRequest("g", 10_000, 600_000, "", None, "consumer", protocols)
        second.send(request, 3)
        wait_until(lambda: beat(first, member) == Code.REBALANCE_IN_PROGRESS)
        assert broker.broker is not None
        node, coordinators = broker.broker.node, broker.broker.coordinators

        def lapse() -> None:
            coordinator, until_s = coordinators.for_group("g"), node.leads_until_s
            node.leads_until_s = 0.0
            assert not coordinator.is_leader
            node.leads_until_s = until_s
            assert coordinators.for_group("g") is not coordinator

        node.loop.call_soon_threadsafe(lapse)
        second.socket.settimeout(20)
        assert second.receive().error_code == Code.NOT_COORDINATOR
