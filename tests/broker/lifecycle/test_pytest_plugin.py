"""The pytest fixtures, in a user's own test session."""

import os
import subprocess
import sys
import threading

import pytest

from streambus_client import Admin, Producer
from streambus_client.errors import TopicNotFoundError
from tests.repository.conftest import ROOT
from tests.repository.test_guides import program

SESSION = """
import anyio.from_thread, contextlib, functools, json, urllib.request
from streambus_broker import BrokerConfig
from streambus_client import AsyncProducer, Avro, TopicPartition
from streambus_client.errors import TopicNotFoundError

seen = set()

def check_empty(broker):
    seen.add((broker.address, broker.kafka_address, broker.registry_url))
    assert len(seen) == 1
    with Admin(broker.address) as admin:
        assert admin.list_topics() == admin.list_groups() == []
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with direct.open(broker.registry_url + "/subjects") as response:
        assert json.load(response) == []

def test_session_write(streambus_session, streambus_kafka):
    with Producer(streambus_session.address) as producer:
        producer.send("kept", b"v")

@pytest.mark.parametrize("_", range(2))
def test_both(_, streambus_broker, streambus_kafka):
    check_empty(streambus_broker)
    assert streambus_kafka == streambus_broker.kafka_address
    with Producer(streambus_broker.address) as producer, Admin(streambus_broker.address) as admin:
        producer.send("new", b"v")
        admin.reset_group("g", {TopicPartition("new", 0): 0})

@pytest.mark.streambus(kafka=True)
def test_marker(streambus_broker):
    check_empty(streambus_broker)

def test_alone_creates_no_topic(streambus_broker):
    check_empty(streambus_broker)
    with Producer(streambus_broker.address) as producer, pytest.raises(TopicNotFoundError):
        producer.send("new", b"v")

@pytest.mark.streambus(config=BrokerConfig())
def test_config(streambus_broker):
    assert streambus_broker.registry_url is None

@pytest.fixture(scope="session")
def app():
    with contextlib.ExitStack() as stack:
        portal = stack.enter_context(anyio.from_thread.start_blocking_portal())
        yield functools.cache(lambda address: (
            stack.enter_context(Admin(address)),
            stack.enter_context(Producer(address)),
            stack.enter_context(portal.wrap_async_context_manager(AsyncProducer(address))),
            portal,
        ))

TYPED = {name: Topic(name, value=Avro(schema=f'"{name}"')) for name in ("int", "string")}

@pytest.mark.parametrize("names", [("int", "string"), ("string", "int"), ("int",)])
def test_application_wide_clients(names, streambus_broker, app):
    check_empty(streambus_broker)
    admin, producer, async_producer, portal = app(streambus_broker.address)
    for name in names:  # the schemas get other ids in each test
        topic, value = TYPED[name], {"int": 7, "string": "seven"}[name]
        admin.create_queue(f"{name}-queue", name)
        producer.send(topic, value)
        producer.submit(topic, value).result()
        with producer.transaction() as transaction:
            transaction.send(topic, value)
        portal.call(async_producer.send, topic, value)
        assert [each.value for each in streambus_broker.records(topic, count=4)] == [value] * 4

def test_session_read(streambus_session):
    assert len(streambus_session.records("kept")) == 1

@pytest.mark.streambus(default_partitions=2)
def test_marker_on_session(streambus_session):
    pass
"""


def test_fixtures_combine_and_keep_their_addresses(tmp_path):
    guide = program(ROOT / "docs/clients/pytest-fixtures.md")
    (tmp_path / "test_user.py").write_text(guide + SESSION)
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-Werror", "-p", "streambus_broker.pytest_plugin"],
        cwd=tmp_path,
        env={**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": ""},
        capture_output=True,
        text=True,
        check=False,
    )
    assert "13 passed, 1 error" in done.stdout, done.stdout + done.stderr
    assert "cannot change streambus_session" in done.stdout


def test_records_waits_for_the_topic_and_returns_committed_records(streambus_broker):
    def write():
        with Admin(streambus_broker.address) as admin:
            admin.create_topic("t", partitions=3)
        with Producer(streambus_broker.address) as producer:
            producer.send("t", b"b", partition=1)
            with producer.transaction() as transaction:
                transaction.send("t", b"a", partition=0)

    writer = threading.Thread(target=write)
    writer.start()
    found = streambus_broker.records("t", count=2)
    writer.join()
    assert [each.value for each in found] == [b"a", b"b"]
    assert streambus_broker.records("t", count=1) == streambus_broker.records("t") == found
    with pytest.raises(TimeoutError, match="2 of 3"):
        streambus_broker.records("t", count=3, timeout=0)


@pytest.mark.streambus(auto_create_topics=True)
def test_records_creates_no_topic(streambus_broker):
    with pytest.raises(TopicNotFoundError):
        streambus_broker.records("missing")
