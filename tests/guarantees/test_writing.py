"""An acknowledged record is stored durably, once and in order."""

from contextlib import suppress

import pytest

from tests.guarantees.bridge import HOST
from tests.guarantees.cluster import Cluster
from tests.guarantees.writers import IDEMPOTENT_WRITERS, WRITE_ERRORS, WRITERS
from tests.support.waiting import wait_until

WAIT_S = 120
# A partition without followers has its own path to an acknowledgement.
on_one_and_three_brokers = pytest.mark.parametrize(
    ("route", "brokers"),
    [(each, n) for each in WRITERS for n in (1, 3) if (each, n) != ("http-forwarded", 1)],
)


def three(name):
    return [f"{name}-{number}".encode() for number in range(3)]


@on_one_and_three_brokers
def test_acknowledged_record_survives_a_crash_and_a_power_cut(bridge, route, brokers):
    cluster = Cluster(bridge, brokers)
    cluster.create_topic()
    with WRITERS[route](cluster) as write:
        acknowledged = write(three("crash"))
        cluster.kill(*cluster.machines)
        cluster.start(*cluster.machines)
        acknowledged |= write(three("restarted"))
        with cluster.power_cut_at_last_response():
            acknowledged |= write(three("power"))
    assert len(acknowledged) == 9
    assert cluster.log() == acknowledged


@pytest.mark.parametrize("route", WRITERS)
def test_failover_loses_no_acknowledged_record(cluster, background, route):
    def is_replication(source, target, data):
        return source == HOST and b"unreplicated" in data

    cluster.create_topic()
    leader, network = cluster.leader(), cluster.bridge.simulation.network
    with WRITERS[route](cluster) as write:
        acknowledged = list(write(three("replicated")).items())
        held = [cluster.bridge.call(network.delay_next, is_replication) for _ in range(2)]
        writing = background(write, three("unreplicated"))
        wait_until(lambda: all(each.caught for each in held))
        cluster.skip(0.1)
        cluster.kill(leader)
        cluster.skip_until(lambda: cluster.leader() not in (leader, -1))
        with suppress(() if route in IDEMPOTENT_WRITERS else OSError):
            acknowledged += writing.result().items()
        acknowledged += write(three("later")).items()
    assert list(cluster.log().items()) == sorted(acknowledged)


@pytest.mark.parametrize("route", WRITERS)
def test_write_fails_without_enough_replicas(cluster, route):
    cluster.create_topic(min_insync_replicas=3)
    with WRITERS[route](cluster, retries_max=0) as write:
        acknowledged = write(three("durable"))
        cluster.kill(cluster.follower())
        cluster.skip(4)
        with pytest.raises(WRITE_ERRORS):
            write([b"refused"])
    assert cluster.log() == acknowledged


@pytest.mark.parametrize("route", [each for each in WRITERS if each != "http-forwarded"])
def test_write_fails_after_a_failed_sync_until_a_restart(single, route):
    single.create_topic()
    with WRITERS[route](single, retries_max=0) as write:
        acknowledged = write(three("durable"))
        single.machines[1].disk.fail("sync", path="/broker/data")
        for value in (b"not synced", b"refused although the disk works again"):
            with pytest.raises(WRITE_ERRORS):
                write([value])
    single.kill(1)
    single.start(1)
    with WRITERS[route](single) as write:
        acknowledged |= write(three("restarted"))
    assert {at: each for at, each in single.log().items() if each != b"not synced"} == acknowledged


@pytest.mark.parametrize("route", IDEMPOTENT_WRITERS)
def test_retry_neither_duplicates_nor_reorders(cluster, background, route):
    """A record is committed, but its response is lost in each of four ways."""

    def restart(*node_ids):
        cluster.kill(*node_ids)
        cluster.skip(2)
        cluster.start(*node_ids)

    faults = {
        "timeout": lambda _: None,
        "reset": lambda relay: cluster.bridge.call(relay.close),
        "failover": lambda _: restart(cluster.leader()),
        "restart": lambda _: restart(*cluster.machines),
    }
    cluster.create_topic()
    with WRITERS[route](cluster, request_timeout_ms=500) as write:
        acknowledged = {}
        for name, fault in faults.items():
            acknowledged |= write([b"connected"])
            seen = cluster.watch_request(three(name)[1], drop_responses=True)
            writing = background(write, three(name))
            relay = seen.result(WAIT_S)
            cluster.skip(0.1)
            fault(relay)
            acknowledged |= writing.result()
            assert cluster.log() == acknowledged, name
    assert len(acknowledged) == 4 * len(faults)
