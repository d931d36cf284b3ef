"""``hatch run mutants consistency [NAME ...] [--seeds N]``: does the simulation find each bug?"""

import argparse
import contextlib
import itertools
import logging
import re
from typing import TYPE_CHECKING, NamedTuple

from tests.cluster.mutant_injection import injected
from tests.consistency.kafka_workloads import KafkaSends, KafkaTransfers
from tests.consistency.scenario import DAY_MS, ConsistencyScenario
from tests.consistency.workloads import Billing, Commits, Sends, Transfers
from tests.support.history import CheckFailedError
from tests.support.seeded_bugs import Mutant

if TYPE_CHECKING:
    from collections.abc import Callable


class Bug(NamedTuple):
    """Removes every guard against one anomaly.

    Attributes:
        symptom: A pattern for the message of the check that has to fail.
        applies: Whether a seed has drawn what the bug needs; other seeds are skipped.
        changes: The module, function, old text and new text of each `Mutant`.
    """

    symptom: str
    applies: Callable[[ConsistencyScenario], bool]
    changes: list[tuple[str, str, str, str]]


def _runs(*kinds, tiny=""):
    return lambda run: (
        tuple(map(type, run.workers)) == kinds and any(name.endswith(tiny) for name in run.limits)
    )


BUGS = {
    "late-marker": Bug(
        "torn transaction|lost write|failed but stored|uncommitted read", _runs(KafkaTransfers),
        [("coordinators.txn.markers", "MarkerSender.serve", "request.sequence >= 0", "False"),
         ("network.peer_order", "PeerOrder.admit", "other is connection", "True")],
    ),
    "ranges-dropped": Bug(
        "billed twice", _runs(Billing),
        [("streambus_client._consumer.progress", "Progress._ranges", "count + count % 2", "4")],
    ),
    "expiry-by-own-clock": Bug(
        "offset lost", lambda run: run.first_skew_ms > 30 * DAY_MS,
        [("controller.common_time", "ClusterClock.earliest_ms",
          "return self._plausible().earliest_ms", "return self._wall_ms()")],
    ),
    "stamp-by-own-clock": Bug(
        "offset lost", lambda run: run.first_skew_ms < -30 * DAY_MS,
        [("controller.common_time", "ClusterClock.latest_ms", "then.latest_ms + age_ms",
          "self._wall_ms()")],
    ),
    "abort-forgotten": Bug(
        "torn transaction", _runs(Transfers, tiny="KEEP_ABORTED_MS"),
        [("coordinators.txn.state", "lacks_partitions", "value is None", "True")],
    ),
    "producer-forgotten": Bug(
        "stored twice", _runs(Sends, KafkaSends, tiny="broker_max"),
        [("log.producers", "ProducerStates._read_packed", "self._packed.get(producer_id)", "None")],
    ),
    "late-commit": Bug(
        "offset changed", _runs(Commits),
        [("streambus_client._consumer.membership", "claim_offset", "+= 1", "+= 0")],
    ),
}  # fmt: skip


def _applicable_runs(bug):
    for run in map(ConsistencyScenario, itertools.count()):
        if bug.applies(run):
            yield run
        else:
            run.simulation.loop.close()


def first_failure(name, runs_max):
    """The first seed that shows a bug's symptom, with the message; None if there is none."""
    bug = BUGS[name]
    with contextlib.ExitStack() as stack:
        for change in bug.changes:
            stack.enter_context(injected(Mutant(name, *change, bug.symptom)))
        for count, run in enumerate(itertools.islice(_applicable_runs(bug), runs_max), 1):
            try:
                run.run()
            except CheckFailedError as error:
                if re.match(bug.symptom, str(error)):
                    return f"run {count}, seed {run.seed}: {error}"
    return None


def main(arguments: list[str]) -> int:
    """Try all bugs, or those named; 0 if each was found, 8 if not."""
    parser = argparse.ArgumentParser(prog="mutants consistency", description=__doc__)
    parser.add_argument("names", nargs="*", default=BUGS, help=", ".join(BUGS))
    parser.add_argument("--seeds", type=int, default=200, help="the most runs for each")
    options, status = parser.parse_args(arguments), 0
    logging.getLogger("streambus_client").addHandler(logging.NullHandler())
    for name in options.names:
        failure = first_failure(name, options.seeds)
        print(f"{name}: {failure or 'not found'}", flush=True)
        status = status if failure else 8
    return status
