"""Batch results, and the state of their records' futures. Pure."""

from __future__ import annotations

from bisect import bisect_right
from contextvars import ContextVar
from itertools import accumulate
from typing import TYPE_CHECKING, Any

from streambus_client._types import RecordMetadata, RecordRange
from streambus_client.errors import ClientError
from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence
    from weakref import WeakSet

    from streambus_client._types import TopicPartition

_new_tuple = tuple.__new__


class Output:
    """The batches that a thread or task has opened since it last finished a consumed record.

    Attributes:
        last: a weak reference to the outcome of the last batch; None if there was no batch.
        failed: the outcomes of the failed batches, while the producer or a future keeps them.
        is_finished: whether the consumed record is finished, so that a failure can only be logged.
    """

    last: Callable[[], Outcome | None] | None = None
    failed: WeakSet[Outcome] | None = None
    is_finished = False


OUTPUT: ContextVar[Output | None] = ContextVar("output", default=None)
LOST_OUTPUT = "a record counts as processed, although a submitted record has failed"


class Part(NamedTuple):
    """The new location of a run of records that moved to another batch.

    Attributes:
        outcome: the outcome of the batch that has them now.
        start: the index of the first moved record in the new batch.
        length: the number of moved records, at least 1.
    """

    outcome: Outcome
    start: int
    length: int


class Outcome:
    """A batch's result, shared by the futures of its records.

    A batch that a broker found too large is divided (KIP-126). A batch whose partition no longer
    exists is redistributed over the remaining partitions. Such a batch completes when all its parts
    have, and each record gets the offset or error of its part.

    Attributes:
        done: whether the batch has completed.
        base_offset: the offset of the first record; -1 before completion, with ``acks=0``, or if
            the batch was split.
        append_time_ms: the timestamp that the broker gave to the records; -1 if it kept theirs.
        partition: the new partition of rerouted records; None if there are none.
        error: the error of the batch, or of its first failed part; None otherwise.
        observed: whether the result was retrieved from a future; an unobserved failure is raised by
            ``flush``.
        batch: the incomplete batch.
        signal: notified on completion or a split; set by the first ``send`` that waits.
        on_failure: called with the batch under the I/O layer's lock, before any thread can see that
            it has failed. An ordinary completion callback would run too late for a ``flush`` that
            is waiting.
    """

    __slots__ = (
        "__weakref__",
        "_callbacks",
        "_parents",
        "_part_starts",
        "_parts",
        "append_time_ms",
        "base_offset",
        "batch",
        "done",
        "error",
        "observed",
        "on_failure",
        "partition",
        "signal",
    )

    def __init__(self) -> None:
        self.done = False
        self.observed = False
        self.batch: Any = None
        self.signal: Any = None
        self.on_failure: Callable[[Any], None] | None = None
        self.base_offset = self.append_time_ms = -1
        self.partition: int | None = None
        self.error: Exception | None = None
        self._callbacks: list[Callable[[], None]] | None = None
        self._parents: tuple[Outcome, ...] = ()
        self._parts: tuple[Part, ...] = ()
        self._part_starts: tuple[int, ...] = ()  # each part's first index in this batch

    def when_done(
        self, callback: Callable[[], None], *, observes: bool = True
    ) -> list[Callable[[], None]]:
        """Register a callback. Unless it ``observes`` the result, ``flush`` raises a failure.

        If the outcome is complete already, the callback is returned, to call without the lock.
        """
        if observes:
            self.observed = True
        if self.done:
            return [callback]
        if self._callbacks is None:
            self._callbacks = []
        self._callbacks.append(callback)
        return []

    def fail(self, error: Exception) -> list[Callable[[], None]]:
        """Complete with an error. Returns callbacks to call without the lock."""
        return self.resolve(-1, error=error)

    def chain(self, parts: Iterable[Part]) -> None:
        """Make this outcome complete once all ``parts`` have completed.

        The parts must still be pending, and together cover every record.
        """
        self._parts = tuple(parts)
        self._part_starts = tuple(accumulate((part.length for part in self._parts[:-1]), initial=0))
        for outcome in dict.fromkeys(part.outcome for part in self._parts):
            outcome._parents += (self,)
        if self.signal is not None:
            self.signal.notify()

    def is_done_or_split(self) -> bool:
        """Whether a ``send`` stops waiting for this batch: it must not wait for other parts."""
        return self.done or bool(self._parts)

    def follow(self, index: int, signal: object) -> tuple[Outcome, int]:
        """Locate a moved send. Its part gets the signal, unless it has one."""
        [(part, index, _)] = self.spans(index)
        part.signal = part.signal or signal
        return part, index

    def spans(self, index: int, count: int = 1) -> Iterator[tuple[Outcome, int, int]]:
        """Locate a range of this batch's records, which may have moved to other batches.

        For each batch that holds some of the records, the result gives its outcome, the index of
        the first such record, and the record count.
        """
        if not self._parts:
            yield self, index, count
            return
        number = bisect_right(self._part_starts, index) - 1
        stop = index + count
        while index < stop:
            part = self._parts[number]
            skipped = index - self._part_starts[number]
            taken = min(part.length - skipped, stop - index)
            yield from part.outcome.spans(part.start + skipped, taken)
            index += taken
            number += 1

    def metadata_of(self, index: int, where: TopicPartition, timestamp_ms: int) -> RecordMetadata:
        """The result of an acknowledged record; its offset is -1 if that is unknown.

        Args:
            index: the record's index in the batch.
            where: the partition that the record was submitted to.
            timestamp_ms: the timestamp that the record was submitted with.
        """
        part = self
        if self._parts:
            [(part, index, _)] = self.spans(index)
        partition = where.partition if part.partition is None else part.partition
        offset = part.base_offset + index if part.base_offset >= 0 else -1
        stored_ms = timestamp_ms if part.append_time_ms < 0 else part.append_time_ms
        return _new_tuple(RecordMetadata, (where.topic, partition, offset, stored_ms))

    def error_of(self, index: int, count: int = 1) -> Exception | None:
        """The error of the first failed record in a run, once that run has completed."""
        if self.error is None and self.done:
            return None
        return combined_error([part.error for part, _, _ in self.spans(index, count)])

    def resolve(
        self, base_offset: int, append_time_ms: int = -1, error: Exception | None = None
    ) -> list[Callable[[], None]]:
        """Complete the batch. Returns callbacks to call without the lock."""
        assert not self.done, "a batch ends once"
        self.base_offset, self.append_time_ms, self.error = base_offset, append_time_ms, error
        if error is not None and self.on_failure is not None:
            self.on_failure(self.batch)
        self.on_failure = self.batch = None  # break the reference cycle with the batch
        self.done = True
        if self.signal is not None:
            self.signal.notify()
        callbacks, self._callbacks = self._callbacks or [], None
        for parent in self._parents:
            if all(part.outcome.done for part in parent._parts):
                errors = [part.outcome.error for part in parent._parts if part.outcome.error]
                callbacks += parent.resolve(-1, error=combined_error(errors))
        return callbacks


def combined_error(results: Sequence[Exception | None]) -> Exception | None:
    """The first error among results, where None is a success; ``maybe_written`` covers them all."""
    first = next(filter(None, results), None)
    if isinstance(first, ClientError):
        written = (each is None or getattr(each, "maybe_written", False) for each in results)
        return first._with_outcome(maybe_written=any(written))
    return first


def ranges_of(runs: Iterable[tuple[Outcome, int, TopicPartition, int]]) -> list[RecordRange]:
    """The ranges of consecutive offsets for completed runs of records, in order.

    Args:
        runs: for each run, its batch's outcome, the index of its first record in the batch, its
            original partition, and its record count.
    """
    return [
        RecordRange(*part.metadata_of(start, where, 0)[:3], length)
        for outcome, index, where, count in runs
        for part, start, length in outcome.spans(index, count)
    ]


Origin = tuple[Outcome, "TopicPartition", int, Any]
"""State shared by futures: batch outcome, partition, timestamp in ms, and completion signal."""


class Submitted:
    """The per-record state shared by the blocking and async future classes.

    Most futures are never inspected. So they are cheap to make: there is no ``__init__``, and all
    futures of one fast path buffer (`Burst`) share one `Origin` tuple.

    Attributes:
        _origin: see `Origin`.
        _index: the record's index in its batch; valid once the batch is sent.
    """

    __slots__ = ("_index", "_origin")

    _index: int
    _origin: Origin

    @property
    def _outcome(self) -> Outcome:
        return self._origin[0]

    @property
    def _ended(self) -> Any:
        return self._origin[3]

    def _metadata(self) -> RecordMetadata:
        """The record's metadata, after successful completion."""
        outcome, where, timestamp_ms, _ = self._origin
        return outcome.metadata_of(self._index, where, timestamp_ms)
