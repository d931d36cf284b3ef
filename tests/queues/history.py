"""The observations of a queue's clients, and the invariants that follow from them.

A request takes effect between its send and its response, so each check uses the bound that favours
the broker. Times are the simulation's true wall clock.
"""

import math
from collections import Counter, defaultdict
from dataclasses import dataclass
from itertools import combinations, permutations

from streambus_protocol import DELIVER_AT_HEADER, AcknowledgeType
from tests.queues.raw import ACCEPT, REJECT, RELEASE, RENEW, RETURN, Job
from tests.support.history import CheckFailedError


@dataclass
class Delivery:
    """One record at one member.

    Attributes:
        asked_ms: The fetch was sent no earlier.
        held_ms: When the member sent the latest acknowledgement that was confirmed.
        ending: The acknowledgement that may have ended the lock.
        confirmed_ms: When ``ending`` was confirmed.
        reclaims: Whether the member may have lost the lock, and reclaimed it to acknowledge.
    """

    member: str
    partition: int
    job: Job
    asked_ms: int
    received_ms: int
    held_ms: int = 0
    ending: AcknowledgeType | None = None
    delay_ms: int = -1
    confirmed_ms: float = math.inf
    reclaims: bool = False

    def confirm(self, kind, sent_ms, now_ms):
        self.held_ms = sent_ms
        if kind != RENEW:
            self.confirmed_ms = now_ms

    def has_confirmed(self, kind):
        return self.ending == kind and self.confirmed_ms < math.inf

    def follows(self, other):
        """Whether this lock certainly existed after the other was granted."""
        return max(self.asked_ms, self.held_ms) > other.received_ms

    def follows_end_of(self, other):
        """Whether this lock certainly existed after the other's confirmed ending, if it has one."""
        return max(self.asked_ms, self.held_ms) > other.granted_ms

    @property
    def granted_ms(self):
        """The lock that the member acknowledged was granted no later."""
        return self.confirmed_ms if self.reclaims and self.held_ms else self.received_ms


def require(condition, invariant, *evidence):
    if not condition:
        raise CheckFailedError("\n".join(map(str, (invariant, *evidence))))


class QueueHistory:
    """Collects and checks deliveries. Each record has a unique value.

    Attributes:
        aborted: The values that were sent in transactions that never tried to commit.
        redriven_ms: When the first redrive was requested.
    """

    def __init__(self, settings):
        self.settings = settings
        self.deliveries = defaultdict(list)
        self.aborted = set()
        self._uncommitted = []
        self.redriven_ms = math.inf

    def add(self, delivery):
        job = delivery.job
        if job.value in self.aborted:
            self._uncommitted.append(delivery)
        self.deliveries[delivery.partition, job.offset, job.value].append(delivery)
        return delivery

    def of(self, record):
        return self.deliveries[record.partition, record.offset, record.value]

    def check_deliveries(self, records, *, has_true_clocks):
        """Check locks, acknowledgements, times and order, given the committed log."""
        require(not self._uncommitted, "uncommitted records were delivered", *self._uncommitted)
        by_key = defaultdict(list)
        for record in records:
            due_ms = int(record.header(DELIVER_AT_HEADER) or 0)
            for each in self.of(record):
                require(each.received_ms >= due_ms, "delivered before its due time", due_ms, each)
                require(
                    each.job.attempt <= self.settings["attempts_max"], "too many attempts", each
                )
            for one, other in permutations(self.of(record), 2):
                require(not _overlap(one, other), "a record had two locks", one, other)
                if other.follows_end_of(one):
                    self._check_redelivery(one, other, has_true_clocks=has_true_clocks)
            if record.key and self.settings["order"] == "key":
                by_key[record.partition, record.key].append((due_ms, self.of(record)))
        for same_key in by_key.values():
            for (due_ms, earlier), (_, later) in combinations(same_key, 2):
                self._check_order(earlier, later, is_delayed=bool(due_ms))

    def _check_redelivery(self, first, again, *, has_true_clocks):
        pair = first, again
        require(not first.has_confirmed(ACCEPT), "an accepted record returned", *pair)
        if again.granted_ms >= self.redriven_ms:
            return
        require(not first.has_confirmed(REJECT), "a rejected record returned", *pair)
        may_be_late = (
            again.reclaims and again.ending == ACCEPT and again.asked_ms <= first.granted_ms
        )
        if (
            first.has_confirmed(RETURN)
            and first.delay_ms > 0
            and has_true_clocks
            and not may_be_late
        ):
            due_ms = first.held_ms + first.delay_ms
            require(again.granted_ms >= due_ms, "a postponed record came early", due_ms, *pair)
        if first.has_confirmed(RELEASE) and not may_be_late:
            require(again.job.attempt > first.job.attempt, "an attempt was forgotten", *pair)
            backoff_ms = self.settings["retry_wait_ms"] << first.job.attempt - 1
            due_ms = first.held_ms + (backoff_ms if first.delay_ms < 0 else first.delay_ms)
            if has_true_clocks:
                require(again.received_ms >= due_ms, "retried before its due time", due_ms, *pair)

    def _check_order(self, earlier, later, *, is_delayed):
        for one in earlier:
            keeps_place = not is_delayed and one.granted_ms < self.redriven_ms
            for other in later:
                is_shared = _overlap(one, other) or _overlap(other, one)
                require(not is_shared, "order: a key had two locks", one, other)
                require(not (keeps_place and one.follows(other)), "order: overtaken", one, other)

    def check_outcomes(self, records, letters, queue):
        """Check that each record has ended once, when the queue has no unfinished records."""
        dead = queue.dead_lettered + queue.given_up - queue.redriven
        expected = len(records) - queue.accepted
        require(dead == queue.dead == expected, "the totals differ", len(records), queue)
        require(len(letters) == queue.dead_lettered, "the letters differ", len(letters), queue)
        counts = Counter(each.value for each in letters)
        for record in records:
            seen, count = self.of(record), counts[record.value]
            may_be_dead = queue.dead and (count or not self.settings["dead_letter_topic"])
            may_be_accepted = any(each.ending == ACCEPT for each in seen)
            require(may_be_dead or may_be_accepted, "a record was skipped", record, *seen)
            if not queue.redriven:
                ends = count + sum(each.has_confirmed(ACCEPT) for each in seen)
                require(ends <= 1, "a record ended twice", record, *seen)
            if self.settings["dead_letter_topic"]:
                rejections = sum(each.has_confirmed(REJECT) for each in seen)
                require(count >= rejections, "a letter is missing", record, *seen)


def _overlap(one, other):
    """Whether the other lock certainly existed while the first was valid."""
    return other.follows_end_of(one) and other.granted_ms < one.held_ms
