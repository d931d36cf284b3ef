"""Which followers take over the leaderships of a broker."""

from collections import Counter
from dataclasses import replace

import pytest

from streambus_broker.controller import commands as c
from tests.support.cluster_state import apply, cluster, register, topic_of


@pytest.mark.parametrize(("level", "expected"), [(6, [10, 20]), (7, [15, 15])])
@pytest.mark.parametrize(
    "event",
    [
        lambda epoch: c.FenceBroker(1, epoch),
        lambda epoch: c.LeaveBroker(1, epoch),
        lambda epoch: c.SetReadOnly(1, epoch, on=True),
        lambda _: c.SetMaintenance(1, on=True),
        lambda _: replace(register(1), incarnation=b"crashed", level_max=7),
    ],
)
def test_followers_share_the_leaderships_from_level_7(event, level, expected):
    state = cluster(topic=False)
    state.cluster = state.cluster._replace(level=level)
    apply(state, topic_of(partitions=30))
    apply(state, event(state.brokers[1].epoch))
    apply(state, c.ElectLeaders(None, unclean=False))
    assert sorted(Counter(e.leader for e in state.topics["t"].partitions).values()) == expected
