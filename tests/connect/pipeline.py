"""Runs connectors against a real broker: in threads, which is quick, or as processes."""

import contextlib
import threading

import tomli_w

from streambus_broker import EmbeddedBroker
from streambus_client import TopicPartition
from streambus_connect._config.connector import load_connector
from streambus_connect._config.file import read_sections
from streambus_connect._runtime.cluster import Cluster, ensure_topic
from streambus_connect._runtime.task import Task
from streambus_connect._runtime.worker import run_task
from streambus_connect.testing import ConnectProcess
from tests.support.waiting import wait_until


class Running:
    """A task in a thread."""

    def __init__(self, task):
        self.task = task
        self._thread = threading.Thread(target=run_task, args=(task,), daemon=True)
        self._thread.start()

    @property
    def status(self):
        return self.task.report()

    def wait(self, condition, timeout_s=90):
        """Wait for a true result; a failed task ends the wait."""

        def result():
            is_alive = self._thread.is_alive()
            found = condition()
            assert found or is_alive, self.status
            return found

        return wait_until(result, timeout_s=timeout_s, pause_s=0.02)

    def wait_for(self, state):
        return self.wait(lambda: (status := self.status).state == state and status)

    def wait_for_records(self, count):
        """Wait until this task has committed that many records."""
        self.wait(lambda: self.status.records >= count)

    def stop(self):
        self.task.stopping.set()
        self._thread.join(90)
        assert not self._thread.is_alive()


class Pipeline(contextlib.ExitStack):
    """A broker, its clients, and a folder for configuration files."""

    def __init__(self, broker, folder, security=None):
        super().__init__()
        self.broker, self.address, self.folder = broker, broker.address, folder
        self.cluster = Cluster(broker.address, security)
        self.admin = self.enter_context(self.cluster.admin())
        self.producer = self.enter_context(self.cluster.producer())

    def source(self, name="in", **settings):
        """Write a file with one source, and return its path."""
        return self.file(name, sources={name: settings})

    def sink(self, name="out", **settings):
        return self.file(name, sinks={name: settings})

    def file(self, name, **document):
        path = self.folder / f"{name}.toml"
        path.write_text(tomli_w.dumps(document), encoding="utf-8")
        return path

    def task(self, file):
        """A task that is not running; `with task.plugin()` gives the plugin itself."""
        [section] = read_sections(file)
        return Task(load_connector(section), self.cluster, self.admin)

    def start(self, file):
        running = Running(self.task(file))
        self.callback(running.stop)
        return running

    def process(self, file, *arguments):
        return self.enter_context(ConnectProcess(file, self.address, *arguments))

    def produce(self, topic, values, keys=None, **options):
        ensure_topic(self.admin, topic)
        self.producer.submit_many(topic, values, keys, **options).result()

    def records(self, topic, count=0):
        """All committed records, once the topic exists and has that many."""
        wait_until(lambda: topic in {each.name for each in self.admin.list_topics()}, topic, 90)
        return self.broker.records(topic, count=count, timeout=90)

    def values(self, topic, count=0):
        return [each.value for each in self.records(topic, count)]


def take_offline(broker, admin, topic, folder):
    """Move a topic's only partition to a second broker, and stop that."""
    state = broker.broker.node.state
    with EmbeddedBroker(node_id=2, join=broker.address, data_dir=str(folder)):
        wait_until(lambda: len(state.live_brokers) == 2)
        admin.reassign({TopicPartition(topic, 0): (2,)})
        wait_until(lambda: admin.describe_topic(topic).partitions[0].replicas == (2,))
    wait_until(lambda: state.topics[topic].partitions[0].leader < 0)
