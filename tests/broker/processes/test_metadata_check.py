"""When one process's metadata proves that the only voter has lost entries."""

import pytest

from streambus_broker.processes.metadata_check import MetadataLog

VOTER = MetadataLog("c", frozenset({1}), current_term=3, last_term=2, last_index=9, commit_index=8)


@pytest.mark.parametrize(
    ("changes", "is_ahead"),
    [
        ({"commit_index": 9}, False),
        ({"last_term": 3, "last_index": 10}, False),  # a power cut preceded the voter's sync
        ({"last_index": 10, "commit_index": 10}, True),
        ({"last_term": 4}, True),
        ({"last_term": 4, "cluster_id": "other"}, False),
    ],
)
def test_only_committed_entries_or_a_later_term_prove_a_loss(changes, is_ahead):
    assert VOTER._replace(**changes).is_ahead_of(1, VOTER) == is_ahead


def test_learners_and_one_of_several_voters_may_lag():
    assert not VOTER._replace(last_term=4).is_ahead_of(1000101, VOTER)
    lagging = VOTER._replace(voters=frozenset({1, 2, 3}))
    assert not lagging._replace(last_term=4).is_ahead_of(1, lagging)
