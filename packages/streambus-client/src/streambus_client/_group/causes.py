"""Decides whether a worker's failure is caused by its record. Pure.

Only such a failure counts as an attempt, or leads to a dead letter. Any other would repeat for
every record, and move the whole topic to the dead letters.

A missing topic or module is ambiguous, because a record may have named it. A group stops. In a
queue, one job must not stop every worker, so a job is at fault if it fails alone: another job
succeeds after it, and few others have the same error.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from enum import IntEnum
from typing import TYPE_CHECKING

from streambus_client import errors
from streambus_client._group.retries import GiveUp, Postpone, Retry, RetryAfter
from streambus_client._producer.transactions import can_redeliver
from streambus_protocol import ErrorCode

if TYPE_CHECKING:
    from streambus_client._types import Record

OUTAGE_WAIT_S = 1.0
"""The wait after an outage. It need not grow: the failed call has backed off until its deadline."""
_WAIT_S_MIN, _WAIT_S_MAX = 0.5, 30.0
_CALLS_BEFORE_STOP = 3
_SAME_ERRORS_MAX = 10
_CONSECUTIVE_MAX = 100
_REMEMBERED_MAX, _BATCHED_MAX = 1_000, 100_000
_AMBIGUOUS_ERRORS = (ImportError, errors.PartitionNotFoundError, errors.TopicNotFoundError)
_DEPLOYMENT_ERRORS = (
    errors.CertificateRefusedError,
    errors.ClientClosedError,
    errors.NotAllowedError,
    errors.OtherProcessError,
    errors.ProtocolViolationError,
    errors.SchemaRegistryError,
    errors.TopicIsImportingError,
    errors.UnsupportedByBrokerError,
    errors.WrongClusterError,
    errors.WrongGroupKindError,
)


class Cause(IntEnum):
    """The cause of a failure. In an exception group, the highest value decides."""

    RECORD = 0
    OUTAGE = 1
    """The cluster is unavailable for now: handle the record again."""
    AMBIGUOUS = 2
    """The record or the deployment; in a queue, `AmbiguousFailures` decides."""
    DEPLOYMENT = 3
    """Someone must change the program or the cluster: stop."""


def cause_of(error: BaseException, retry: Retry | None) -> Cause:
    """Classify an error, following ``raise ... from`` and exception groups.

    A program overrides the result with ``GiveUp`` or ``RetryAfter``. If ``retry.on`` lists the
    exact class of a deployment error, the program expects it to pass, like an outage.
    """
    listed = () if retry is None else retry.on if isinstance(retry.on, tuple) else (retry.on,)
    cause, pending, seen = Cause.RECORD, [error], set[int]()
    while pending:
        each = pending.pop()
        if id(each) in seen or isinstance(each, GiveUp | RetryAfter | Postpone):
            continue
        seen.add(id(each))
        if can_redeliver(each):
            cause = max(cause, Cause.OUTAGE)
        elif _is_deployment_error(each):
            cause = max(cause, Cause.OUTAGE if type(each) in listed else Cause.DEPLOYMENT)
        elif isinstance(each, _AMBIGUOUS_ERRORS):
            cause = max(cause, Cause.OUTAGE if type(each) in listed else Cause.AMBIGUOUS)
        elif isinstance(each, BaseExceptionGroup):
            pending += each.exceptions
        elif each.__cause__ is not None:
            pending.append(each.__cause__)
    if cause is Cause.AMBIGUOUS and isinstance(error, errors.DecodeError | errors.EncodeError):
        return Cause.DEPLOYMENT  # a codec lacks its library
    return cause


def _is_deployment_error(error: BaseException) -> bool:
    match error:
        case errors.DecodeError():
            return error._is_type_incompatible
        case errors.EncodeError():  # codecs raise TypeError for a class, ValueError for a content
            return error.argument == "value" and isinstance(error.__cause__, TypeError)
        case errors.BrokerError(code=ErrorCode.UNKNOWN_SCHEMA):  # brokers check only the schema id
            return True
    return isinstance(error, _DEPLOYMENT_ERRORS)


@dataclass(slots=True)
class _History:
    first_failed_at: float
    message: str
    calls: int = 0
    fails_alone: bool = False


class AmbiguousFailures:
    """Finds the cause of one run's ambiguous failures, from the outcomes of its other records.

    Attributes:
        success_began_at: When the last successful call began; the workers set it. A call that began
            before a failure proves nothing, because the topic may have been deleted in between.
    """

    def __init__(self) -> None:
        self.success_began_at = -math.inf
        self._records: dict[tuple[str, int, int], _History] = {}
        self._batch_failed_at: dict[tuple[str, int, int], float] = {}

    def decide(
        self, records: list[Record], message: str, now: float, *, others_run: bool
    ) -> tuple[Cause, float]:
        """Return a failure's cause, and the wait in seconds if that is still ambiguous.

        Args:
            records: The records of the call. A batch stays ambiguous, and must be split.
            message: The error's text, which names the topic or module.
            now: The present time.
            others_run: Whether calls for other records are in progress.
        """
        if len(records) > 1:
            if len(self._batch_failed_at) > _BATCHED_MAX:
                self._batch_failed_at.clear()
            for record in records:
                self._batch_failed_at.setdefault(record[:3], now)
            return Cause.AMBIGUOUS, 0.0
        new = _History(self._batch_failed_at.pop(position := records[0][:3], now), message)
        own = self._records[position] = self._records.pop(position, new)
        own.calls += 1
        if len(self._records) > _REMEMBERED_MAX:
            del self._records[next(iter(self._records))]
        known, success_at = self._records.values(), self.success_began_at
        if (
            sum(each.message == message for each in known) >= _SAME_ERRORS_MAX
            or sum(each.first_failed_at > success_at for each in known) >= _CONSECUTIVE_MAX
        ):
            return Cause.DEPLOYMENT, 0.0
        if own.fails_alone:
            return Cause.RECORD, 0.0
        if own.first_failed_at <= success_at:
            own.fails_alone = True  # from its next call on: this one may have preceded a repair
            return Cause.AMBIGUOUS, 0.0
        expects_success = others_run or success_at > -math.inf
        if own.calls >= _CALLS_BEFORE_STOP and not expects_success:
            return Cause.DEPLOYMENT, 0.0
        # Retries go first, so the wait must outgrow them to give other records a turn.
        return Cause.AMBIGUOUS, min(max(now - own.first_failed_at, _WAIT_S_MIN), _WAIT_S_MAX)
