"""Seeded bugs that only combined runs find; see `combined`."""

from tests.support.seeded_bugs import Mutant

OF_RECORDS = {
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
}  # fmt: skip
"""Bugs that most seeds find, by the message of the check that has to fail."""

OF_FAULTS = [
    Mutant(
        "killed-broker-is-trusted", "controller.election", "without_proof",
        "len(record.in_sync) == 1", "True", "a replica that has lost records leads",
    ),
    Mutant(
        "one-log-is-enough", "controller.election", "choose_leader",
        "min(min_in_sync, len(record.in_sync))", "1", "the first replica to return leads",
    ),
    Mutant(
        "short-metadata-log-votes", "quorum.vote_floor", "VoteFloor.admits",
        "self._floor is None or", "True or", "committed metadata is lost",
    ),
    Mutant(
        "own-flags-decide", "controller.topic_defaults", "in_force",
        "**defaults.decided, ", "", "one broker's retention flag deletes records",
    ),
]  # fmt: skip
"""Bugs that need a particular fault."""
