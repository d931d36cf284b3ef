"""An answered request with ``acks=all`` stayed in a reference cycle, with all its records.

The broker seldom runs the garbage collector, so hundreds of megabytes gathered under load.
"""

from __future__ import annotations

import gc

from streambus_broker import EmbeddedBroker
from streambus_broker.network.calls import Call
from streambus_client import Admin, Producer

SENDS = 30
VALUE = b"a record of an answered request"


def test_answered_produce_requests_are_freed_without_the_collector() -> None:
    with EmbeddedBroker() as bus, Admin(bus.address) as admin, Producer(bus.address) as producer:
        admin.create_topic("orders", partitions=1)
        gc.disable()
        try:
            for _ in range(SENDS):
                producer.send("orders", VALUE)
            calls = [each for each in gc.get_objects() if type(each) is Call]
        finally:
            gc.enable()
    assert sum(VALUE in call.body for call in calls) < SENDS // 3
