from __future__ import annotations

from streambus_broker.config.topics import TopicSettings
from streambus_broker.log.partition import PartitionLog
from streambus_broker.log.retention import Expiry, find_expired


def log_of(size_bytes: int, **settings: object) -> PartitionLog:
    log = PartitionLog("t", 0, 1, TopicSettings().overridden(settings))
    log.next_offset = log.high_watermark = 10
    log.start_position, log.end_position = 100, 100 + size_bytes
    return log


def test_an_empty_log_has_nothing_to_delete() -> None:
    log = log_of(0)
    log.local_start_offset = 10
    assert find_expired(log, 10**15) is None


def test_without_limits_nothing_is_deleted() -> None:
    assert find_expired(log_of(10**12, retention_ms=-1, retention_bytes=-1), 10**15) is None


def test_age_and_size_bound_what_is_kept() -> None:
    assert find_expired(log_of(1000, retention_ms=60), 1_000) == Expiry(940, None)
    log = log_of(1000, retention_ms=-1, retention_bytes=300)
    assert find_expired(log, 1_000) == Expiry(None, 700)
    assert find_expired(log_of(300, retention_ms=-1, retention_bytes=300), 1_000) is None


def test_only_size_applies_if_the_time_is_unknown() -> None:
    assert find_expired(log_of(1000, retention_ms=60), None) is None
    log = log_of(1000, retention_ms=60, retention_bytes=300)
    assert find_expired(log, None) == Expiry(None, 700)
