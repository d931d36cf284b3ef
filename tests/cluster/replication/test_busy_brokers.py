"""Replication and lease renewal when the brokers' own work takes time."""

import asyncio
from itertools import pairwise

from streambus_broker.partitions.append import append
from streambus_protocol import encode_batch
from tests.cluster.replication.test_backpressure import simulate

BATCHES = 1_000


def append_small_batches(flood):
    """Make one large response, and let each batch cost the follower 0.1 ms; return its log."""
    node = flood.follower.broker.node
    log, clock = node.replica("t", 0).stored.log, node.steady_s
    node.steady_s = lambda: clock() + log.next_offset / 10_000
    for _ in range(BATCHES):
        append(flood.node, flood.replica, encode_batch([b"x"], base_timestamp_ms=1), 1)
    return log


def watch_iterations(flood, look):
    """Call ``look`` in each loop iteration from the follower's first append, until it is true."""
    node = flood.follower.broker.node
    log, clock = node.replica("t", 0).stored.log, node.steady_s

    def repeat():
        if not look():
            node.loop.call_soon(repeat)

    def start():
        if log.next_offset:
            node.steady_s = clock
            node.loop.call_soon(repeat)
        return clock()

    node.steady_s = start


def test_follower_applies_a_large_response_in_slices():
    async def script(flood):
        log, ends = append_small_batches(flood), [0]
        watch_iterations(flood, lambda: ends.append(log.next_offset) or ends[-1] == BATCHES)
        await asyncio.sleep(0.1)
        assert max(b - a for a, b in pairwise(ends)) <= 200
        assert flood.replica.leading.high_watermark == BATCHES

    simulate(script)


def test_follower_drops_the_rest_of_a_response_when_it_loses_its_leader():
    async def script(flood):
        node, log = flood.follower.broker.node, append_small_batches(flood)

        def lose_leader():
            node.replica("t", 0).fetches_from = -1
            node.fetchers.follow(node.replica("t", 0))
            return True

        watch_iterations(flood, lose_leader)
        await asyncio.sleep(0.1)
        assert 0 < log.next_offset <= 200

    simulate(script)


def test_controller_renews_its_lease_with_the_confirmed_heartbeat():
    async def script(flood):
        brokers = [each.broker for each in flood.cluster.machines.values()]
        (broker,) = (each for each in brokers if each.quorum.is_controller)
        flood.network.set_distance(broker.node.advertised[0], flood.follower.name, 0.02)
        for _ in range(200):
            await asyncio.sleep(0.007)
            confirmed_s = broker.quorum.server.confirmed_at(broker.quorum.term)
            lease_s = broker.control.leadership.own_lease_s * 0.9
            assert broker.node.leads_until_s >= confirmed_s + lease_s

    simulate(script)


def test_lapse_of_a_lease_is_counted_once():
    async def script(flood):
        node = flood.follower.broker.node
        assert node.lease_lapses == 0
        flood.cluster.pause(flood.follower.node_id)
        await asyncio.sleep(2.0)
        flood.cluster.resume(flood.follower.node_id)
        await asyncio.sleep(2.0)
        assert node.lease_lapses == 1

    simulate(script)
