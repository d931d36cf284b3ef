"""An operation that is refused until its deadline raises the broker's reason, not a timeout."""

import pytest

from streambus_client._network.controller import request_controller
from streambus_client._network.operations import Pause, leader, request_leader
from streambus_client.errors import BrokerError, BrokerUnreachableError, RequestTimedOutError
from streambus_protocol import ErrorCode, MetadataRequest
from tests.client.network.test_overdue_response import SILENT, T0, World, metadata

ROUND_TRIP_S = 0.005
CODE = ErrorCode.LEADER_NOT_AVAILABLE


def refused(_):
    return CODE, None


def ask_controller(session, deadline):
    return request_controller(session, ("change",), "t", refused, deadline)


def ask_leader(session, deadline):
    return request_leader(session, T0, ("write",), refused, deadline)


def find_leader(session, deadline):
    return leader(session, T0, deadline)


def run(operation, world, cluster):
    step = next(operation)
    while True:
        if isinstance(step, Pause):
            world.now += step.seconds
            step = operation.send(None)
        elif (wait_s := min(step.timeout_s, step.total_s)) < ROUND_TRIP_S:
            world.now += wait_s
            step = operation.throw(RequestTimedOutError("no response"))
        else:
            world.now += ROUND_TRIP_S
            step = operation.send(cluster if isinstance(step.request, MetadataRequest) else None)


@pytest.mark.parametrize(
    ("begin", "node"), [(ask_controller, 1), (ask_leader, 1), (find_leader, -1)]
)
def test_the_refusal_is_raised_at_the_deadline(begin, node):
    for timeout_ms in range(160, 3000, 7):
        world, cluster = World(), metadata(node)
        world.session.cluster.apply(cluster, ["t"], SILENT, world.now)
        deadline = world.now + timeout_ms / 1000
        with pytest.raises(BrokerError) as caught:
            run(begin(world.session, deadline), world, cluster)
        assert (caught.value.code, caught.value.maybe_written) == (CODE, False)
        assert world.now == pytest.approx(deadline)


def test_a_cluster_without_a_controller_is_unreachable():
    world, cluster = World(), metadata(1)._replace(controller=-1)
    with pytest.raises(BrokerUnreachableError, match="there is no controller"):
        run(ask_controller(world.session, world.now + 2), world, cluster)


def test_a_short_call_is_retried():
    world, codes = World(), iter([CODE, 0])
    operation = request_leader(
        world.session, T0, ("write",), lambda _: (next(codes), None), world.now + 0.13
    )
    with pytest.raises(StopIteration):
        run(operation, world, metadata(1))


def test_an_unconfirmed_error_is_not_raised():
    world = World()
    operation = request_leader(
        world.session, T0, ("write",), lambda _: (ErrorCode.UNKNOWN_TOPIC, None), world.now + 0.02
    )
    with pytest.raises(BrokerUnreachableError):
        run(operation, world, metadata(1))
