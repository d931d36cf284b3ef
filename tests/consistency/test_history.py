"""The checker names each anomaly, and accepts both outcomes of an uncertain write."""

import pytest

from tests.consistency.history import History, StoredOffset
from tests.support.history import CheckFailedError


def check(log, followed=""):
    """``a`` and ``b`` are acknowledged, ``c`` failed, and ``de`` is an uncertain transaction."""
    history, values = History(), {"x": b"x"}
    for names, is_stored in (("a", True), ("b", True), ("c", False), ("de", None)):
        write = history.begin("writer", len(names), is_stored=is_stored)
        values.update(zip(names, write.values, strict=True))
    for name in followed:
        history.follow(0, values[name])
    history.check({0: [values[name] for name in log]})


@pytest.mark.parametrize(
    ("log", "followed", "anomaly"),
    [
        ("aab", "", "stored twice"),
        ("dab", "", "torn transaction"),
        ("a", "", "lost write"),
        ("abc", "", "failed but stored"),
        ("ba", "", "out of order"),
        ("abx", "", "never written"),
        ("ab", "abc", "uncommitted read"),
        ("ab", "b", "readers differ"),
    ],
)
def test_anomaly_is_named(log, followed, anomaly):
    check("ab", "a")
    check("abde", "abde")
    with pytest.raises(CheckFailedError, match=anomaly):
        check(log, followed)


@pytest.mark.parametrize(("wrong", "anomaly"), [(9, "offset changed"), (None, "offset lost")])
def test_acknowledged_commit_supersedes_earlier_attempts(wrong, anomaly):
    offset = StoredOffset("group")
    offset.attempt(9)
    offset.check(wrong)
    offset.acknowledge(3)
    offset.check(3)
    with pytest.raises(CheckFailedError, match=anomaly):
        offset.check(wrong)
