"""A blocking producer without retries kept connecting to a leader that was gone.

A failure to connect was raised, and the metadata stayed. So every ``send`` failed for five minutes.
"""

from __future__ import annotations

import time
from contextlib import suppress

from streambus_client import Producer
from streambus_client._blocking._connection import IDLE_S
from streambus_client.errors import ConnectionLostError
from tests.client.pair import BrokerPair
from tests.support.waiting import wait_until


def test_one_send_fails_at_most() -> None:
    with (
        BrokerPair() as pair,
        Producer(pair.address, acks=1, retries_max=0) as has_sent,
        Producer(pair.address, acks=1, retries_max=0) as has_asked,
    ):
        pair.set_leader(2)
        has_sent.send("t", b"")
        has_asked.partition_count("t")
        pair.second.stop()
        wait_until(lambda: pair.leader() == 1)
        pair.admin.offsets("t")  # returns once the new leader serves
        time.sleep(IDLE_S)  # after this the closed connection is noticed before it is used
        for producer in (has_sent, has_asked):
            with suppress(ConnectionLostError):
                producer.send("t", b"")
            producer.send("t", b"")
