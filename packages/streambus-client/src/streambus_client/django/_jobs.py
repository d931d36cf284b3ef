"""Runs Django's tasks in a worker's child, and sends their signals."""

from __future__ import annotations

import inspect
import os
import socket
import traceback
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import TYPE_CHECKING, Any

from asgiref.sync import sync_to_async
from django.core.cache import close_caches
from django.db import close_old_connections, reset_queries
from django.utils import timezone

from streambus_client import GiveUp, Record, consumer_span, current_attempt
from streambus_client._arguments import check_result
from streambus_client.django._api import base, normalize_json, signals
from streambus_client.django._backend import is_traced
from streambus_client.django._message import Message, positional_arguments, update_result

if TYPE_CHECKING:
    from collections.abc import Awaitable, Iterator

_latest: Any = None
"""The result of this child's latest attempt, for `report_failure`."""


@contextmanager
def connections(_record: Record) -> Iterator[None]:
    """Treat connections as Django does around a request. This must enclose any transaction."""
    close_old_connections()
    try:
        yield
    finally:
        _clean_up()


def _clean_up() -> None:
    close_old_connections()
    close_caches()
    reset_queries()


def run_task(record: Record) -> object:
    """Run a task. An async one is returned, so that it runs on the event loop of the lifespans."""
    global _latest
    message = Message.decode(record.value)
    result = _latest = message.to_result()
    if inspect.iscoroutinefunction(result.task.func):
        return _run_async(result, _outbox_span(record, message))
    with _outbox_span(record, message):
        _start(result)
        value = result.task.call(*positional_arguments(result), **result.kwargs)
        if inspect.isawaitable(value):  # a plain decorator has wrapped an async function
            return _run_async(result, _outbox_span(record, message), value)
        return _succeed(result, value)


async def _run_async(
    result: Any, span: AbstractContextManager[None], call: Awaitable[object] | None = None
) -> object:
    """The async ORM runs in another thread, which has its own connections."""
    await sync_to_async(close_old_connections)()
    try:
        with span:
            if call is None:
                await sync_to_async(_start)(result)
                call = result.task.acall(*positional_arguments(result), **result.kwargs)
            return await sync_to_async(_succeed)(result, await call)
    finally:
        await sync_to_async(_clean_up)()


def report_failure(record: Record, error: BaseException) -> None:
    """Send ``task_finished`` for a task that has no further attempt."""
    try:
        result = Message.decode(record.value).to_result()
    except GiveUp, ImportError:
        return  # the signal needs a task
    if _latest is not None and (_latest.id, _latest.attempts) == (result.id, current_attempt()):
        result = _latest
    else:  # the attempt has died with another child
        result.worker_ids.extend([""] * current_attempt())
    path = f"{type(error).__module__}.{type(error).__qualname__}"
    text = "".join(traceback.format_exception(error))
    result.errors.append(base.TaskError(exception_class_path=path, traceback=text))
    with connections(record):
        try:
            raise error
        except BaseException:  # noqa: BLE001 - receivers read the error from sys.exc_info()
            _finish(result, base.TaskResultStatus.FAILED, None)


def _outbox_span(record: Record, message: Message) -> AbstractContextManager[None]:
    if not (message.trace and is_traced()):
        return nullcontext()
    headers = tuple((name, text.encode()) for name, text in message.trace.items())
    return consumer_span(record._replace(headers=headers))


def _start(result: Any) -> None:
    # Django counts attempts by their workers' ids. The queue stores only their number.
    earlier = [""] * (current_attempt() - 1)
    result.worker_ids.extend([*earlier, f"{socket.gethostname()}:{os.getpid()}"])
    now = timezone.now()
    update_result(
        result, status=base.TaskResultStatus.RUNNING, started_at=now, last_attempted_at=now
    )
    signals.task_started.send(type(result.task.get_backend()), task_result=result)


def _succeed(result: Any, value: object) -> object:
    """Announce a task's success, unless its result cannot be stored; return that result."""
    check_result("task", value)
    if result.task.get_backend().supports_get_result:
        from streambus_client._group.result_format import encode_result, unstorable  # optional

        try:
            value = normalize_json(value)
        except (TypeError, ValueError, RecursionError) as error:
            raise unstorable(error) from None
        encode_result(value)
    _finish(result, base.TaskResultStatus.SUCCESSFUL, value)
    return value


def _finish(result: Any, status: object, value: object) -> None:
    update_result(result, status=status, finished_at=timezone.now(), _return_value=value)
    # A receiver's error is only logged: it must not repeat a task that has succeeded.
    signals.task_finished.send_robust(type(result.task.get_backend()), task_result=result)
