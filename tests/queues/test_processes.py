"""Native and Kafka workers finish the jobs of one partition while workers and brokers are killed.

Every process uses the packages of the interpreter that runs pytest, so this also tests installed
wheels. The evidence is the workers' own journals, and the dead letter topic.
"""

from __future__ import annotations

import json
import sys
import time
from collections import Counter
from contextlib import ExitStack
from dataclasses import dataclass

import pytest

from streambus_client import Consumer, Retry
from streambus_protocol import COORDINATION_TOPIC
from tests.kafka.conftest import Site
from tests.queues import worker
from tests.queues.worker import GROUP, TOPIC
from tests.support.slices import sliced

JOBS = sliced(ci=18_000, full=100_000)
KINDS = ("blocking", "kafka", "async", "kafka") * sliced(ci=1, full=4)
VICTIMS = ("leader", "coordinator", "dead letter leader", *sliced(ci=(), full=["leader"]))
DEAD = "jobs.dead"
RETRY = Retry(6, wait_ms=100, wait_ms_max=400)
POISON = range(7, JOBS, 500)
FAIL_ONCE = range(3, JOBS, 20)
DELAYED = range(0, JOBS, 11)


@dataclass
class Attempt:
    """A job in a worker's journal; ``confirmed_s`` is 0 unless the outcome was confirmed."""

    job: int
    number: int
    succeeds: bool
    started_s: float
    confirmed_s: float = 0


class Worker:
    """A worker process, and its journal so far."""

    def __init__(self, site, kind, index):
        self.kind, self.attempts = kind, []
        self._journal, self._read_bytes, self._latest = site.folder / f"journal-{index}", 0, {}
        self._journal.touch()
        addresses = site.kafka if kind == "kafka" else ",".join(site.native)
        command = sys.executable, "-P", worker.__file__, kind, addresses, str(self._journal)
        self.program = site.start(*command)

    def read(self):
        """Return all attempts. The journal's last line may be incomplete."""
        for line in self._journal.read_bytes()[self._read_bytes :].split(b"\n")[:-1]:
            self._read_bytes += len(line) + 1
            event, at_s, jobs = json.loads(line)
            if event == "started":
                self._latest = {each[0]: Attempt(*each, at_s) for each in jobs}
                self.attempts += self._latest.values()
            else:
                for job in jobs:
                    self._latest[job].confirmed_s = at_s
        return self.attempts


class Scenario:
    """Feeds the queue, and kills processes when the journals show progress."""

    def __init__(self, site):
        self.site, self.due_s = site, {}
        for topic in (TOPIC, DEAD):
            site.admin.create_topic(topic, partitions=1, replication_factor=3)
        site.admin.create_queue(GROUP, TOPIC, retry=RETRY, dead_letters=DEAD)
        self.workers = [Worker(site, kind, index) for index, kind in enumerate(KINDS)]
        site.wait(lambda: len(self.queue().members) == len(KINDS), "all workers have joined")

    def queue(self):
        return self.site.admin.describe_queue(GROUP)

    def feed(self, jobs):
        for job in jobs:
            failures = RETRY.attempts if job in POISON else int(job in FAIL_ONCE)
            delay_ms = 1 + job * 37 % 8_000 if job in DELAYED else None
            self.due_s[job] = (time.time_ns() // 10**6 + (delay_ms or 0)) / 1000
            self.site.producer.submit(TOPIC, b"[%d,%d]" % (job, failures), delay_ms=delay_ms)
        self.site.producer.flush()

    def started(self):
        return len({attempt.job for each in self.workers for attempt in each.read()})

    def wait_started(self, count):
        self.site.wait(lambda: self.started() >= count, f"{count} jobs have started")

    def is_in_sync(self):
        topics = map(self.site.admin.describe_topic, (TOPIC, DEAD, COORDINATION_TOPIC))
        return all(len(each.in_sync) == 3 for topic in topics for each in topic.partitions)

    def broker(self, role):
        if role == "coordinator":
            return self.site.servers[self.site.coordinator_of(GROUP)]
        topic = self.site.admin.describe_topic(TOPIC if role == "leader" else DEAD)
        return self.site.servers[topic.partitions[0].leader]

    def replace_workers(self):
        """Kill the oldest worker of each kind."""
        for kind in worker.KINDS:
            alive = (each for each in self.workers if not each.program.was_ended)
            next(each for each in alive if each.kind == kind).program.kill()
            self.workers.append(Worker(self.site, kind, len(self.workers)))

    def run(self):
        """Each round has its own jobs, so that a slow restart cannot use up the next round's."""
        size = JOBS // len(VICTIMS)
        for first, role in zip(range(0, JOBS, size), VICTIMS, strict=True):
            self.site.wait(self.is_in_sync, "all replicas are in sync")
            self.feed(range(first, first + size))
            self.wait_started(first + size // 10)
            self.replace_workers()
            self.wait_started(first + size // 3)
            (victim := self.broker(role)).kill()
            print(f"killed the {role} after {self.started()} jobs")
            self.wait_started(first + size * 2 // 3)
            victim.start()
        self.wait_started(JOBS)
        self.site.wait(lambda: not self.queue().unfinished, "every job has an outcome")
        for each in self.workers:
            each.program.kill()
        for server in self.site.servers.values():
            server.check()

    def dead_letters(self, count):
        def read():
            with Consumer(self.site.native, DEAD, start="earliest", isolation="committed") as dead:
                batches = dead.batches(until="end")
                return [json.loads(value)[0] for each in batches for value in each.values]

        self.site.wait(lambda: len(read()) >= count, "the letters' commit markers")
        return read()


def check_outcomes(attempts, letters, queue):
    """Each job has one outcome, and the brokers have counted the same."""
    dead = set(letters)
    assert len(dead) == len(letters) == queue.dead_lettered
    assert dead == set(POISON)
    assert {each.job for each in attempts if each.succeeds} == set(range(JOBS)) - dead
    assert {each.job for each in attempts if each.number >= RETRY.attempts} >= dead
    assert max(each.number for each in attempts) == RETRY.attempts
    assert (queue.accepted, queue.given_up, queue.expired) == (JOBS - len(dead), 0, 0)


def check_none_is_early(attempts, due_s):
    """Neither a delay nor a backoff was cut short."""
    assert [each for each in attempts if each.started_s < due_s[each.job]] == []
    retry_s = {
        (each.job, each.number + 1): each.started_s + RETRY.wait_s(each.number)
        for each in attempts
        if each.confirmed_s and not each.succeeds
    }
    assert len(retry_s) > len(FAIL_ONCE) / 2
    # A killed leader may have granted a retry after a failure that it never confirmed. Its
    # successor repeats both attempts, so an unconfirmed retry may follow the first failure.
    first_retry_s = dict(retry_s)
    for each in attempts:
        if (key := (each.job, each.number + 1)) in retry_s:
            first_retry_s[key] = min(first_retry_s[key], each.started_s + RETRY.wait_s(each.number))
    for each in attempts:
        earliest_s = retry_s if each.confirmed_s else first_retry_s
        assert each.started_s >= earliest_s.get((each.job, each.number), 0), each


def check_none_returns(attempts, workers):
    """No job was delivered after its confirmed acceptance, and no confirmed attempt was repeated.

    A slow worker may still start jobs that it fetched from a killed leader. So an attempt counts
    from the start of the worker's latest confirmed one, which proves that its leader was alive.
    """
    confirmed = [each for each in attempts if each.confirmed_s]
    outcomes = Counter((one.job, "accepted" if one.succeeds else one.number) for one in confirmed)
    assert [outcome for outcome, count in outcomes.items() if count > 1] == []
    accepted_s = {each.job: each.confirmed_s for each in confirmed if each.succeeds}
    assert len(accepted_s) > 0.9 * JOBS
    for each in workers:
        connected_s = 0
        for attempt in each.attempts:
            connected_s = attempt.started_s if attempt.confirmed_s else connected_s
            assert connected_s <= accepted_s.get(attempt.job, connected_s), (each.kind, attempt)


@pytest.mark.timeout(1200)
def test_every_job_has_one_outcome_while_workers_and_brokers_are_killed(tmp_path):
    with ExitStack() as stack:
        scenario = Scenario(Site(stack, tmp_path, 3, "--broker-timeout-ms", "6000"))
        scenario.run()
        queue = scenario.queue()
        letters = scenario.dead_letters(queue.dead_lettered)
    workers = scenario.workers
    attempts = [attempt for each in workers for attempt in each.read()]
    shares = Counter(each.kind for each in workers for one in each.attempts if one.confirmed_s)
    print(f"{len(attempts)} attempts; confirmed: {dict(shares)}; {len(letters)} dead letters")
    check_outcomes(attempts, letters, queue)
    check_none_is_early(attempts, scenario.due_s)
    check_none_returns(attempts, workers)
    assert all(shares[kind] > JOBS / 20 for kind in KINDS)
    assert len(attempts) > shares.total(), "the kills have interrupted no job"
