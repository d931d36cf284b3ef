"""Timeouts for large responses."""

from __future__ import annotations

from streambus_client._network.connection import ConnectionCore, ResponseTimeout
from streambus_protocol import encode_frame


def test_response_is_late_if_no_bytes_arrive() -> None:
    arrival = ResponseTimeout(ConnectionCore("a:1", "test", None), began=10.0, wait_limit_s=3.0)
    assert not arrival.has_expired(12.9)
    assert arrival.has_expired(13.0)


def test_response_on_slow_link_gets_enough_time() -> None:
    core = ConnectionCore("a:1", "test", None)
    frame = encode_frame(1, 0, 1, 1, bytes(1 << 20))
    arrival, now = ResponseTimeout(core, began=0.0, wait_limit_s=3.0), 0.0
    for start in range(0, len(frame) - 50_000, 50_000):
        assert core.receive(frame[start : start + 50_000]) == []
        now += 2.9
        assert not arrival.has_expired(now)
    assert now > 30
    assert arrival.has_expired(now + 6.0)
