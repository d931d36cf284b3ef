"""The task backend: writes each task to its queue's topic, directly or through an outbox."""

from __future__ import annotations

import os
import re
import sys
import uuid
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.core.exceptions import ImproperlyConfigured
from django.utils import timezone

from streambus_client import Producer, Retry, Security, errors
from streambus_client._addresses import parse_addresses
from streambus_client._cli._registry import BROKERS_VARIABLE
from streambus_client._tracing import load_propagator
from streambus_client.django._api import (
    BaseTaskBackend,
    InvalidTask,
    TaskResultDoesNotExist,
    signals,
)
from streambus_client.django._message import Message, new_result
from streambus_client.django._results import apply_status

if TYPE_CHECKING:
    from streambus_client import Lookup, Record

_OPTIONS: dict[str, tuple[type, ...]] = {
    "BROKERS": (str,),
    "PREFIX": (str,),
    "TIMEOUT": (int, float),
    "RETRY": (Retry,),
    "OUTBOX": (str,),
    "RESULTS": (bool,),
}
_producers: dict[tuple[str, float, bool], Producer] = {}
"""Shared, because Django creates a backend for each thread, and under ASGI for each request."""
_lookups: dict[tuple[str, float, bool], Lookup] = {}
_RESULT_ID = re.compile(r"[0-9a-f]{32}")


class TaskBackend(BaseTaskBackend):  # type: ignore[misc]  # Django has no annotations
    """Enqueues Django's tasks on StreamBus queues. It has no priorities.

    Args:
        alias: the backend's key in the setting ``TASKS``.
        params: its value. The ``OPTIONS`` are ``BROKERS``, ``PREFIX``, ``TIMEOUT``, ``RETRY``,
            ``OUTBOX`` and ``RESULTS``; the guide to Django describes them.

    Raises:
        ImproperlyConfigured: an option is unknown or invalid.
    """

    supports_async_task = True
    supports_defer = True
    supports_get_result = False
    supports_priority = False

    def __init__(self, alias: str, params: dict[str, Any]) -> None:
        super().__init__(alias, params)
        for name, value in self.options.items():
            if name not in _OPTIONS:
                raise self._invalid(name, f"is unknown; the options are {', '.join(_OPTIONS)}")
            if not isinstance(value, _OPTIONS[name]):
                raise self._invalid(name, f"is {value!r}; use a {_OPTIONS[name][-1].__name__}")
        default_brokers = os.environ.get(BROKERS_VARIABLE) or "127.0.0.1:9092"
        self._brokers: str = self.options.get("BROKERS", default_brokers)
        self._prefix: str = self.options.get("PREFIX", "django.")
        self._timeout_s: float = self.options.get("TIMEOUT", 5)
        self._outbox: str | None = self.options.get("OUTBOX")
        self.supports_defer = self._outbox is None
        self.supports_get_result = self.options.get("RESULTS", False)
        if self.supports_get_result and not self.queues:
            raise self._invalid("RESULTS", "needs QUEUES, because a result's id names no queue")
        if not self._timeout_s > 0:
            raise self._invalid("TIMEOUT", "must be a positive number of seconds")
        try:
            parse_addresses(self._brokers)
        except ValueError as error:
            raise self._invalid("BROKERS", f"is invalid: {error}") from None

    def _invalid(self, option: str, problem: str) -> Exception:
        error: Exception = ImproperlyConfigured(f"TASKS[{self.alias!r}]: {option} {problem}")
        return error

    def enqueue(self, task: Any, args: Any, kwargs: Any) -> Any:
        """Store a task durably, or add it to the outbox within the current transaction.

        Returns:
            A ``TaskResult`` with the status ``READY``. Refreshing it needs the option ``RESULTS``.

        Raises:
            InvalidTask: the task needs an unsupported feature, or workers cannot import it.
            TypeError: the arguments are not JSON values, or the task does not take them.
            InvalidDelayError: ``run_after`` is beyond the topic's ``delay_ms_max``.
            ClientError: the brokers did not acknowledge the task within ``TIMEOUT``, or refused
                it. If the error's ``maybe_written`` is set, the task may still run.
        """
        self.validate_task(task)
        result = new_result(task, uuid.uuid4().hex, args, kwargs, self.alias, timezone.now())
        message = Message.of(result)
        if self._outbox is not None:
            self._insert(message)
        else:
            try:
                self._send(message)
            except errors.TopicNotFoundError, errors.InvalidDelayError:
                with suppress(errors.NotAllowedError):  # the second send raises its own error
                    self._create_queue(message.queue_name)
                self._send(message)
        signals.task_enqueued.send(type(self), task_result=result)
        return result

    def get_result(self, result_id: str) -> Any:
        """Find a task by its id. It is ``READY`` until it succeeds or finally fails.

        Raises:
            NotImplementedError: the option ``RESULTS`` is not set.
            TaskResultDoesNotExist: the task is unknown, has expired, or is still in the outbox.
            ImportError: this version of the code does not have the task.
            ClientError: the brokers did not answer within ``TIMEOUT``, or refused the request.
        """
        if not self.supports_get_result:
            raise NotImplementedError(f"TASKS[{self.alias!r}] needs the option RESULTS for this")
        result_id = str(result_id)
        record = self._find_task(result_id) if _RESULT_ID.fullmatch(result_id) else None
        if record is not None:
            status = self._lookup().job(record.topic, result_id)
            if status.state != "unknown":
                result = Message.decode(record.value).to_result()
                apply_status(result, status)
                return result
        raise TaskResultDoesNotExist(result_id)

    def _find_task(self, result_id: str) -> Record | None:
        """Search all queues. One that fails matters only if no other has the task."""
        failures = []
        for name in sorted(self.queues):
            try:
                record = self._lookup().get(self._topic(name), result_id)
            except errors.TopicNotFoundError:  # the first task of a queue creates it
                continue
            except errors.ClientError as error:
                if isinstance(error, errors.NotIndexedError):
                    error.add_note(f"a worker of the queue {name!r} applies RESULTS when it starts")
                failures.append(error)
                continue
            if record is not None:
                return record
        if failures:
            raise failures[0]
        return None

    def _lookup(self) -> Lookup:
        from streambus_client import Lookup  # only results need it

        key = self._brokers, self._timeout_s, is_traced()
        if key not in _lookups:  # no lock, as for the producer
            lookup = Lookup(
                self._brokers,
                request_timeout_ms=self._timeout_s * 1000,
                client_id="streambus-django",
                tracing=is_traced(),
                security=Security.chosen(),
            )
            if _lookups.setdefault(key, lookup) is not lookup:
                lookup.close()
        return _lookups[key]

    def _topic(self, queue_name: str) -> str:
        """The name of both the topic and the StreamBus queue."""
        return ("" if self._outbox is None else "outbox.event.") + self._prefix + queue_name

    def _send(self, message: Message) -> None:
        delay_ms = None
        if message.run_after is not None:
            delay_ms = max(0, message.run_after.timestamp() - timezone.now().timestamp()) * 1000
        topic = self._topic(message.queue_name)
        value = message.encode().encode()
        key = message.id if self.supports_get_result else None
        self._producer().send(topic, value, key=key, delay_ms=delay_ms, timeout=self._timeout_s)

    def _producer(self) -> Producer:
        key = self._brokers, self._timeout_s, is_traced()
        if key not in _producers:  # no lock, which a fork could inherit while it is held
            producer = Producer(
                self._brokers,
                delivery_timeout_ms=self._timeout_s * 1000,
                client_id="streambus-django",
                tracing=is_traced(),
                security=Security.chosen(),
            )
            if _producers.setdefault(key, producer) is not producer:
                producer.close()
        return _producers[key]

    def _insert(self, message: Message) -> None:
        # No broker checks this name in time, and an invalid row stops the outbox for all tasks.
        if not re.fullmatch(r"[a-zA-Z0-9._-]{1,249}", topic := self._topic(message.queue_name)):
            raise InvalidTask(f"{topic!r} is no valid topic name; use only a-z A-Z 0-9 . _ -")
        try:
            model = apps.get_model(self._outbox)
        except LookupError, ValueError:
            raise self._invalid("OUTBOX", "must name an installed model, as APP.MODEL") from None
        if model._meta.get_field("payload").get_internal_type() != "TextField":
            raise self._invalid("OUTBOX", "must name a model whose payload is a TextField")
        if is_traced():
            load_propagator().inject(message.trace)
        model._default_manager.create(
            aggregatetype=self._prefix + message.queue_name,
            aggregateid=message.id,
            payload=message.encode(),
        )

    def _create_queue(self, queue_name: str, *, update: bool = False) -> None:
        """Create a missing queue. With ``update``, apply ``RETRY`` and ``RESULTS`` to any queue."""
        from streambus_client import Admin  # slow to import

        name = self._topic(queue_name)
        retry = self.options.get("RETRY")
        timeout_ms = self._timeout_s * 1000
        security = Security.chosen()
        with Admin(self._brokers, request_timeout_ms=timeout_ms, security=security) as admin:
            try:
                queue = admin.describe_queue(name)
                exists = queue.partition_count > 0
                settings = queue.settings
            except errors.GroupNotFoundError:
                exists = False
                settings = {}
            letters = settings.get("dead_letter_topic") or f"{name}.dead"
            results = None
            if self.supports_get_result and not settings.get("results"):
                results = f"{name}.results"
            if not exists or (update and results):
                admin.create_queue(name, name, retry=retry, dead_letters=letters, results=results)
            elif update and retry is not None:
                admin.create_queue(name, name, retry=retry)


def is_traced() -> bool:
    """Whether the application uses OpenTelemetry."""
    return "opentelemetry.trace" in sys.modules
