"""Where a process dials the other brokers."""

import pytest

from streambus_broker.controller.brokers import BrokerRecord
from streambus_broker.controller.state import ClusterState
from streambus_broker.network.listener import local_address
from streambus_broker.network.peers import PeerError
from streambus_broker.partitions.siblings import Siblings

REGISTERED = "outside", 19092


def siblings_of(node_id, *, is_supervised=True):
    state = ClusterState()
    hosts = {1: "a", 1000101: "a", 1000102: "a", 1000103: None, 2: "b", 1000201: "b"}
    for each, host_id in hosts.items():
        state.brokers[each] = BrokerRecord(each, 1, b"", b"", *REGISTERED, None, host_id=host_id)
    return Siblings(node_id, state, is_supervised=is_supervised)


def test_only_siblings_are_dialled_locally():
    siblings = siblings_of(1000101)
    siblings.set_addresses({1: "[::1]:9092", 1000104: "[::1]:9096"})
    assert [siblings.route(each, REGISTERED) for each in (1, 1000104)] == [
        ("::1", 9092),
        ("::1", 9096),
    ]
    for other in (2, 1000201, 1000103, 1000105):  # the last two were numbered by hand
        assert siblings.route(other, REGISTERED) == REGISTERED
    assert siblings_of(1, is_supervised=False).route(1000101, REGISTERED) == REGISTERED


@pytest.mark.parametrize(
    ("addresses", "peer"), [(None, 1), ({1: ""}, 1), ({1: "127.0.0.1:9092"}, 1000102)]
)
def test_a_sibling_that_has_not_started_is_not_dialled_at_its_registered_address(addresses, peer):
    siblings = siblings_of(1000101)
    if addresses:
        siblings.set_addresses(addresses)
    with pytest.raises(PeerError, match="waiting for the local address"):
        siblings.route(peer, REGISTERED)


def test_a_wildcard_is_reached_on_loopback():
    assert local_address("0.0.0.0:1") == "127.0.0.1:1"
    assert local_address("[::]:1") in ("[::1]:1", "127.0.0.1:1")
    assert local_address("10.0.0.7:1") == "10.0.0.7:1"
