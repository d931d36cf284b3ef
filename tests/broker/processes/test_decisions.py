"""Ids, ports, counts, layouts and plans, without processes."""

import random
from collections import Counter

import pytest

from streambus_broker import BrokerConfig, EmbeddedBroker
from streambus_broker.config.loader import load_config
from streambus_broker.config.processes import may_act_as, process_node_id, split_node_id
from streambus_broker.controller import commands as c
from streambus_broker.controller import state_machine
from streambus_broker.controller.brokers import BrokerRecord
from streambus_broker.controller.state import ClusterState
from streambus_broker.errors import ConfigError, StoredStateError
from streambus_broker.processes.cores import automatic_count
from streambus_broker.processes.layout import Layout, Target
from streambus_broker.processes.settings import check_count, process_settings
from streambus_broker.processes.spreading import spread
from streambus_broker.telemetry.health import Health, ProcessState, combine_health


def test_node_id_names_its_host_and_only_that_certificate_is_valid():
    owners = (1, 2, 10, 100, 101, 1001, 9999)
    for owner in owners:
        for index in range(100):
            node_id = process_node_id(owner, index)
            assert split_node_id(node_id) == (owner, index)
            assert [each for each in owners if may_act_as(str(each), node_id)] == [owner]
    assert not may_act_as("1000101", 1)


@pytest.mark.parametrize("value", [0, -1, 101, 2.5, True, "", "two", "²", [2]])
def test_invalid_count_is_refused(value):
    with pytest.raises(ConfigError, match="processes"):
        load_config(flags={"processes": value})


def test_embedded_broker_refuses_processes(tmp_path):
    with pytest.raises(ConfigError, match="streambus serve"):
        EmbeddedBroker(data_dir=str(tmp_path), processes=2).start()


def test_broker_numbered_by_hand_is_never_taken_for_a_process(tmp_path):
    state = ClusterState()
    for n, host_id in ((1, "a"), (1000101, None), (1000102, "a")):
        state.brokers[n] = BrokerRecord(n, 1, b"i", b"s", "h", 1, None, host_id=host_id)
    assert list(map(state.owner, (1, 1000101, 1000102, 1000103))) == [1, 1000101, 1, 1]
    with pytest.raises(ConfigError, match="reserved"):
        EmbeddedBroker(data_dir=str(tmp_path), node_id=1000101, host_id="a").start()


def test_every_data_port_is_shifted():
    config = BrokerConfig(
        advertise="a:100", listeners="x://[::1]:200,y://[::1]:0", advertised_listeners="x://b:300"
    )
    third = BrokerConfig(**process_settings(config, 2))
    assert third.listen_addresses() == {
        "default": "127.0.0.1:9094",
        "x": "[::1]:202",
        "y": "[::1]:0",
    }
    assert third.advertised_addresses() == {"default": "a:102", "x": "b:302", "y": "[::1]:0"}
    assert third.shares_ports


@pytest.mark.parametrize(
    "settings",
    [
        {"kafka_listen": "127.0.0.1:9094"},
        {"listeners": "x://0.0.0.0:9090"},
        {"http": "127.0.0.1:9094"},
        {"advertise": "a:65534"},
        {"voters": "1@127.0.0.1:9092,2@127.0.0.1:9094"},
        {"voters": "1@127.0.0.1:9092,1000102@b:9092"},
    ],
)
def test_ports_suffice_for_two_processes_but_not_three(settings):
    config = BrokerConfig(insecure=True, **settings)
    check_count(config, 2)
    with pytest.raises(ConfigError, match=min(settings)):
        check_count(config, 3)


@pytest.mark.parametrize(
    ("membership", "files", "count"),
    [
        ("", {}, 16),
        ("0::/", {"cpu.max": "max 100000", "memory.max": "max"}, 16),
        ("0::/", {"cpu.max": "250000 100000"}, 2),
        ("0::/", {"cpu.max": "50000 100000"}, 1),
        ("0::/", {"memory.max": 2**30}, 4),
        ("0::/a/b", {"a/cpu.max": "300000 100000", "a/b/cpu.max": "max 100000"}, 3),
        ("3:cpu,cpuacct:/docker/x", {"cpu/cpu.cfs_quota_us": 500, "cpu/cpu.cfs_period_us": 100}, 5),
        ("0::/docker/x/service", {"service/cpu.max": "300 100", "cpu.max": "800 100"}, 3),
        ("3:cpu:/", {"cpu/cpu.cfs_quota_us": -1, "cpu/cpu.cfs_period_us": 100}, 16),
    ],
)
def test_auto_respects_cgroup_limits(tmp_path, membership, files, count):
    contents = {f"sys/fs/cgroup/{name}": f"{text}\n" for name, text in files.items()}
    for name, text in {"proc/self/cgroup": membership, **contents}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert automatic_count(16, tmp_path) == count


@pytest.mark.parametrize("seed", range(40))
def test_spreading_is_even_stays_on_the_host_and_resumes(seed):
    rng = random.Random(seed)
    kept, before = list(range(rng.randint(1, 8))), range(rng.randint(1, 8))
    retiring = set(before) - set(kept)
    placed = {
        (topic, number): tuple(rng.sample([rng.choice(before), 20, 30], rng.randint(1, 3)))
        for topic in "abcdef"
        for number in range(rng.choice([1, 3, 40]))
    }
    plan = spread(placed, kept, retiring)
    for key, replicas in plan.items():
        assert [each // 10 for each in replicas] == [each // 10 for each in placed[key]]
    placed |= dict(rng.sample(sorted(plan.items()), len(plan) // 2))
    placed |= spread(placed, kept, retiring)
    assert not spread(placed, kept, retiring)
    leaders = [Counter(e[0] for key, e in placed.items() if key[0] == topic) for topic in "abcdef"]
    for counts in (Counter(n for each in placed.values() for n in each), *leaders):
        assert max(counts[each] for each in kept) - min(counts[each] for each in kept) <= 1
        assert retiring.isdisjoint(counts)


def test_topic_still_gains_replicas_after_a_move_within_its_host():
    state = ClusterState()

    def apply(command):
        state.adopt(state_machine.plan(state, command))

    def register(n, host_id):
        apply(
            c.RegisterBroker(n, b"i", b"s", "h", n, None, c.LEVEL_MIN, c.LEVEL_MAX, host_id=host_id)
        )

    apply(c.FormCluster("cluster", level=c.LEVEL_MAX))
    register(1, "a")
    apply(c.CreateTopic("t", b"t" * 16, 1, 1, {}, 100, grows=True))
    for node_id, host_id in ((2, "a"), (3, "b")):
        register(node_id, host_id)
        apply(c.Reassign((("t", 0, (node_id,)),)))
        assert state.topics["t"].grows == (host_id == "a")


@pytest.mark.parametrize(
    "text", [b"", b"\xff", b"[]", b'{"version":2,"processes":2,"is_reached":true}']
)
def test_unreadable_layout_is_refused_and_a_missing_one_keeps_all_processes(tmp_path, text):
    (tmp_path / "processes/3").mkdir(parents=True)
    assert Layout(tmp_path).read() == Target(4, is_reached=False)
    (tmp_path / "processes/layout.json").write_bytes(text)
    with pytest.raises(StoredStateError):
        Layout(tmp_path).read()


def test_no_new_cluster_starts_beside_the_data_of_other_processes(tmp_path):
    with EmbeddedBroker(data_dir=str(tmp_path / "processes/1")):
        pass
    with pytest.raises(StoredStateError, match="first process"):
        Layout(tmp_path).check_complete()


@pytest.mark.parametrize(("silent_s", "is_live"), [(0, True), (11, False)])
def test_host_is_live_with_a_crashed_process_but_not_with_a_hung_one(silent_s, is_live):
    states = [ProcessState(0, 1), ProcessState(1, 1000101, silent_s=silent_s)]
    health = combine_health({0: Health(True, True, 0, ())}, states, "")
    assert (health.live, health.ready) == (is_live, False)
