"""``hatch run mutants queues --simulate [NAME ...] [--seeds N]``: short runs find each bug."""

import argparse
import logging
import re

from tests.cluster.mutant_injection import injected
from tests.queues.culprits import CulpritScenario
from tests.queues.scenario import QueueScenario
from tests.support.history import CheckFailedError
from tests.support.seeded_bugs import Mutant

_BYSTANDER = "another job died"
MUTANTS = [
    Mutant(
        "foreign-lock-accepted", "queues.locks", "LockTable.holds",
        "lock.owner is not owner", "False", "a record had two locks",
    ),
    Mutant(
        "confirmed-before-commit", "queues.partition", "SharePartition.confirm",
        "return self.writer.flush()", "return SUCCESS", "record returned|attempt was forgotten",
    ),
    Mutant(
        "record-skipped", "queues.scanner", "LogScanner._add",
        "return run.stop", "return header.next_offset", "the totals differ",
    ),
    Mutant(
        "rejection-accepted", "queues.state", "QueueState.acknowledge",
        "== AcknowledgeType.ACCEPT", "in (1, 3)", "a record was skipped",
    ),
    Mutant(
        "delay-shortened", "queues.state", "QueueState._delay",
        "due, sent_ms)", "due - 50, sent_ms)", "delivered before its due time",
    ),
    Mutant(
        "backoff-halved", "queues.state", "QueueState._retry",
        "now_ms + wait_ms", "now_ms + wait_ms // 2", "retried before its due time",
    ),
    Mutant(
        "finished-without-letter", "queues.dead_letters", "DeadLetterWriter.run",
        "self._writer.flush()",
        "self._state.finish_failed([each.offset for each in failures], has_letters=True)",
        "the letters differ",
    ),
    Mutant(
        "letter-repeated", "queues.state_writer", "StateWriter.commit_letters",
        "= offsets", "= offsets[:1]", "the letters differ",
    ),
    Mutant(
        "limit-ignored", "queues.scanner", "LogScanner.scan",
        "self._may_advance()", "True", "limit: the cursor moved on",
    ),
    Mutant(
        "newest-of-key-first", "queues.active_keys", "ActiveKeys.add",
        "behind.append(", "behind.insert(0, ", "order: overtaken",
    ),
    Mutant(
        "aborted-delivered", "queues.scanner", "LogScanner.skips",
        "header.flags & TRANSACTIONAL", "False", "uncommitted records",
    ),
    Mutant(
        "key-stays-blocked", "queues.state", "QueueState.finish_failed",
        "page.keys[index:index + 1]", "()", "no progress",
    ),
    Mutant(
        "shared-crash-is-final", "queues.state", "QueueState._lose",
        "offset not in self._suspects", "False", _BYSTANDER,
    ),
    Mutant(
        "reserved-at-one-broker", "queues.reservations", "Reservations._reserve",
        "self._broker_ids()", "()", _BYSTANDER,
    ),
]  # fmt: skip
"""The ``effect`` of each is a pattern for the message of the check that has to fail."""


def first_failing_seed(mutant, seeds):
    """Find a seed in which the mutant has its effect; None if there is none."""
    with injected(mutant):
        for seed in seeds:
            try:
                is_crash = mutant.effect == _BYSTANDER
                (CulpritScenario(seed) if is_crash else QueueScenario(seed, short=True)).run()
            except CheckFailedError as error:
                if re.search(mutant.effect, str(error)):
                    return seed
    return None


def main(arguments: list[str]) -> int:
    """Try all mutants, or those named; 0 if each was found, 8 if not."""
    by_name = {mutant.name: mutant for mutant in MUTANTS}
    parser = argparse.ArgumentParser(prog="mutants queues", description=__doc__)
    parser.add_argument("names", nargs="*", default=by_name, help=", ".join(by_name))
    parser.add_argument("--seeds", type=int, default=200, help="the most seeds for each")
    options, status = parser.parse_args(arguments), 0
    logging.getLogger("streambus_client").addHandler(logging.NullHandler())
    for name in options.names:
        seed = first_failing_seed(by_name[name], range(options.seeds))
        print(f"{name}: {'not found' if seed is None else f'seed {seed}'}", flush=True)
        status = 8 if seed is None else status
    return status
