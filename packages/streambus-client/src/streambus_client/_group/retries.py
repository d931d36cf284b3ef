"""Decides whether, and when, a handler that raised is called again. Pure."""

from __future__ import annotations

import math
from contextvars import ContextVar
from dataclasses import dataclass

from streambus_client._arguments import validate_duration
from streambus_client.errors import DecodeError, InvalidArgumentError

ATTEMPT: ContextVar[int] = ContextVar("attempt", default=1)
"""The value of `current_attempt`; the caller of a handler sets it."""


def current_attempt() -> int:
    """The number of the calling handler's attempt at its record: 1, then 2 for the first retry.

    The count is kept in memory, so it restarts when the partition moves to another consumer.
    A queue's count is stored by the brokers. Outside a handler it is 1.
    """
    return ATTEMPT.get()


class GiveUp(Exception):  # noqa: N818 - an instruction, like StopIteration
    """Raise this in a handler to skip the remaining retries of its record."""


class RetryAfter(Exception):  # noqa: N818 - an instruction, like StopIteration
    """Raise this in a handler to choose the delay before its record is retried.

    It counts as a failed attempt, unlike ``Postpone``. Without a ``Retry`` policy, the limit is
    five attempts, or a queue's ``attempts_max``.

    Attributes:
        seconds: the delay, 0 or more. ``Retry.wait_ms_max`` does not limit it.
    """

    def __init__(self, seconds: float) -> None:
        self.seconds = _validate_delay(seconds)
        super().__init__(self.seconds)

    def __str__(self) -> str:
        return f"the handler asked for a retry after {self.seconds:g} s"


class Postpone(Exception):  # noqa: N818 - an instruction, like StopIteration
    """Raise this in a handler to get its record again later, without using an attempt.

    It is no failure: ``on_error`` is not called, and no limit applies but the topic's retention.
    The record keeps its place in the order of its key.

    Attributes:
        seconds: the delay, 0 or more.
    """

    def __init__(self, seconds: float) -> None:
        self.seconds = _validate_delay(seconds)
        super().__init__(self.seconds)

    def __str__(self) -> str:
        return f"the handler postponed its record by {self.seconds:g} s"


def _validate_delay(seconds: float) -> float:
    if (seconds := validate_duration("seconds", seconds, zero=True)) == math.inf:
        raise InvalidArgumentError("seconds", "is infinite; raise GiveUp instead")
    return seconds


@dataclass(frozen=True, slots=True)
class Retry:
    """The retry policy for a handler that raises.

    Attributes:
        attempts: the total number of attempts, including the first.
        wait_ms: the delay before the second attempt, doubled after each failure.
        wait_ms_max: the maximum delay.
        on: the exceptions to retry: a class or a tuple of classes, as for ``except``. An exception
            group is retried if all its exceptions are.
    """

    attempts: int = 5
    wait_ms: float = 100
    wait_ms_max: float = 30_000
    on: type[Exception] | tuple[type[Exception], ...] = Exception

    def __post_init__(self) -> None:
        if type(self.attempts) is not int or self.attempts < 1:
            raise InvalidArgumentError("attempts", f"is {self.attempts!r}; use 1 or more")
        wait_ms = validate_duration("wait_ms", self.wait_ms)
        if not validate_duration("wait_ms_max", self.wait_ms_max) >= wait_ms:
            raise InvalidArgumentError("wait_ms_max", "is below wait_ms")
        classes: tuple[object, ...] = self.on if isinstance(self.on, tuple) else (self.on,)
        if not all(isinstance(each, type) and issubclass(each, Exception) for each in classes):
            raise InvalidArgumentError(
                "on", f"is {self.on!r}; use an exception class, or a tuple of them"
            )

    def wait_s(self, failures: int) -> float:
        """How long to wait after this many failures, in seconds."""
        nominal_ms: float = self.wait_ms * 2.0 ** min(failures - 1, 60)
        return min(nominal_ms, self.wait_ms_max) / 1000


_ONLY_ON_REQUEST = Retry(on=())


def postponement_s(error: BaseException) -> float | None:
    """The delay of a `Postpone`, or of an exception group that has nothing else; otherwise None."""
    if isinstance(error, ExceptionGroup):
        delays = [postponement_s(each) for each in error.exceptions]
        return None if None in delays else max(delay or 0.0 for delay in delays)
    return error.seconds if isinstance(error, Postpone) else None


def retry_delay_s(retry: Retry | None, error: BaseException, attempt: int) -> float | None:
    """The seconds to wait after the failure of an attempt (counted from 1); None to give up."""
    retry = retry or _ONLY_ON_REQUEST
    if attempt >= retry.attempts or isinstance(error, GiveUp | DecodeError):
        return None
    if isinstance(error, RetryAfter | Postpone):
        return error.seconds
    if isinstance(error, ExceptionGroup):
        delays = [retry_delay_s(retry, each, attempt) for each in error.exceptions]
        return None if None in delays else max(delay or 0.0 for delay in delays)
    return retry.wait_s(attempt) if isinstance(error, retry.on) else None
