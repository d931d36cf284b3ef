"""The blocking consumer's ``transform``; ``_group.transform`` makes its decisions."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from streambus_client._blocking._producer_io import SendingClient
from streambus_client._blocking._transactions import Transaction, new_transaction
from streambus_client._group.retries import ATTEMPT
from streambus_client._group.transform import (
    AbortError,
    TransformCore,
    check_isolation,
    reject_result,
    try_decode,
)
from streambus_client.errors import ClientError, InvalidArgumentError

if TYPE_CHECKING:
    from streambus_client._blocking._member import MemberClient
    from streambus_client._group.workers import Task, Workers


class Transformer:
    """Runs the transactions of one ``transform`` call, in its worker."""

    def __init__(self, consumer: MemberClient, producer: object, workers: Workers) -> None:
        if not isinstance(producer, SendingClient):
            raise InvalidArgumentError("producer", f"is {producer!r}; use a Producer")
        producer._check_open()
        check_isolation(consumer._options)
        self._consumer = consumer
        self._producer = producer
        self._handle = workers.options.handler
        self._clock = consumer._session.clock
        self._core = TransformCore(consumer._require_member().group, workers)

    def __call__(self, first: Task, record: Any) -> bool | Exception:
        """Run a transaction; return its first record's error, or else whether it committed."""
        core = self._core
        if (failure := core.pop_error(first)) is not None:
            return failure
        transaction = new_transaction(self._producer, self._consumer, partial(core.begin, first))
        try:
            with transaction:
                self._fill(transaction, first, record)
        except AbortError:
            pass
        except ClientError as error:
            core.on_commit_failed(error)
        finally:
            with self._consumer._lock:
                core.end(self._clock(), committed=bool(transaction.committed))
        failure = core.pop_error(first)
        return bool(transaction.committed) if failure is None else failure

    def _fill(self, transaction: Transaction, task: Task | None, record: Any) -> None:
        while task is not None and record is not None:
            if ATTEMPT.get() != task.failures + 1:
                ATTEMPT.set(task.failures + 1)
            sends = transaction._calls
            try:
                result = self._handle(record, transaction)
            except Exception as error:  # noqa: BLE001 - user code may raise anything
                self._core.on_failed(task, error, has_sent=transaction._calls > sends)
                return
            if result is not None:
                reject_result(result)
            with self._consumer._lock:
                task = self._core.on_handled(task, self._clock())
            record = try_decode(self._consumer._decoder, task)
