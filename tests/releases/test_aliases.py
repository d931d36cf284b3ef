"""Former names behave as they did in the release that had them."""

import asyncio
import dataclasses
import os
import pickle
import re
import urllib.request
from pathlib import Path

import pytest
from prometheus_client.metrics_core import GaugeMetricFamily
from prometheus_client.parser import text_string_to_metric_families

import streambus_protocol as protocol
from streambus_broker import Broker, BrokerConfig, ConfigError, EmbeddedBroker
from streambus_broker.config.loader import load_config
from streambus_client import Admin, AsyncConsumer, Producer
from streambus_raft import MemberStatus, ServerMetrics, Status
from streambus_storage import ClosedError, LSMTree


def test_renamed_setting_works_in_every_source(tmp_path):
    file = tmp_path / "broker.toml"
    file.write_text('broker_session_ms = "5s"\n')
    for loaded in (
        load_config(str(file)),
        load_config(None, {"STREAMBUS_BROKER_SESSION_MS": "5000"}),
        load_config(None, {"STREAMBUS_BROKER_TIMEOUT_MS": "900"}, {"broker_session_ms": "5s"}),
        load_config(None, None, {"broker_timeout_ms": "5s", "broker_session_ms": "1s"}),
    ):
        assert (loaded.config.broker_timeout_ms, loaded.warnings) == (5000, [])


def test_renamed_setting_works_as_argument_and_attribute():
    config = BrokerConfig(broker_session_ms=5000)
    assert config == BrokerConfig(broker_timeout_ms=5000) == pickle.loads(pickle.dumps(config))
    assert dataclasses.replace(config, broker_timeout_ms=700).broker_session_ms == 700
    assert dataclasses.replace(config, broker_session_ms=800).broker_timeout_ms == 800
    assert not config.clustered
    assert BrokerConfig(join="127.0.0.1:1").clustered
    with pytest.raises(ConfigError):
        BrokerConfig(broker_session_ms=1)


def test_unknown_variable_gets_a_warning_without_its_value():
    environment = {"STREAMBUS_BROKER": "a", "STREAMBUS_ZZZ": "secret", "STREAMBUS_PORT": "9092"}
    near, far, port = load_config(None, environment).warnings
    assert near.endswith("did you mean STREAMBUS_BROKERS?")
    assert "STREAMBUS_ZZZ is ignored" in far
    assert "secret" not in far
    assert "STREAMBUS_PORT is ignored" in port


def test_variables_of_other_readers_get_no_warning():
    sources = Path(__file__).parents[2].glob("packages/*/src/**/*.py")
    ours = {name for path in sources for name in re.findall(r'"(STREAMBUS_\w+)"', path.read_text())}
    assert "STREAMBUS_PROFILE" in ours
    links = ["SERVICE_HOST", "SERVICE_PORT_HTTP", "PORT", "PORT_9092_TCP", "PORT_9092_TCP_ADDR"]
    names = [f"STREAMBUS_{service}{link}" for service in ("", "EU_1_") for link in links]
    environment = dict.fromkeys([*ours, *names, "STREAMBUS_TEST_GO"], "tcp://127.0.0.1:9092")
    # The health probe reads these two settings of the broker, so they need valid values.
    environment |= {"STREAMBUS_LISTEN": "127.0.0.1:9092", "STREAMBUS_HTTP": "off"}
    environment["STREAMBUS_PROCESSES"] = "2"  # a setting too, which the chart writes
    assert load_config(None, environment).warnings == []


@pytest.mark.parametrize("kind", [Status, MemberStatus, ServerMetrics])
def test_raft_status_is_both_dataclass_and_tuple(kind):
    values = tuple(range(len(kind._fields)))
    status = kind(*values)
    assert status == values == dataclasses.astuple(status) == pickle.loads(pickle.dumps(status))
    assert dataclasses.asdict(status) == status._asdict()
    change = {kind._fields[0]: 99}
    assert dataclasses.replace(status, **change) == status._replace(**change) == (99, *values[1:])


def test_server_metrics_are_built_without_the_later_field():
    names = [name for name in ServerMetrics._fields if name != "entries_unreadable"]
    for cut in range(len(names) + 1):
        metrics = ServerMetrics(*names[:cut], **{name: name for name in names[cut:]})
        assert metrics._asdict() == {"entries_unreadable": 0, **{name: name for name in names}}


def test_protocol_names():
    api = protocol.APIS[protocol.ApiKey.BROKER_HEARTBEAT]
    assert api.key.name == "KEEPALIVE"
    assert api.request is protocol.BrokerHeartbeatRequest
    assert api.response is protocol.BrokerHeartbeatResponse
    plain = protocol.plain_fetched(0)
    fetched = plain.read(plain.frame(7, 5, 0, b"batches"), 7)
    assert (fetched.high_watermark, fetched.batches) == (5, b"batches")


def test_abandon_in_child_leaves_the_parents_tree_open(tmp_path):
    with LSMTree.open(tmp_path) as tree:
        child = os.fork()
        if not child:
            code = 1
            try:
                tree.abandon_in_child()
                with pytest.raises(ClosedError):
                    tree.get(b"a")
                code = 0
            finally:
                os._exit(code)
        assert os.waitpid(child, 0)[1] == 0
        tree.put(b"a", b"1", sync=True)


def samples(address):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://{address}/metrics", timeout=60) as response:
        families = text_string_to_metric_families(response.read().decode())
    return {sample.name: sample for family in families for sample in family.samples}


def test_broker_members_and_metrics(tmp_path):
    class Extended(Broker):
        def more_metrics(self, *, detail=False):
            yield GaugeMetricFamily("own", "A subclass's metric.", value=3)

    async def run():
        config = BrokerConfig(data_dir=str(tmp_path), listen="127.0.0.1:0", http="127.0.0.1:0")
        async with Extended(config) as broker:
            found = await asyncio.to_thread(samples, broker.http_address)
            assert broker.broker_count() == 1
            assert broker.apis.stats["produce"].requests == broker.apis.produce.records == 0
            assert callable(broker.directory.errors)
            return found

    found = asyncio.run(run())
    assert found["own"].value == 3
    assert found["streambus_session"].value == found["streambus_registered"].value == 1
    assert found["streambus_fsync_seconds_count"].labels == {"tree": "data"}
    for name in [name for name in found if name.startswith("process_")]:
        assert found[f"streambus_{name}"].value == found[name].value


def test_next_columns_returns_a_batch_and_then_none():
    async def read(address):
        async with AsyncConsumer(address, "t", start="earliest") as consumer:
            return await consumer.next_columns(None), await consumer.next_columns(0.01)

    with EmbeddedBroker() as broker:
        with Admin(broker.address) as admin, Producer(broker.address) as producer:
            admin.create_topic("t")
            producer.send("t", b"value")
        columns, nothing = asyncio.run(read(broker.address))
    assert (list(columns.values), nothing) == ([b"value"], None)


def test_former_module_paths_still_import():
    from streambus_broker import environment
    from streambus_broker.backup import place, repository, retention, tidying
    from streambus_broker.doors import Doors

    assert (Doors, place, tidying) == (environment.Environment, repository, retention)
