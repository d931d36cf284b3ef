"""A blocking producer or consumer imports only the modules that it needs."""

import pickle
import subprocess
import sys

from streambus_client import BrokerInfo

UNNEEDED = {
    "anyio",
    "asyncio",
    "hashlib",
    "secrets",
    "ssl",
    "streambus_client._admin",
    "streambus_client._aio",
    "streambus_client._descriptions",
    "streambus_client._lookup",
    "streambus_client.runtime.progress",
    "streambus_protocol.kafka",
    "streambus_protocol.sasl",
}
PROGRAM = """
import sys
unavoidable = set(sys.modules)
from streambus_client import Consumer, Producer
print(*set(sys.modules) - unavoidable)
"""


def test_producer_and_consumer_defer_unneeded_imports():
    command = [sys.executable, "-c", PROGRAM]
    loaded = set(subprocess.run(command, capture_output=True, text=True, check=True).stdout.split())
    assert "streambus_client._blocking._member" in loaded
    assert not loaded & UNNEEDED


def test_description_pickled_by_an_earlier_release_loads():
    broker = BrokerInfo(1, "a", 9092)
    pickled = pickle.dumps(broker, protocol=2)
    former = pickled.replace(b"streambus_client._descriptions", b"streambus_client._types")
    assert former != pickled
    assert pickle.loads(former) == broker
