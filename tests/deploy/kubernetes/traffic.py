"""The clients that accompany a cluster through a test: a ledger, and a stranger."""

import threading
from itertools import count

from streambus_client import Admin, Consumer, Producer, Security
from streambus_client.errors import ClientError, NotAllowedError
from tests.deploy.kubernetes.control_plane import eventually

TOPIC, PARTITIONS = "ledger", 3


class Background:
    """Runs ``run`` in a thread, from entering to leaving."""

    def __enter__(self):
        self.ended = threading.Event()
        self._thread = threading.Thread(target=self.run)
        self._thread.start()
        return self

    def __exit__(self, *_):
        self.ended.set()
        self._thread.join()


class Ledger(Background):
    """Sends numbered records, and notes where each acknowledged one is.

    Attributes:
        acknowledged: The value of each acknowledged record, by partition and offset.
        failures: The errors of the other sends.
    """

    def __init__(self, servers, security):
        self._servers = servers
        self._security = security
        self.acknowledged = {}
        self.failures = []

    def run(self):
        with Producer(self._servers, acks="all", security=self._security) as producer:
            for number in count():
                if self.ended.wait(0.1):
                    return
                value = b"%d" % number
                try:
                    sent = producer.send(TOPIC, value, partition=number % PARTITIONS)
                except ClientError as error:
                    self.failures.append(error)
                else:
                    self.acknowledged[sent.partition, sent.offset] = value

    def wait_for_progress(self):
        wanted = len(self.acknowledged) + 2 * PARTITIONS
        eventually(lambda: len(self.acknowledged) >= wanted, "the ledger's sends succeed")

    def check(self):
        """See, as a new client, that each acknowledged record is in its place, and there once."""
        expected = dict(self.acknowledged)
        found = {}
        with Consumer(self._servers, TOPIC, start="earliest", security=self._security) as consumer:
            while not expected.keys() <= found.keys() and (records := consumer.poll(timeout=60)):
                found |= {(each.partition, each.offset): each.value for each in records}
        assert expected.items() <= found.items()
        assert len(set(found.values())) == len(found)


class Stranger(Background):
    """Asks each broker's pod for its topics, without a login, with and without TLS.

    Attributes:
        refused: The addresses that have demanded a login over TLS.
        admitted: The addresses that have answered.
    """

    def __init__(self, nodes, authority):
        self._nodes = nodes
        self._ways = (None, Security(authority))
        self.refused = set()
        self.admitted = set()

    def run(self):
        while not self.ended.wait(1.0):
            for pod in list(self._nodes.containers):
                if not pod.startswith("streambus-connect"):
                    self.ask(f"{pod}.streambus-brokers.default.svc:9092")

    def ask(self, address):
        for security in self._ways:
            options = {"request_timeout_ms": 2000, "retry_backoff_ms": 1000, "security": security}
            try:
                with Admin(address, **options) as admin:
                    admin.list_topics()
            except ClientError as error:
                if security and isinstance(error, NotAllowedError):
                    self.refused.add(address)
            else:
                self.admitted.add(address)
