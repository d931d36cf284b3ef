"""Futures of submitted records; lightweight, because each record has its own."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_client._arguments import check_function, validate_timeout
from streambus_client._callbacks import run_callbacks
from streambus_client._clock import monotonic
from streambus_client._producer.outcome import Submitted, ranges_of

if TYPE_CHECKING:
    from collections.abc import Callable

    from streambus_client._blocking._signal import Signal
    from streambus_client._producer.outcome import Outcome
    from streambus_client._types import RecordMetadata, RecordRange, TopicPartition


class SendFuture(Submitted):
    """The outcome of one submitted record. Made by ``Producer.submit``.

    Every future completes, with either the record's metadata or an error.
    """

    __slots__ = ()

    def result(self, timeout: float | None = None) -> RecordMetadata:
        """Wait for the record's partition and offset.

        Args:
            timeout: seconds; None waits for completion, at most until the delivery deadline.

        Raises:
            TimeoutError: the record is still pending; its delivery continues.
            ClientError: why the record was not acknowledged.
        """
        error = self.exception(timeout)
        if error is not None:
            raise error
        return self._metadata()

    def exception(self, timeout: float | None = None) -> Exception | None:
        """Wait for completion; return the error, or None if the record was acknowledged.

        Raises:
            TimeoutError: the record is still pending.
        """
        wait_for(self._outcome, self._ended, validate_timeout(timeout))
        self._outcome.observed = True
        return self._outcome.error_of(self._index)

    def add_done_callback(self, callback: Callable[[SendFuture], object]) -> None:
        """Call ``callback`` with this future on completion, in the background thread.

        If the future is already complete, the callback runs immediately in this thread. A callback
        must not block. An ``Exception`` that it raises is logged and ignored.

        Raises:
            InvalidArgumentError: the callback is not a plain function.
        """
        check_function("callback", callback)
        with self._ended.lock:
            due = self._outcome.when_done(lambda: _ignore(callback(self)))
        run_callbacks(due)


class SendManyFuture:
    """A future for all the records of one ``submit_many`` call."""

    __slots__ = ("_done", "_parts")

    def __init__(self, parts: list[tuple[Outcome, int, TopicPartition, int]], done: Signal) -> None:
        self._parts = parts
        self._done = done

    def done(self) -> bool:
        """Whether all records are acknowledged or have failed."""
        return all(outcome.done for outcome, _, _, _ in self._parts)

    def result(self, timeout: float | None = None) -> list[RecordRange]:
        """Wait for all records; return their ranges of consecutive offsets, in submission order.

        Args:
            timeout: the total time limit in seconds; None waits until all records complete.

        Raises:
            TimeoutError: some records are still pending; their delivery continues.
            ClientError: why the first failed batch was not acknowledged; others may have been.
        """
        error = self.exception(timeout)
        if error is not None:
            raise error
        return ranges_of(self._parts)

    def exception(self, timeout: float | None = None) -> Exception | None:
        """Wait for all records; return the first error, or None if all were acknowledged.

        Raises:
            TimeoutError: some records are still pending.
        """
        first: Exception | None = None
        timeout = validate_timeout(timeout)
        deadline = None if timeout is None else monotonic() + timeout
        for outcome, index, _, count in self._parts:
            left_s = None if deadline is None else max(deadline - monotonic(), 0.0)
            wait_for(outcome, self._done, left_s)
            outcome.observed = True
            first = first or outcome.error_of(index, count)
        return first


def wait_for(outcome: Outcome, done: Signal, timeout: float | None) -> None:
    """Block until a batch has completed.

    Raises:
        TimeoutError: the batch is still pending.
    """
    if not outcome.done and not done.wait_for(lambda: outcome.done, timeout):
        raise TimeoutError("the record is not acknowledged yet")


def _ignore(result: object) -> None:
    """Discard a callback's return value."""
    del result
