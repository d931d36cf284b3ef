"""When a leader orders a compaction, and which followers may continue after one."""

from __future__ import annotations

from typing import Any

import msgpack

from streambus_broker.config.topics import TopicSettings
from streambus_broker.log.compaction import (
    NO_COMPACTION,
    NO_MARK,
    CompactionMark,
    CompactionState,
    DirtyRange,
    TombstoneGuard,
    decode_compaction,
    next_mark,
)

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
KIB = 1024


def ordered(
    last: CompactionMark = NO_MARK,
    *,
    stop: int = 100,
    new_bytes: int = 100 * KIB,
    clean_bytes: int = 0,
    since_ms: int = 0,
    now_ms: int = 1_000,
    deletions: int = 0,
    copied_to: int | None = None,
    **settings: Any,
) -> CompactionMark | None:
    known = CompactionState(marks=(last,), deletions=deletions)
    dirt = DirtyRange(stop, new_bytes, clean_bytes, since_ms)
    topic = TopicSettings(cleanup_policy="compact", **settings)
    return next_mark(known, last, dirt, topic, now_ms, copied_to)


def test_a_log_is_compacted_once_a_part_of_it_is_new() -> None:
    assert ordered(new_bytes=15 * KIB) is None
    assert ordered(new_bytes=16 * KIB) == CompactionMark(-1, 100, 0, ((1_000, 100),))
    assert ordered(new_bytes=100 * KIB, clean_bytes=1_000 * KIB) is None
    assert ordered(new_bytes=151 * KIB, clean_bytes=1_000 * KIB) is not None


def test_a_compacted_log_is_not_compacted_again() -> None:
    last = CompactionMark(120, 100, 0, ((0, 100),))
    assert ordered(last, stop=100) is None
    assert ordered(last, stop=100, new_bytes=1, max_compaction_lag_ms=1, now_ms=DAY_MS) is None
    assert ordered(last, stop=101) is not None, "it was too young for the last compaction"


def test_marks_of_different_leaders_are_merged() -> None:
    one, other = CompactionMark(9, 8, 6, (), b"8"), CompactionMark(9, 10, 2, (), b"10")
    for first, second in ((one, other), (other, one)):
        known = NO_COMPACTION.with_mark(first, 10).with_mark(second, 10)
        assert known.marks == (CompactionMark(9, 10, 6, (), b"10"),)
        assert decode_compaction(known.encode()) == known


def test_a_mark_from_the_log_is_stored_as_earlier_releases_expect() -> None:
    known = CompactionState((CompactionMark(9, 8, 7, ()),))
    assert msgpack.unpackb(known.encode()) == [[[9, 8, 7, []]], 0, 0, 0, 0, 0, 0]


def test_an_old_record_is_compacted_however_little_there_is() -> None:
    late: dict[str, Any] = {"new_bytes": 10, "max_compaction_lag_ms": HOUR_MS, "since_ms": 5}
    assert ordered(now_ms=HOUR_MS, **late) is None
    assert ordered(now_ms=HOUR_MS + 6, **late) is not None


def test_tombstones_are_removed_after_their_retention_time() -> None:
    last = CompactionMark(100, 100, 0, ((0, 60), (HOUR_MS, 100)))
    idle: dict[str, Any] = {"stop": 101, "new_bytes": 100, "deletions": 3}
    assert ordered(last, now_ms=DAY_MS - 1, **idle) is None
    assert ordered(last, now_ms=DAY_MS, **idle) == CompactionMark(-1, 100, 60, last.history)
    assert ordered(last, now_ms=DAY_MS, copied_to=40, **idle) == CompactionMark(
        -1, 100, 40, last.history
    )
    assert ordered(last, now_ms=DAY_MS, stop=101, new_bytes=100) is None, "there are none"


def test_mark_history_stays_bounded() -> None:
    mark, now_ms = NO_MARK, 0
    cleaned: list[tuple[int, int]] = []
    for offset in range(1, 5_000):
        now_ms += 60_000
        cleaned.append((now_ms, 10 * offset))
        following = ordered(mark, stop=10 * offset, now_ms=now_ms)
        assert following is not None
        mark = following._replace(offset=10 * offset)
        assert len(mark.history) <= 20
        assert mark.forget_to <= max((to for at, to in cleaned if at <= now_ms - DAY_MS), default=0)
    old = max(to for at, to in cleaned if at <= now_ms - DAY_MS - DAY_MS // 8)
    assert mark.forget_to >= old


def test_compaction_state_survives_encoding() -> None:
    known = CompactionState((CompactionMark(9, 8, 7, ((5, 6),)),), 8, 7, 6, 5, 400, 300)
    assert decode_compaction(known.encode()) == known
    assert decode_compaction(NO_COMPACTION.encode()) == NO_COMPACTION


def test_only_the_newest_committed_mark_and_later_ones_are_kept() -> None:
    known = NO_COMPACTION
    for offset in (10, 20, 30):
        known = known.with_mark(CompactionMark(offset, offset, 0, ()), high_watermark=25)
    assert [each.offset for each in known.marks] == [20, 30]
    assert known.committed_mark(25).offset == 20
    assert known.with_mark(known.marks[0], 25) == known
    assert known.truncate(25).marks == known.marks[:1]


def test_follower_that_missed_deletions_resets_once() -> None:
    copies, clean = TombstoneGuard(), CompactionState(cleaned_to=80, forgetting_to=50)
    assert copies.may_resume(2, 60, clean)
    assert not copies.may_resume(2, 40, clean), "a deletion that it needs may be gone"
    assert copies.may_resume(2, None, clean)
    assert copies.may_resume(2, 40, clean), "what it copied was clean by then"
    assert copies.may_resume(2, 40, clean._replace(forgetting_to=80))
    assert not copies.may_resume(2, 40, clean._replace(cleaned_to=99, forgetting_to=99))


def test_tombstones_age_from_the_latest_plausible_time() -> None:
    topic, dirt = TopicSettings(cleanup_policy="compact"), DirtyRange(100, 100 * KIB, 0, 0)
    last = next_mark(NO_COMPACTION, NO_MARK, dirt, topic, 1_000, latest_ms=40 * DAY_MS)
    assert ordered(last, now_ms=40 * DAY_MS, deletions=1) is None
    assert ordered(last, now_ms=41 * DAY_MS, deletions=1).forget_to == 100


def test_a_compaction_dated_in_the_future_does_not_keep_later_tombstones() -> None:
    last = ordered(now_ms=400 * DAY_MS)
    for hour in range(1, 30):
        last = ordered(last, stop=100 + hour, now_ms=hour * HOUR_MS)
    assert last.forget_to > 100
