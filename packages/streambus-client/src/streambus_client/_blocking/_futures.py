"""Futures of submitted records: light, because there is one for each record."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from streambus_client._arguments import check_function, timeout_of
from streambus_client._producer.outcome import Submitted, ranges_of

if TYPE_CHECKING:
    from collections.abc import Callable

    from streambus_client._blocking._signal import Signal
    from streambus_client._producer.outcome import Outcome
    from streambus_client._types import RecordMetadata, RecordRange, TopicPartition


class SendFuture(Submitted):
    """The outcome of one submitted record. Made by ``Producer.submit``.

    Every future ends: with the record's place, or with the error that kept it from being written.
    """

    __slots__ = ()

    def result(self, timeout: float | None = None) -> RecordMetadata:
        """Wait for the record's place.

        Args:
            timeout: seconds; None waits until it ends, which the delivery deadline bounds.

        Raises:
            TimeoutError: it has not ended in time; its delivery continues.
            ClientError: why the record was not acknowledged.
        """
        error = self.exception(timeout)
        if error is not None:
            raise error
        return self._metadata()

    def exception(self, timeout: float | None = None) -> Exception | None:
        """Wait, and give the error, or None if the record was acknowledged.

        Raises:
            TimeoutError: it has not ended in time.
        """
        wait_for(self._outcome, self._ended, timeout_of(timeout))
        self._outcome.observed = True
        return self._outcome.error_of(self._index)

    def add_done_callback(self, callback: Callable[[SendFuture], object]) -> None:
        """Call ``callback`` with this future when it ends, in the background thread.

        At once, in this thread, if it has ended. A callback must neither block nor raise.

        Raises:
            InvalidArgumentError: the callback is not a plain function.
        """
        check_function("callback", callback)
        with self._ended.lock:
            if not self._outcome.done:
                self._outcome.observed = True
                self._outcome.when_done(lambda: _ignore(callback(self)))
                return
        callback(self)


class SendManyFuture:
    """The outcome of columns that were submitted together. Made by ``submit_many``."""

    __slots__ = ("_done", "_parts")

    def __init__(self, parts: list[tuple[Outcome, int, TopicPartition, int]], done: Signal) -> None:
        self._parts = parts
        self._done = done

    def done(self) -> bool:
        """Whether all records are acknowledged or have failed."""
        return all(outcome.done for outcome, _, _, _ in self._parts)

    def result(self, timeout: float | None = None) -> list[RecordRange]:
        """Wait for the places of all records: runs of consecutive offsets, in submitted order.

        Args:
            timeout: seconds, for all together; None waits until they end.

        Raises:
            TimeoutError: not all have ended in time; their delivery continues.
            ClientError: why the first failed batch was not acknowledged; others may have been.
        """
        error = self.exception(timeout)
        if error is not None:
            raise error
        return ranges_of(self._parts)

    def exception(self, timeout: float | None = None) -> Exception | None:
        """Wait for all, and give the first error, or None if all were acknowledged.

        Raises:
            TimeoutError: not all have ended in time.
        """
        first: Exception | None = None
        timeout = timeout_of(timeout)
        deadline = None if timeout is None else time.monotonic() + timeout
        for outcome, index, _, count in self._parts:
            left_s = None if deadline is None else max(deadline - time.monotonic(), 0.0)
            wait_for(outcome, self._done, left_s)
            outcome.observed = True
            first = first or outcome.error_of(index, count)
        return first


def wait_for(outcome: Outcome, done: Signal, timeout: float | None) -> None:
    """Block until a batch has ended.

    Raises:
        TimeoutError: it has not in time.
    """
    if not outcome.done and not done.wait_for(lambda: outcome.done, timeout):
        raise TimeoutError("the record is not acknowledged yet")


def _ignore(result: object) -> None:
    """Callbacks may return what they like."""
    del result
