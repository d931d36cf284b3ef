"""The handover rule, for every combination of broken routes between three replicas."""

from itertools import combinations, permutations

import pytest

from streambus_broker.controller.brokers import BrokerRecord
from streambus_broker.controller.commands import HandOver
from streambus_broker.controller.connectivity import hand_over
from streambus_broker.controller.records import PartitionRecord, TopicRecord
from streambus_broker.controller.state import ClusterState, MetadataDelta

REPLICAS = (1, 2, 3)
BROKERS = tuple(BrokerRecord(each, each, b"i", b"disk", "h", 1, None) for each in REPLICAS)


def subsets(items):
    return [each for size in range(len(items) + 1) for each in combinations(items, size)]


@pytest.mark.parametrize("minimum", [1, 2, 3])
@pytest.mark.parametrize("followers", subsets((2, 3)))
def test_a_handover_is_safe_sufficient_and_final(minimum, followers):
    for broken in subsets(list(permutations(REPLICAS, 2))):
        viable = {e for e in REPLICAS if 3 - sum(to == e for _, to in broken) >= minimum}
        for unproven in subsets(followers):
            before = PartitionRecord(1, REPLICAS, 1, 0, (1, *followers), unproven=unproven)
            topic = TopicRecord("t", b"id", (before,), {"min_insync_replicas": minimum})
            state = ClusterState()
            state.adopt(MetadataDelta((topic,), brokers=BROKERS))
            state.adopt(hand_over(state, HandOver(broken)))
            after = state.partition("t", 0)
            assert after.leader == min(viable.intersection(before.proven), default=1)
            assert after.leader in after.proven
            assert set(after.proven) <= set(before.proven)
            assert after.in_sync == before.in_sync or len(after.proven) >= minimum
            assert not hand_over(state, HandOver(broken)).topics
