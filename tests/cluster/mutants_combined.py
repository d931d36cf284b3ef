"""``hatch run mutants cluster --combined``: a seeded bug for each check of combined runs."""

import re

from streambus_broker.testing import SimulationError
from tests.cluster.combined import CombinedScenario
from tests.cluster.mutant_injection import injected
from tests.support.history import CheckFailedError
from tests.support.seeded_bugs import Mutant

FREQUENT = {
    "aborted transaction": Mutant(
        "aborts-commit", "coordinators.txn.markers", "MarkerSender.send",
        "value.state is State.COMMITTED", "True", "aborted records are read",
    ),
    r"committed transaction .* \[(0, 1|1, 0)\]": Mutant(
        "half-committed", "coordinators.txn.markers", "MarkerSender.send",
        "value.epoch, commit,", "value.epoch, commit and each[2] == 0,",
        "a transaction commits in one partition only",
    ),
    "key .* ends as": Mutant(
        "compacts-the-newest", "log.compaction_filter", "mask_superseded",
        "newest <= offset", "newest < offset", "compaction removes the last value of a key",
    ),
    "compaction moves the end": Mutant(
        "mark-takes-an-offset", "partitions.compaction_marks", "publish_mark",
        "node.state.cluster.level < Feature.MARKS_BESIDE_LOG.level", "True",
        "readers wait at the end",
    ),
    "the link's copy differs": Mutant(
        "copy-loses-its-head", "links.fetcher", "LinkFetcher._append",
        "min(data.log_start_offset, copy.high_watermark)", "copy.high_watermark",
        "a link deletes records that the source still has",
    ),
    "the restored cluster differs": Mutant(
        "restore-skips-a-batch", "backup.restore", "PartitionRestore._chunks",
        "self._end.start_offset)", "self._end.start_offset, 1)", "a restore lacks a first record",
    ),
    "health says": Mutant(
        "always-writable", "streambus_client._health.assessment", "assess_cluster",
        "WRITE not in prevented", "True", "health hides an outage",
    ),
    "the healed cluster's health": Mutant(
        "always-down", "streambus_client._health.assessment", "_check_addresses",
        "member.state == 'fenced' or", "True or", "health raises a false alarm",
    ),
}  # fmt: skip
"""Bugs that most seeds find, by the message of the check that has to fail."""
RARE = {
    "is in sync for partition": Mutant(
        "killed-broker-is-trusted", "controller.election", "mark_unproven",
        "len(record.in_sync) == 1", "True", "a replica that has lost records leads",
    ),
    "has other metadata": Mutant(
        "short-metadata-log-votes", "quorum.vote_floor", "VoteFloor.should_deliver",
        "self._floor is None or", "True or", "committed metadata is lost",
    ),
    "differ|are missing|ends at|follows|on disk": Mutant(
        "own-flags-decide", "controller.settings_resolver", "SettingsResolver.refresh",
        "state.settings, defaults), state.cluster.level",
        "state.settings, defaults) | self.local_defaults, state.cluster.level",
        "one broker's retention flag deletes records",
    ),
}  # fmt: skip
"""Bugs that need a particular fault."""


def first_failure(mutant, message, seeds):
    """The first seed that fails with this message while the bug is injected, or None."""
    with injected(mutant):
        for seed in seeds:
            try:
                CombinedScenario(seed).run()
            except (CheckFailedError, SimulationError, TimeoutError) as error:
                if re.search(message, str(error)):
                    return seed
    return None


def main():
    status = 0
    for message, mutant in (FREQUENT | RARE).items():
        seed = first_failure(mutant, message, range(400))
        print(f"{mutant.name}: {'SURVIVED' if seed is None else f'seed {seed}'}", flush=True)
        if seed is None:
            status = 8
    return status
