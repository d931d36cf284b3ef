"""The fair scheduler, on a clock that only the scheduled work advances."""

import asyncio
from functools import partial

import pytest

from streambus_broker.network.scheduler import (
    HEAVY_ROUND_S,
    LIGHT_ROUND_S,
    SHORT_ROUND_S,
    SHORT_STEP_S,
    TURN_S,
    FairScheduler,
    Flow,
)


class Loop:
    """An event loop that runs one iteration at a time."""

    def __init__(self):
        self.now_s, self.paused_s, self.ready = 100.0, 0, []
        self.scheduler = FairScheduler(self, lambda: self.now_s, lambda: self.now_s - self.paused_s)

    def call_soon(self, callback):
        self.ready.append(callback)

    def iterate(self):
        began_s, ready, self.ready = self.now_s, self.ready, []
        for callback in ready:
            callback()
        self.now_s += 0.000_01
        return self.now_s - began_s

    def run(self, duration_s):
        """Return the length of the longest iteration."""
        end_s, longest_s = self.now_s + duration_s, 0
        while self.now_s < end_s:
            longest_s = max(longest_s, self.iterate())
        return longest_s

    def request(self, flow, cost_s, then=lambda: None):
        """Submit one step, and return whether it ran at once."""

        def work():
            self.now_s += cost_s
            then()

        if not self.scheduler.begin(flow):
            self.scheduler.defer(flow, work)
            return False
        work()
        self.scheduler.end()
        return True

    def short_flows(self, count):
        flows = [Flow() for _ in range(count)]
        for flow in flows:
            self.latency_s(flow, 0.0001)
            self.run(0.0001)
        return flows

    def flood(self, cost_s):
        """Start a flow with an endless backlog."""
        flow = Flow()

        def work():
            assert self.scheduler.begin(flow)
            while not self.scheduler.is_turn_over():
                self.now_s += cost_s
            self.scheduler.end()
            self.scheduler.defer(flow, work)

        self.scheduler.defer(flow, work)
        return flow

    def latency_s(self, flow, cost_s=0.0003):
        began_s, done = self.now_s, []
        self.request(flow, cost_s, lambda: done.append(self.now_s))
        while not done:
            self.iterate()
        return done[0] - began_s


@pytest.fixture
def loop():
    return Loop()


def test_nothing_waits_below_saturation(loop):
    flow = Flow()
    for _ in range(1000):
        assert loop.request(flow, 0.0005)
        loop.iterate()
    assert not flow.is_light
    assert loop.scheduler.saturation.total_s(loop.now_s) == 0
    loop.iterate()
    assert not loop.ready  # the loop may sleep


def test_a_flow_skips_its_turns_only_while_nothing_competes(loop):
    for flow in Flow(), Flow():
        loop.request(flow, 0.0001)
        assert not loop.scheduler.is_contended
    loop.flood(0.001)
    assert loop.scheduler.is_contended
    loop.run(0.1)
    assert loop.request(flow, 0.0001)
    assert loop.scheduler.is_contended


@pytest.mark.parametrize(("cost_s", "steps"), [(0.000_3, 65), (0.05, 4)])
def test_short_turns_are_bounded_in_an_iteration(loop, cost_s, steps):
    flows = loop.short_flows(100)
    credit_s = flows[0].credit_s
    at_once = [loop.request(flow, cost_s) for flow in flows]
    assert at_once.index(False) in range(steps, steps + 3)  # a long step may have been a pause
    assert not any(at_once[steps + 2 :])
    assert flows[0].credit_s == credit_s  # no flow waited then
    assert flows[0].is_short == (cost_s < SHORT_STEP_S)


def test_a_crowd_of_short_flows_waits_for_one_iteration_at_most(loop):
    flows, served = loop.short_flows(300), []
    for flow in flows:
        loop.request(flow, 0.0001, partial(served.append, flow))
    assert len(served) > 190
    loop.iterate()
    assert served == flows


def test_a_short_flow_passes_the_queues_but_not_another_short_flow(loop):
    first, second = loop.short_flows(2)
    for _ in range(100):
        loop.request(Flow(), 0.003)
    assert loop.request(first, 0.0001)
    assert not loop.request(Flow(), 0.0001)  # its cost is not known yet
    loop.scheduler.defer(first, bool)
    assert not loop.request(second, 0.0001)


def test_a_quiet_flow_overtakes_a_crowd_of_short_flows(loop):
    def send(flow):
        loop.request(flow, 0.0003, partial(loop.call_soon, partial(send, flow)))

    quiet, *crowd = loop.short_flows(400)
    for flow in crowd:
        send(flow)
    loop.run(1)
    for _ in range(20):
        loop.run(0.02)
        assert loop.latency_s(quiet, 0.0001) < 0.001  # serving the crowd once takes 0.12 s


@pytest.mark.parametrize("cost_s", [0.00012, 0.0002, 0.0004])
def test_a_crowd_of_cheaper_flows_does_not_starve_a_short_flow(loop, cost_s):
    def send(flow):
        loop.request(flow, 0.0001, partial(loop.call_soon, partial(send, flow)))

    consumer, *crowd = loop.short_flows(1000)
    for flow in crowd:
        send(flow)
    for _ in range(3):  # its first turns show its cost
        loop.latency_s(consumer, cost_s)
    for _ in range(20):
        loop.run(0.2)
        assert consumer.is_short
        assert loop.latency_s(consumer, cost_s) < 0.05  # serving the crowd once takes 0.1 s


def test_a_pause_of_the_process_does_not_delay_a_short_flow_afterwards(loop):
    [quiet] = loop.short_flows(1)
    for _ in range(100):
        loop.flood(0.001)
    loop.run(0.5)
    assert loop.request(quiet, 0.05, lambda: setattr(loop, "paused_s", 0.05))
    assert quiet.is_light
    assert quiet.turn_s < TURN_S / 2


def test_short_flows_do_not_starve_a_heavy_flow(loop):
    def send(flow):
        loop.request(flow, 0.0002, partial(loop.call_soon, partial(send, flow)))

    flows, heavy = loop.short_flows(1000), loop.flood(0.001)
    loop.run(0.1)
    heavy.take_used_s()
    for flow in flows:
        send(flow)
    assert loop.run(1) < SHORT_ROUND_S + HEAVY_ROUND_S + 2 * TURN_S
    assert heavy.used_s > 0.08


@pytest.mark.parametrize(("count", "share"), [(40, 0), (150, 2 / 3), (400, 1)])
def test_a_crowd_of_short_flows_counts_as_saturation_even_if_none_queues(loop, count, share):
    flows, began_s = loop.short_flows(count), loop.now_s
    for _ in range(100):
        for flow in flows:
            if not flow.waiting:
                loop.request(flow, 0.0001)
        loop.iterate()
    busy_s = loop.now_s - began_s
    loop.run(0.05)
    total_s = loop.scheduler.saturation.total_s(loop.now_s + 60)
    assert total_s / busy_s == pytest.approx(share, abs=0.02)


def test_short_turns_do_not_make_the_long_ones_between_them_free(loop):
    def send(index):
        cost_s = 0.000_05 if index % 5 else 0.01
        loop.request(mixed, cost_s, partial(loop.call_soon, partial(send, index + 1)))

    mixed, heavy = Flow(), [loop.flood(0.001) for _ in range(20)]
    send(0)
    loop.run(5)
    assert mixed.used_s < 1.5 * heavy[0].used_s


def test_a_pause_in_a_free_turn_costs_little_credit(loop):
    [flow] = loop.short_flows(1)
    loop.request(flow, 0.5, lambda: setattr(loop, "paused_s", 0.5))
    assert flow.is_light
    assert not flow.is_short


def test_a_quiet_short_flow_earns_the_turns_for_which_it_waits(loop):
    [flow] = loop.short_flows(1)
    for _ in range(200):
        loop.scheduler.defer(flow, lambda: setattr(loop, "now_s", loop.now_s + 0.0002))
        loop.iterate()
        loop.now_s += 0.02
    assert flow.credit_s > TURN_S


def test_a_flow_that_becomes_short_after_a_burst_is_light(loop):
    flow = Flow()
    for cost_s in [0.002] * 30 + [0.0001] * 5:
        loop.latency_s(flow, cost_s)
        loop.iterate()
    assert flow.credit_s < 0
    assert flow.is_light  # so its small requests need not wait for a slow follower


def test_an_iteration_is_bounded_and_the_backlog_counts_as_saturation(loop):
    served = []
    for index in range(1000):
        loop.call_soon(partial(loop.request, Flow(), 0.001, partial(served.append, index)))
    assert loop.run(1.1) < LIGHT_ROUND_S + 0.002
    assert served == list(range(1000))
    assert loop.scheduler.saturation.total_s(loop.now_s + 60) == pytest.approx(1, abs=0.02)


@pytest.mark.parametrize("cost_s", [0.0001, 0.003, 0.010])
def test_a_light_flow_overtakes_heavy_ones_even_after_a_pause(loop, cost_s):
    quiet = Flow()
    for _ in range(100):
        loop.flood(cost_s)
    loop.run(5)
    loop.request(quiet, 0.5, lambda: setattr(loop, "paused_s", 0.5))  # it was descheduled
    for _ in range(100):
        assert loop.run(0.02) < 2 * HEAVY_ROUND_S + 2 * TURN_S + cost_s  # a crowd's round
        assert loop.latency_s(quiet) < 0.001


@pytest.mark.parametrize("cost_s", [0.003, 0.012])
def test_a_quiet_flow_overtakes_a_burst_that_still_has_credit(loop, cost_s):
    quiet = Flow()
    for _ in range(20):
        loop.latency_s(quiet)
        loop.run(0.02)
    for _ in range(100):
        loop.flood(cost_s)
    loop.run(200 * cost_s)  # their first turns show their cost
    for _ in range(100):
        assert loop.latency_s(quiet) < 0.001
        loop.run(0.02)


def test_light_flows_do_not_lengthen_a_crowds_iteration(loop):
    for _ in range(100):
        loop.flood(0.001)
    loop.run(2)
    for _ in range(8):
        assert loop.request(Flow(), HEAVY_ROUND_S / 8)
    assert loop.iterate() < HEAVY_ROUND_S + 2 * TURN_S


def test_a_quiet_flow_overtakes_a_crowd_that_waits_for_each_response(loop):
    due_s, quiet = {Flow(): 0 for _ in range(500)}, Flow()

    def read_sockets():
        for flow in [flow for flow, at_s in due_s.items() if at_s <= loop.now_s]:
            del due_s[flow]
            loop.request(flow, 0.001, lambda flow=flow: due_s.update({flow: loop.now_s + 0.02}))
        loop.call_soon(read_sockets)

    read_sockets()
    loop.run(5)
    for _ in range(100):
        loop.run(0.04)
        assert loop.latency_s(quiet) < 0.01  # a whole round takes 0.5 s


@pytest.mark.parametrize("cost_s", [0.0006, 0.002, 0.006])
def test_a_crowd_of_cheaper_flows_does_not_starve_a_light_flow(loop, cost_s):
    def send(flow):
        loop.request(flow, 0.0003, partial(loop.call_soon, partial(send, flow)))

    for _ in range(100):
        send(Flow())
    consumer = Flow()
    for _ in range(20):
        loop.run(0.2)
        assert consumer.is_light
        assert loop.latency_s(consumer, cost_s) < 0.1  # serving the crowd once takes 0.03 s


def test_heavy_flows_get_equal_time_whatever_their_requests_cost(loop):
    flows = [loop.flood(cost_s) for cost_s in (0.0001, 0.0015, 0.004, 0.015)]
    loop.run(8)
    assert [each.used_s for each in flows] == pytest.approx([2] * 4, rel=0.05)


def test_new_connections_cannot_starve_a_heavy_flow(loop):
    heavy = loop.flood(0.001)
    loop.run(0.1)
    heavy.take_used_s()
    for _ in range(2000):
        loop.request(Flow(), 0.001)
    loop.run(1)
    assert heavy.used_s > 0.15


def test_an_exempt_flow_never_queues(loop):
    peer = Flow()
    peer.is_exempt = True
    for _ in range(20):
        loop.request(Flow(), 0.01)
    assert all(loop.request(peer, 0.01) for _ in range(20))


def test_a_flow_keeps_its_order_and_survives_a_failure(loop):
    flow, order = Flow(credit_s=0), []
    loop.scheduler.defer(flow, lambda: 1 / 0)
    for index in range(3):
        loop.request(flow, 0, partial(order.append, index))
    assert not order
    with pytest.raises(ZeroDivisionError):
        loop.iterate()
    loop.run(0.001)
    assert order == [0, 1, 2]


def test_a_producer_does_not_pay_for_the_fetch_that_it_wakes(loop):
    producer, consumer = Flow(), Flow()
    loop.request(producer, 0.001, partial(loop.request, consumer, 0.003))
    assert (producer.used_s, consumer.used_s) == pytest.approx((0.001, 0.003))


@pytest.mark.parametrize("is_short", [False, True])
def test_tasks_take_turns_and_pay_for_their_steps(is_short):
    async def main():
        now_s, lengths_s = 1.0, []
        scheduler = FairScheduler(asyncio.get_running_loop(), lambda: now_s, lambda: now_s)

        async def handle():
            nonlocal now_s
            now_s += 0.002
            await asyncio.sleep(0)

        async def serve(flow):
            flow.is_short = is_short
            for _ in range(10):
                await scheduler.wait_for_turn(flow)
                await scheduler.charged(flow, handle())
            return flow.used_s

        cancelled, *tasks = reversed([asyncio.create_task(serve(Flow())) for _ in range(100)])
        while not all(each.done() for each in tasks):
            before_s = now_s
            await asyncio.sleep(0)
            cancelled.cancel()
            lengths_s.append(now_s - before_s)
        assert [each.result() for each in tasks] == pytest.approx([0.02] * 99)
        assert max(lengths_s) < 0.04  # all together take 0.2 s

    asyncio.run(main())
