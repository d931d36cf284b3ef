"""A worker process with minimal grants is killed within a transaction."""

import pickle
import subprocess
import sys
from contextlib import ExitStack

import pytest

from streambus_broker import EmbeddedBroker
from streambus_client import Admin, Consumer, Producer
from tests.broker.conftest import config_for
from tests.broker.secured import Certificates
from tests.support.slices import full_only
from tests.support.waiting import wait_until

WORKER = """
import pickle, sys, time
from streambus_client import Consumer, Producer

address, security, style, sleep_s = pickle.loads(bytes.fromhex(sys.argv[1]))

def copy(record, tx):
    tx.send("out", record.value)
    time.sleep(sleep_s)

with (
    Producer(address, security=security, batch_bytes_max=100) as producer,
    Consumer(address, "in", group="g", start="earliest", security=security) as consumer,
):
    if style == "transform":
        consumer.transform(copy, producer)
    for record in consumer:
        with producer.transaction(consumer) as tx:
            copy(record, tx)
"""


@pytest.mark.parametrize("style", ["transform", pytest.param("transaction", marks=full_only)])
def test_readers_get_the_successors_records_before_the_timeout(tmp_path, style):
    certificates = Certificates(tmp_path)
    root, bob = certificates.user("admin"), certificates.user("bob")
    config = config_for(
        tmp_path / "data", security=certificates.broker(1), transaction_timeout_ms=3_600_000
    )
    values = [b"%200d" % number for number in range(5)]
    with ExitStack() as stack:
        address = stack.enter_context(EmbeddedBroker(config)).address
        with Admin(address, security=root) as admin, Producer(address, security=root) as producer:
            admin.create_topic("in", partitions=1)
            admin.create_topic("out", partitions=1)
            admin.alter_grants("bob", add=["read in", "read group:g", "write out"])
            for value in values:
                producer.send("in", value)

        def start(sleep_s):
            arguments = pickle.dumps((address, bob, style, sleep_s)).hex()
            worker = stack.enter_context(
                subprocess.Popen([sys.executable, "-c", WORKER, arguments])
            )
            stack.callback(worker.kill)
            return worker

        def read(count, **options):
            found = []
            with Consumer(address, "out", start="earliest", security=root, **options) as reader:

                def has_all():
                    found.extend(record.value for record in reader.poll(timeout=0.2))
                    return len(found) >= count

                wait_until(has_all, "the output", 60)
            return found

        first = start(sleep_s=600)
        read(1, isolation="uncommitted")
        first.kill()
        start(sleep_s=0)
        assert read(len(values)) == values
