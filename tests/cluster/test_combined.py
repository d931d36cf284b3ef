"""A short slice of `simulate cluster --combined`, and a seeded bug for each of its checks."""

import re
from collections import Counter

import pytest

from streambus_broker.testing import SimulationError
from tests.cluster import combined, watch_health
from tests.cluster.combined import CombinedScenario
from tests.cluster.mutant_planting import planted
from tests.support.history import CheckFailedError
from tests.support.seeded_bugs import Mutant

MUTANTS = {
    "aborted transaction": Mutant(
        "aborts-commit", "coordinators.markers", "Markers.send",
        "value.state is State.COMMITTED", "True", "aborted records are read",
    ),
    r"committed transaction .* \[(0, 1|1, 0)\]": Mutant(
        "half-committed", "coordinators.markers", "Markers.send",
        "value.epoch, commit,", "value.epoch, commit and each[2] == 0,",
        "a transaction commits in one partition only",
    ),
    "key .* ends as": Mutant(
        "compacts-the-newest", "log.thinning", "superseded",
        "newest <= offset", "newest < offset", "compaction removes the last value of a key",
    ),
    "the link's copy differs": Mutant(
        "copy-loses-its-head", "links.pulling", "Puller._take",
        "min(data.log_start_offset, copy.high_watermark)", "copy.high_watermark",
        "a link deletes records that the source still has",
    ),
    "the restored cluster differs": Mutant(
        "restore-skips-a-batch", "backup.restoring", "PartitionRestore._chunks",
        "self._end.start_offset)", "self._end.start_offset, 1)", "a restore lacks a first record",
    ),
    "health says": Mutant(
        "always-writable", "streambus_client._health.assessment", "assess_cluster",
        "WRITE not in prevented", "True", "health hides an outage",
    ),
    "the healed cluster's health": Mutant(
        "always-down", "streambus_client._health.assessment", "_of_addresses",
        "member.state == 'fenced' or", "True or", "health raises a false alarm",
    ),
    "is in sync for partition": Mutant(
        "killed-broker-is-trusted", "controller.election", "without_proof",
        "len(record.in_sync) == 1", "True", "a replica that has lost records leads",
    ),
    "has other metadata": Mutant(
        "short-metadata-log-votes", "quorum.vote_floor", "VoteFloor.admits",
        "self._floor is None or", "True or", "committed metadata is lost",
    ),
    "differ|are missing|ends at|follows|on disk": Mutant(
        "own-flags-decide", "controller.topic_defaults", "in_force",
        "**defaults.decided, ", "", "one broker's retention flag deletes records",
    ),
}  # fmt: skip
"""By the message of the check that has to fail."""


def test_every_course_of_a_run_holds():
    work = sum((CombinedScenario(seed).run().work for seed in (0, 1, 2, 3, 7)), Counter())
    assert work["transactions committed"] >= 5
    assert work["compactions"]
    assert work["faults held"] == 2


def test_a_seed_repeats_exactly():
    assert CombinedScenario(4, 1.0).run() == CombinedScenario(4, 1.0).run()


@pytest.mark.parametrize("message", MUTANTS, ids=lambda message: MUTANTS[message].name)
def test_a_seeded_bug_fails_its_check(message, monkeypatch):
    monkeypatch.setattr(watch_health, "LONG_S", 5.0)
    monkeypatch.setattr(combined, "SETTLE_S", 4.0)
    first = {"health says": 3, "is in sync for partition": 2, "has other metadata": 2}.get(
        message, 0
    )
    with planted(MUTANTS[message]):
        failures = (failure_of(seed) for seed in range(first, 200, 4))
        assert any(re.search(message, failure) for failure in failures)


def failure_of(seed):
    try:
        CombinedScenario(seed).run()
    except (CheckFailedError, SimulationError, TimeoutError) as error:
        return str(error)
    return ""
