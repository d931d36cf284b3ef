"""Replica comparison terminates and finds the differing batch for any batch sizes. No sockets."""

from __future__ import annotations

from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import pytest

from streambus_client._addresses import Address
from streambus_client._admin.replica_check import ReplicaDifference, compare_replicas
from streambus_client._types import TopicPartition
from streambus_protocol import ReplicaDigestRequest, ReplicaDigestResponse

if TYPE_CHECKING:
    from collections.abc import Sequence

WHERE = TopicPartition("t", 0)
REQUESTS_MAX = 100


def digest(batches: Sequence[bytes], request: ReplicaDigestRequest) -> ReplicaDigestResponse:
    """Answer as a broker whose batches hold one record each."""
    stop = min(request.stop_offset, len(batches))
    position, taken = request.start_offset, b""
    while position < stop and len(taken) < max(1, request.bytes_max):
        taken += batches[position]
        position += 1
    count = position - request.start_offset
    end = len(batches)
    return ReplicaDigestResponse(0, None, 0, end, end, (), position, count, len(taken), taken)


def compare(*replicas: Sequence[bytes]) -> tuple[int, tuple[ReplicaDifference, ...]]:
    addresses = {node: Address("b", node) for node in range(len(replicas))}
    session: Any = SimpleNamespace(cluster=SimpleNamespace(brokers=addresses), clock=lambda: 0.0)
    comparing = compare_replicas(session, WHERE, list(addresses), 60.0)
    answer = None
    try:
        for _ in range(REQUESTS_MAX):
            call: Any = comparing.send(answer)
            answer = digest(replicas[call.address.port], call.request)
    except StopIteration as end:
        found: tuple[int, tuple[ReplicaDifference, ...]] = end.value
        return found
    pytest.fail(f"still asking after {REQUESTS_MAX} requests")


def test_a_small_batch_that_differs_is_found_before_a_large_one() -> None:
    large = b"x" * 100_000
    _, differences = compare([b"one", b"two", large], [b"one", b"TWO", large])
    assert [(each.node_id, each.offset) for each in differences] == [(1, 1)]


@pytest.mark.parametrize("odd", range(3))
def test_the_minority_is_reported(odd):
    replicas = [[b"one", b"TWO" if each == odd else b"two"] for each in range(3)]
    _, differences = compare(*replicas)
    assert [(each.node_id, each.offset) for each in differences] == [(odd, 1)]


def test_equal_replicas_are_read_in_few_requests() -> None:
    batches = [b"x" * 1000] * 1000
    assert compare(batches, batches, batches) == (1_000_000, ())
