"""Three brokers, of which the contacted one is not the leader."""

import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from streambus_broker import EmbeddedBroker
from streambus_client import Admin, TopicPartition
from tests.broker.http.api.conftest import API, Client, values
from tests.broker.lifecycle.test_process import Process
from tests.support.slices import full_only
from tests.support.waiting import wait_until


@pytest.fixture
def cluster(tmp_path):
    """Two brokers with the API, and a third in a process that can be killed or frozen."""
    settings = API | {"broker_timeout_ms": 6000, "shutdown_timeout_ms": 30_000}
    with ExitStack() as stack:
        first = stack.enter_context(EmbeddedBroker(**settings))
        second = stack.enter_context(EmbeddedBroker(node_id=2, join=first.address, **settings))
        third = Process(
            tmp_path, "--node-id", "3", "--join", first.address, "--broker-timeout-ms", "6000"
        )
        stack.callback(third.end, signal.SIGKILL)
        admin = stack.enter_context(Admin(first.address))
        state = first.broker.node.state
        wait_until(lambda: len(state.live_brokers) == 3)
        api, other = Client(first.http_address), Client(second.http_address)

        def place(*replicas):
            """Move the partitions of ``t``; the first replica of each becomes its leader."""
            if "t" not in state.topics:
                admin.create_topic(
                    "t", partitions=len(replicas), replication_factor=len(replicas[0])
                )
            admin.reassign({TopicPartition("t", n): each for n, each in enumerate(replicas)})

            def is_placed():
                admin.elect_leaders()
                found = [(each.leader, set(each.proven)) for each in state.topics["t"].partitions]
                return found == [(each[0], set(each)) for each in replicas]

            wait_until(is_placed, pause_s=0.2)
            assert len(api.read("t")) == len(other.read("t"))

        yield SimpleNamespace(
            api=api, other=other, admin=admin, place=place, second=second, third=third.popen
        )


def test_any_broker_serves_a_topic_as_soon_as_it_is_created(cluster):
    for topic in "abcde":
        cluster.admin.create_topic(topic, partitions=30, replication_factor=2)
        cluster.other.write(topic, [{"value": "x", "partition": n} for n in range(30)])
        page = cluster.api.get(topic, since="-1h", limit=7)[1]
        with cluster.other.follow(topic, page["cursor"]) as events:
            records = page["records"] + events.records(23)
        assert sorted(each["partition"] for each in records) == list(range(30))


@pytest.mark.parametrize(
    "fault",
    [signal.SIGKILL, pytest.param(signal.SIGSTOP, marks=full_only)],
    ids=["killed", "frozen"],
)
def test_a_stream_and_outcomes_stay_exact_through_leader_changes(cluster, fault):
    api, outcomes = cluster.api, {}

    def write():
        value = str(len(outcomes))
        [outcomes[value]] = api.post("t", {"value": value}, timeout_ms=1000)[1].get(
            "records", [{"status": "failed"}]
        )
        return outcomes[value]["status"] == "written"

    cluster.place([2, 3, 1])
    with api.follow("t") as events:
        wait_until(write)
        cluster.place([3, 2, 1])
        wait_until(write)
        cluster.third.send_signal(fault)
        wait_until(write)
        stored = cluster.other.read("t")
        assert events.records(len(stored)) == stored
    offsets = {each["value"]: each["offset"] for each in stored}
    assert len(offsets) == len(stored) >= 3
    for value, outcome in outcomes.items():
        assert outcome["status"] == "unknown" or outcome.get("offset") == offsets.get(value)


def test_an_unavailable_partition_is_reported_while_the_others_work(cluster):
    api, records = cluster.api, [{"value": str(n), "partition": n % 2} for n in range(3)]
    cluster.place([2], [3])

    def post():
        status, found = api.post("t", records, timeout_ms=3000)
        return status, [each["status"] for each in found["records"]]

    with api.follow("t", timeout_ms=500) as events:
        cluster.third.send_signal(signal.SIGSTOP)
        assert post() == (503, ["written", "unknown", "written"])
        assert values(events.records(2)) == ["0", "2"]
        cluster.third.kill()
        assert events.problem()["message"].startswith("partition 1: ")
        cluster.third.wait()
        assert post() == (503, ["written", "failed", "written"])
        assert values(events.records(2)) == ["0", "2"]
    assert api.get("t", timeout_ms=1)[0] == 503
    assert len(api.read("t", partition=0)) == 4


def test_a_shutdown_finishes_a_forwarded_write(cluster):
    cluster.place([3])
    stopping = cluster.second.broker
    cluster.third.send_signal(signal.SIGSTOP)
    with ThreadPoolExecutor() as threads:
        posted = threads.submit(cluster.other.post, "t", {"value": "x"}, timeout_ms=60_000)
        wait_until(lambda: stopping.http_counters.pending_writes)
        stopped = threads.submit(cluster.second.stop)
        wait_until(lambda: stopping.node.closing and not stopping.node.server.pending)
        with pytest.raises(TimeoutError):
            stopped.result(1)
        cluster.third.send_signal(signal.SIGCONT)
        stopped.result()
        [outcome] = posted.result()[1]["records"]
    assert outcome["status"] in ("written", "unknown")  # unknown if the leader's lease expired


def test_a_new_reader_starts_without_an_unavailable_partition(cluster):
    api = cluster.api
    cluster.place([2], [3])
    api.post("t", [{"value": str(n), "partition": n % 2} for n in range(3)])
    cluster.third.kill()
    cluster.third.wait()
    for start in ({"start": "earliest"}, {"since": 1}):
        status, page = api.get("t", **start)
        assert (status, values(page["records"]), page["more"]) == (200, ["0", "2"], True)
        assert api.get("t", cursor=page["cursor"], timeout_ms=1)[0] == 503
    with api.follow("t", start="earliest", timeout_ms=3000) as events:
        assert values(events.records(2)) == ["0", "2"]
        assert events.problem()["message"].startswith("partition 1: ")
    status, page = api.get("t", start="latest", timeout_ms=3000)
    assert (status, page.get("records"), page.get("more")) == (200, [], True)
    api.post("t", [{"value": "new", "partition": 0}])
    assert values(api.get("t", cursor=page["cursor"])[1]["records"]) == ["new"]


@pytest.mark.parametrize(
    "start", ["e", pytest.param("l", marks=full_only), pytest.param("t1", marks=full_only)]
)
def test_a_partition_that_returns_is_read_from_the_readers_start(cluster, start):
    api = cluster.api
    cluster.place([1], [3])
    api.post("t", [{"value": "before", "partition": 1}])
    head, _, epoch = api.get("t", start="latest")[1]["cursor"].rsplit("-", 2)
    cluster.place([1], [2])
    api.post("t", [{"value": "after", "partition": 1}])
    cursor, expected = f"{head}-{start}-{epoch}", ["before", "after"][start == "l" :]
    assert values(api.get("t", cursor=cursor)[1]["records"]) == expected
    with api.follow("t", cursor=cursor) as events:
        assert values(events.records(len(expected))) == expected
