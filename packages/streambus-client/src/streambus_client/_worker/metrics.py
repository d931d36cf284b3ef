"""A worker's metrics, in Prometheus' text format. Pure."""

from __future__ import annotations

from bisect import bisect_left
from itertools import accumulate
from typing import Any, NamedTuple

from streambus_client._worker.limits import Reason
from streambus_client.runtime.metrics import labels, render

_BUCKETS_S = (0.001, 0.005, 0.025, 0.1, 0.25, 1.0, 2.5, 10.0, 30.0, 120.0, 600.0, 3600.0)
_OUTCOMES = ("returned", "postponed", "raised", "killed")


class QueueStatus(NamedTuple):
    """One consumer's part of the `Status` attributes of the same names."""

    ok: bool
    state: str
    reason: str
    dead_letters: int
    unconfirmed: int
    set_aside: int


class Status(NamedTuple):
    """A worker's present state; the body of its health responses.

    Attributes:
        ok: Whether the worker can take jobs.
        state: ``starting``, ``draining``, or the state of its least healthy consumer.
        reason: An explanation of the state; may be empty.
        processes: The children that have loaded the application.
        busy: The children that run a job.
        busy_s: The age of the oldest running job.
        resident_bytes: The resident memory of all children.
        dead_letters: The records that the worker has given up.
        unconfirmed: The queue records whose acknowledgement has failed.
        set_aside: The jobs that wait for a worker that can run them.
        queues: The `QueueStatus` of each queue, as a dictionary.
    """

    ok: bool
    state: str
    reason: str
    processes: int
    busy: int
    busy_s: float
    resident_bytes: int
    dead_letters: int
    unconfirmed: int
    set_aside: int
    queues: dict[str, dict[str, Any]]


class Counts:
    """The counters of a pool.

    Attributes:
        replacements: The children that have ended, by reason.
    """

    def __init__(self) -> None:
        self.replacements = dict.fromkeys(Reason, 0)
        self._calls = dict.fromkeys(_OUTCOMES, 0)
        self._queue_calls: dict[tuple[str, str], int] = {}
        self._queue_of: dict[str, str] = {}
        self._buckets = [0] * (len(_BUCKETS_S) + 1)
        self._total_s = 0.0

    def set_queues(self, topics: dict[str, list[str]]) -> None:
        """Count the calls of each queue too, given its topics."""
        self._queue_of = {topic: queue for queue, names in topics.items() for topic in names}
        self._queue_calls = {(queue, outcome): 0 for queue in topics for outcome in _OUTCOMES}

    def on_call(self, topic: str, outcome: str, duration_s: float) -> None:
        """Count a call of the handler."""
        self._calls[outcome] += 1
        if queue := self._queue_of.get(topic):
            self._queue_calls[queue, outcome] += 1
        self._buckets[bisect_left(_BUCKETS_S, duration_s)] += 1
        self._total_s += duration_s

    def render(self, status: Status) -> str:
        """Format all metrics."""
        buckets = zip((*_BUCKETS_S, "+Inf"), accumulate(self._buckets), strict=True)
        durations: dict[str, float] = {
            f'_bucket{{le="{bound}"}}': count for bound, count in buckets
        }
        durations |= {"_sum": self._total_s, "_count": sum(self._buckets)}
        calls = {labels(outcome=name): count for name, count in self._calls.items()}
        ended = {labels(reason=name): count for name, count in self.replacements.items()}
        queue_calls = {labels(queue=q, outcome=o): n for (q, o), n in self._queue_calls.items()}

        def by_queue(key: str) -> dict[str, int]:
            return {labels(queue=name): int(each[key]) for name, each in status.queues.items()}

        families = (
            ("ready", "gauge", "1 if the worker can take jobs.", int(status.ok)),
            ("processes", "gauge", "Children that have started.", status.processes),
            ("busy_processes", "gauge", "Children that run a job.", status.busy),
            ("oldest_job_seconds", "gauge", "Age of the oldest running job.", status.busy_s),
            ("resident_bytes", "gauge", "Memory of all children.", status.resident_bytes),
            ("set_aside_jobs", "gauge", "Jobs that this worker cannot run.", status.set_aside),
            ("jobs_total", "counter", "Calls of the handler.", calls),
            ("job_seconds", "histogram", "Duration of the handler's calls.", durations),
            ("replacements_total", "counter", "Children that have ended.", ended),
            ("dead_letters_total", "counter", "Records given up.", status.dead_letters),
            ("unconfirmed_total", "counter", "Failed acknowledgements.", status.unconfirmed),
            ("queue_ready", "gauge", "1 if the worker can read the queue.", by_queue("ok")),
            ("queue_set_aside_jobs", "gauge", "Jobs that it cannot run.", by_queue("set_aside")),
            ("queue_jobs_total", "counter", "Calls of the handler.", queue_calls),
            ("queue_dead_letters_total", "counter", "Records given up.", by_queue("dead_letters")),
        )
        return render("streambus_worker", families)
