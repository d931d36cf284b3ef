"""The records that a member has delivered to the program, until they finish or return. Pure."""

from __future__ import annotations

import heapq
import math
from enum import Enum, auto
from typing import TYPE_CHECKING

from streambus_client._consumer.progress import UNKNOWN, Committable, Progress
from streambus_client._group.hazards import Hazard, Hazards
from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from streambus_client._consumer.fetcher import Fetcher
    from streambus_client._consumer.membership import Claim, Membership
    from streambus_client._consumer.polled import PolledRecords, PollIteration
    from streambus_client._group.options import GroupOptions
    from streambus_client._types import Record, TopicPartition


class Span(NamedTuple):
    """In-progress records of one partition, from ``start`` to ``stop`` (exclusive)."""

    claim: Claim
    start: int
    stop: int


class LastRead(Enum):
    """What aborts have done to the last read as a whole. Each read starts as `DELIVERED`."""

    DELIVERED = auto()
    HELD = auto()  # its only record was aborted, and stays in progress for a retry or for `done`
    RETURNED = auto()  # its records will be redelivered, so their output must not be written now


_DELIVERED = LastRead.DELIVERED  # set for each record, and an enum's attributes are slow


class Deliveries:
    """Owns the records in progress. The I/O layers hold a lock around each call."""

    def __init__(
        self, membership: Membership, fetcher: Fetcher, options: GroupOptions, hazards: Hazards
    ) -> None:
        self._membership, self._fetcher = membership, fetcher
        self._options, self._hazards = options, hazards
        self.state = _DELIVERED
        self.spans: list[Span] = []
        self.polled: PolledRecords | None = None  # the last read's result, if it was a `poll`
        # The partitions to rewind before the next delivery, each with a heap of aborted offsets.
        self.aborted: dict[Claim, list[int]] = {}
        self.retried: set[Claim] = set()  # their aborted records are not redelivered yet
        # Whether the program has read past unfinished records since its last transaction or commit.
        self.has_passed_records = False

    def finish(self, now: float) -> None:
        """End the records in progress before a read; they are done unless commits are manual."""
        if not self.has_passed_records and self.spans:
            self.has_passed_records = self.has_unfinished()
        while self.spans:
            claim, start, stop = self.spans[0]
            if not self._options.manual:
                self._hazards.check_output()
                claim.progress.mark_done(start, stop)
            claim.end_processing(now)
            del self.spans[0]  # no call in between, at which a signal handler could raise
        self.polled, self.state = None, _DELIVERED

    @property
    def loop(self) -> PollIteration | None:
        """The application's running iteration over the last poll's records, or None."""
        return None if self.polled is None else self.polled.loop

    def count_in_progress(self) -> int:
        """The number of offsets that the records in progress span."""
        return sum(stop - start for _, start, stop in self.spans)

    def claim_in_progress(self, record: Record) -> Claim | None:
        """Return the ownership state of a record's partition; None unless it is in progress."""
        for claim, start, stop in self.spans:
            if start <= record.offset < stop and claim.where == (record.topic, record.partition):
                return claim
        return None

    def has_unfinished(self) -> bool:
        """Whether any record in progress is not marked as done."""
        return any(not each.progress.covers(start, stop) for each, start, stop in self.spans)

    def check_loop(self, hazard: Hazard = Hazard.LOOP_LEFT, *, with_current: bool = False) -> None:
        """Before the last poll is finished as a whole, warn if its loop skipped any records."""
        for record in self.polled.skipped(with_current=with_current) if self.polled else ():
            claim = self.claim_in_progress(record)
            if claim is not None and not claim.progress.is_finished(record.offset):
                self._hazards.report(hazard)
                return

    def mark_aborted(self, spans: Iterable[Span]) -> None:
        """Handle the abort of a transaction that covered only some of the delivered records.

        The program may retry them, go on with other partitions, or leave its loop. So the
        unfinished records are redelivered only when the program polls again.
        """
        for span in self.spans:
            self.aborted.setdefault(span.claim, [])
        for claim, start, _ in spans:
            heapq.heappush(self.aborted.setdefault(claim, []), start)
        if self._options.holds_aborted and (loop := self.loop) is not None:
            loop.continue_while(self._may_process)

    def hold_aborted(self, span: Span) -> None:
        """Keep an aborted transaction's only record in progress, for a retry or for `done`."""
        self.state = LastRead.HELD
        self.mark_aborted([span])
        self.spans.append(span)

    def may_retry(self) -> bool:
        """Whether a transaction can still commit the record of `hold_aborted`."""
        return self._is_held() and all(self._membership.owns(span.claim) for span in self.spans)

    def _is_held(self) -> bool:
        return self.state is LastRead.HELD and self.has_unfinished()

    def _may_process(self, record: Record) -> bool:
        claim = self.claim_in_progress(record)
        return claim is not None and record.offset <= self._first_aborted(claim)

    def _first_aborted(self, claim: Claim) -> float:
        """The lowest aborted offset that is still unfinished; infinite if there is none."""
        offsets = self.aborted.get(claim) if self._options.holds_aborted else None
        while offsets and claim.progress.is_finished(offsets[0]):
            heapq.heappop(offsets)
        return offsets[0] if offsets else math.inf

    def find_overtaken(self, spans: Sequence[Span], *, reads_on: bool = False) -> Claim | None:
        """Find a partition in which a commit of these records would pass an aborted record.

        With ``reads_on``, the commit also covers all later records of every partition.
        """
        for claim in self.aborted:
            if (first := self._first_aborted(claim)) == math.inf:
                continue
            own = [(start, stop) for each, start, stop in spans if each is claim]
            last = math.inf if reads_on else max((stop for _, stop in own), default=0)
            if first < last:
                after = Progress(*claim.progress.after(own))
                if any(at < last and not after.is_finished(at) for at in self.aborted[claim]):
                    return claim
        return None

    def finishes_aborted(self, stored: dict[Claim, Committable]) -> bool:
        """Whether these offsets would finish an aborted record before its redelivery."""
        for claim in self.aborted.keys() & stored.keys():
            covered = filter(Progress(*stored[claim]).is_finished, self.aborted[claim])
            if not all(map(claim.progress.is_finished, covered)):
                return True
        return False

    def rewind_aborted(self, now: float) -> None:
        """After `mark_aborted`, redeliver the unfinished records instead of finishing them."""
        if not self.aborted:
            return
        is_returned = self.count_in_progress() > 1 or self._is_held()
        self.state = LastRead.RETURNED if is_returned else _DELIVERED
        self.retried = {each for each in self.retried if self._membership.owns(each)}
        self.retried.update(claim for claim, offsets in self.aborted.items() if offsets)
        for claim in self.aborted:
            if UNKNOWN < claim.progress.done_to < claim.progress.delivered_to:
                self.redeliver(claim, claim.progress.done_to)
                claim.progress.rewind()
        self.clear(now)
        self.aborted.clear()

    def transfer_in_progress(self, spans: list[Span]) -> None:
        """Move in-progress records to a transaction, atomically with respect to signals."""
        spans[len(spans) :], self.spans = self.spans, []

    def redeliver(self, claim: Claim, offset: int) -> None:
        """Redeliver a partition's records from an offset."""
        reader = self._fetcher.readers.get(claim.where)
        if self._membership.readable_claim(claim.where) is claim and reader is not None:
            self._fetcher.rewind(reader, offset)

    def on_unread(self, positions: dict[TopicPartition, int], now: float) -> None:
        """Undo the delivery of the records from these offsets on, which the fetcher took back."""
        for index, (claim, start, stop) in reversed(list(enumerate(self.spans))):
            if claim.where in positions:
                claim.progress.undo_delivery(positions[claim.where])
                stop = min(stop, positions[claim.where])
            if start < stop:
                self.spans[index] = Span(claim, start, stop)
            else:
                claim.end_processing(now)
                del self.spans[index]  # at once, because an interrupted call is repeated

    def clear(self, now: float) -> None:
        """End the records in progress without finishing them."""
        while self.spans:
            self.spans[-1].claim.end_processing(now)
            del self.spans[-1]

    def forget(self, claim: Claim) -> None:
        """Drop a partition's records after a seek."""
        self.spans = [span for span in self.spans if span.claim is not claim]
        claim.in_progress = 0
        self.aborted.pop(claim, None)
