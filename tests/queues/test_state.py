"""`QueueState` against a model with one object per record, with reloads from the stored form."""

from dataclasses import dataclass
from random import Random

import pytest

from streambus_broker.config.scoped import GroupSettings, reset_age_ms
from streambus_broker.coordinators.entries import QueueValue
from streambus_broker.errors import RefusedError
from streambus_broker.network.steps import run_to_completion
from streambus_broker.queues import pages
from streambus_broker.queues.state import DEAD_PAGES_MAX, QueueState, backoff_ms
from streambus_client import Retry
from streambus_protocol import Acknowledgement, QueuePage
from tests.queues.raw import ACCEPT, REJECT, RELEASE, RENEW, RETURN
from tests.support.slices import sliced

LOCK_MS, ATTEMPTS = 500, 4
OWNERS = (object(), object(), object())
START = QueueValue("t", 0, 0, 0).progress


@dataclass
class Job:
    key: int
    due_ms: int
    is_plain: bool  # neither delayed nor redriven, so it keeps its place among its key's records
    failures: int = 0
    is_suspect: bool = False
    owner: object = None
    deadline_ms: int = 0
    outcome: str | None = None


def ack_of(start, stop, kind, delay_ms=-1):
    return Acknowledgement("t", 0, start, stop, kind, 0, delay_ms, None)


class Run:
    def __init__(self, seed):
        self.random, self.now_ms, self.jobs, self.stored = Random(seed), 1000, {}, {}
        self.is_ordered, self.is_tiered = bool(seed % 2), seed >= 30
        self.settings = GroupSettings(
            order="key" if self.is_ordered else "none", lock_duration_ms=LOCK_MS, locks_max=30,
            attempts_max=ATTEMPTS, retry_wait_ms=seed % 3 * 40, dead_letter_topic="dead",
        )  # fmt: skip
        self.state = QueueState(self.settings, START)

    def add(self):
        start = self.state.cursor + self.random.choice((0, 0, 0, 1, 700))
        stop = min(start + self.random.randint(1, 8), (start | 1023) + 1)
        keys = [self.random.randrange(9) * self.is_ordered for _ in range(start, stop)]
        due = [self.random.choice((0, 0, self.now_ms + self.random.randrange(900))) for _ in keys]
        if self.is_tiered and self.random.random() < 0.2:
            self.state.cursor = start
            self.state.pass_unread(stop)
        else:
            self.state.add(start, stop, keys if self.is_ordered else (), due, self.now_ms)
        self.state.cursor = stop
        for offset, key, due_ms in zip(range(start, stop), keys, due, strict=True):
            self.jobs[offset] = Job(key, due_ms, not due_ms)

    def read_passed(self):
        if self.state.table.counts[pages.UNREAD]:
            run = self.state.table.first_unread()[: self.random.randint(1, 8)]
            keys = [self.jobs[at].key for at in run] if self.is_ordered else ()
            due = [self.jobs[at].due_ms for at in run]
            self.state.resolve_unread(run.start, run.stop, keys, due, self.now_ms)

    def fetch(self):
        owner = self.random.choice(OWNERS)
        isolated = self.state.next_range(owner, 6, is_reserved=True)
        if chosen := isolated or self.state.next_range(owner, self.random.randint(1, 6)):
            self.state.acquire(owner, chosen, self.now_ms / 1000)
            for offset in range(chosen.start, chosen.stop):
                job = self.jobs[offset]
                assert (job.owner, job.outcome, job.failures + 1) == (None, None, chosen.attempt)
                assert bool(isolated) == (job.is_suspect and chosen.attempt == ATTEMPTS)
                assert job.due_ms <= self.now_ms
                for at, other in self.jobs.items():
                    if job.key == other.key != 0 and other.outcome in (None, "failed"):
                        assert other.owner is None
                        assert not (at < offset and job.is_plain and other.is_plain)
                job.owner, job.deadline_ms = owner, self.now_ms + LOCK_MS
        return chosen

    def acknowledge(self):
        held = [offset for offset, job in self.jobs.items() if job.owner]
        start, owner = self.random.choice(held or [0]), self.random.choice(OWNERS)
        kind = self.random.choice((ACCEPT, ACCEPT, RELEASE, RELEASE, REJECT, RENEW, RETURN))
        ack = ack_of(start, start + self.random.randint(1, 2), kind, self.random.choice((-1, 300)))
        jobs = [self.jobs.get(offset) for offset in range(ack.start, ack.stop)]
        if not all(job and job.owner == owner for job in jobs):
            with pytest.raises(RefusedError):
                self.state.check_locks(owner, ack)
            return
        self.state.check_locks(owner, ack)
        self.state.acknowledge(ack, self.now_ms / 1000, self.now_ms)
        for job in jobs:
            job.deadline_ms, job.owner = self.now_ms + LOCK_MS, owner if kind == RENEW else None
            if kind in (RELEASE, REJECT):
                job.is_suspect = False
                self.fail(job, ack.delay_ms)
            elif kind == RETURN:
                job.due_ms = self.now_ms + ack.delay_ms
            job.outcome = {ACCEPT: "accepted", REJECT: "failed"}.get(kind, job.outcome)

    def fail(self, job, delay_ms=-1):
        backoff = self.settings.retry_wait_ms * 2**job.failures
        job.owner, job.failures = None, job.failures + 1
        job.due_ms = self.now_ms + (backoff if delay_ms < 0 else delay_ms)
        job.outcome = "failed" if job.failures == ATTEMPTS else None

    def lose(self, job):
        if job.is_suspect or job.failures + 1 < ATTEMPTS:
            self.fail(job)
        job.owner, job.is_suspect = None, job.failures >= 2

    def wait(self):
        self.now_ms += 7 * self.random.randrange(15)  # never exactly at a lock's deadline
        self.state.expire_locks(self.now_ms / 1000, self.now_ms)
        self.state.release_due(self.now_ms)
        for job in self.jobs.values():
            if job.owner and job.deadline_ms <= self.now_ms:
                self.lose(job)

    def disconnect(self):
        self.state.remove_owner(OWNERS[0], self.now_ms, is_clean=False)
        for job in self.jobs.values():
            if job.owner is OWNERS[0]:
                self.lose(job)

    def write_letters(self):
        found = [each.offset for each in self.state.next_failures(1000)]
        assert sorted(found) == [at for at, job in self.jobs.items() if job.outcome == "failed"]
        self.state.finish_failed(found, has_letters=True)
        for offset in found:
            self.jobs[offset].outcome = "dead"

    def redrive(self):
        dead = {at: Job(j.key, 0, False) for at, j in self.jobs.items() if j.outcome == "dead"}
        assert sum(map(self.state.redrive, list(self.state.table.pages))) == len(dead)
        self.jobs |= dead

    def expire(self):
        start = self.random.randint(0, self.state.cursor // 2)
        assert self.state.expire_before(start, self.now_ms)
        for offset, job in self.jobs.items():
            if offset < start and not job.owner and job.outcome not in ("accepted", "forgotten"):
                job.outcome = "forgotten" if job.outcome == "dead" else "expired"

    def store(self):
        if self.is_tiered and self.is_ordered:
            self.state.table.store_keys()
        progress, changed, keys = self.state.take_changes()
        for number, records, timers in changed:
            before = self.stored.pop(number, None)
            if records:
                timers = before.timers if timers is None else timers
                self.stored[number] = QueuePage(number, records, timers)
        self.state.unblock(keys)
        return progress

    def reload(self):
        self.state = state = QueueState(self.settings, self.store())
        for page in sorted(self.stored.values()):
            state.load(page)
        state.release_due(self.now_ms, is_loading=True)
        if self.is_ordered:
            for page in state.table.pages.values() if not self.is_tiered else ():
                page.keys.extend(self.jobs[page.base + slot].key for slot in page.slots)
            run_to_completion(state.restore_order())
        for job in self.jobs.values():
            job.owner, job.is_suspect = None, False

    def check(self):
        outcomes, progress = [job.outcome for job in self.jobs.values()], self.state.progress
        unfinished = [at for at, job in self.jobs.items() if job.outcome in (None, "failed")]
        accepted, lettered, _, expired, redriven = progress.totals
        assert (accepted, expired) == (outcomes.count("accepted"), outcomes.count("expired"))
        assert accepted + lettered + expired - redriven + len(unfinished) == len(outcomes)
        assert sum(self.state.table.counts) == len(unfinished) + outcomes.count("dead")
        assert progress.start_offset == min(unfinished, default=progress.cursor)


@pytest.mark.parametrize("seed", range(sliced(ci=12, full=42)))
def test_state_agrees_with_the_model_and_finishes_every_record(seed):
    run = Run(seed)
    weights = {
        run.add: 6, run.fetch: 30, run.acknowledge: 70, run.wait: 10, run.store: 10,
        run.write_letters: 3, run.disconnect: 2, run.redrive: 1, run.expire: 1, run.reload: 2,
        run.read_passed: 8 * run.is_tiered,
    }  # fmt: skip
    for step in run.random.choices(list(weights), list(weights.values()), k=1000):
        step()
        run.check()
    for _ in range(300):
        for step in (run.read_passed, run.wait, run.write_letters, run.store):
            step()
        while chosen := run.fetch():
            run.state.acknowledge(ack_of(*chosen[:2], ACCEPT), 0, run.now_ms)
            for offset in range(*chosen[:2]):
                run.jobs[offset].outcome, run.jobs[offset].owner = "accepted", None
    run.check()
    assert run.state.progress.start_offset == run.state.cursor


def test_load_drops_records_beyond_a_lowered_cursor():
    state = QueueState(GroupSettings().for_queue("queue"), START)
    state.add(1000, 1024, (), [5] * 24, 0)
    state.add(1024, 1030, (), [3] * 6, 0)
    loaded = QueueState(GroupSettings().for_queue("queue"), START._replace(cursor=1010))
    for page in state.take_changes().pages:
        loaded.load(page)
    assert (loaded.waiting, loaded.table.next_due_ms()) == (10, 5)
    assert loaded.take_changes().pages[1] == (1, b"", b"")


def test_only_the_latest_dead_records_are_kept_for_redrive():
    state = QueueState(GroupSettings().for_queue("queue"), START)
    for offset in range(0, (DEAD_PAGES_MAX + 3) * 1024, 1024):
        state.add(offset, offset + 1, (), (), 0)
        state.acquire("a", state.next_range("a", 1), 0)
        state.acknowledge(ack_of(offset, offset + 1, REJECT), 0, 0)
    assert (state.table.counts[pages.DEAD], min(state.table.pages)) == (DEAD_PAGES_MAX, 3 * 1024)


def test_backoff_equals_that_of_the_client():
    settings = GroupSettings().for_queue("queue")
    for failures in range(1, 256):
        assert backoff_ms(settings, failures) / 1000 == Retry().wait_s(failures)


@pytest.mark.parametrize(
    ("text", "age_ms"),
    [("PT1H", 3_600_000), ("p1dt0.5s", 86_400_500), ("P", None), ("P1DT", None), ("P1M", None)],
)
def test_reset_duration_is_parsed(text, age_ms):
    assert reset_age_ms("by_duration:" + text) == age_ms
