"""The value of a task's record, and its conversion to and from Django's ``TaskResult``.

The value is a JSON object. Workers ignore unknown fields, and set a job of another version aside.
"""

from __future__ import annotations

import inspect
import json
from annotationlib import Format
from datetime import UTC, datetime
from functools import cache, partial
from importlib import import_module
from typing import Any, NamedTuple

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured

from streambus_client._group.retries import GiveUp
from streambus_client.django._api import InvalidTask, base

_VERSION = 1
_signature = cache(partial(inspect.signature, annotation_format=Format.FORWARDREF))


class Message(NamedTuple):
    """One call of a task.

    Attributes:
        id: the id of its ``TaskResult``.
        task: the task's ``module:name``.
        args: the positional arguments.
        kwargs: the keyword arguments.
        fits_signature: whether the sender's undecorated function takes these arguments. If so, a
            worker whose function does not take them has another version of the code.
        backend: the alias of the sender's backend.
        queue_name: Django's name of the queue.
        enqueued_at: the time of the call.
        run_after: the earliest time to run.
        trace: the trace context, if the record passes through an outbox, which has no headers.
    """

    id: str
    task: str
    args: list[Any]
    kwargs: dict[str, Any]
    fits_signature: bool
    backend: str
    queue_name: str
    enqueued_at: datetime
    run_after: datetime | None
    trace: dict[str, str]

    @classmethod
    def of(cls, result: Any) -> Message:
        """Describe a call, unless it would wait forever for a worker that can run it.

        Raises:
            InvalidTask: workers cannot import the task.
            TypeError: the task does not take these arguments.
        """
        task = result.task
        name = f"{task.func.__module__}:{task.func.__qualname__}"
        try:
            _import_task(name)
        except ImportError as error:
            raise InvalidTask(f"{error}; use @task on a function of an importable module") from None
        if problem := _mismatch(result, follow_wrapped=False):
            raise TypeError(f"task {name}: {problem}")
        return cls(
            id=result.id,
            task=name,
            args=result.args,
            kwargs=result.kwargs,
            fits_signature=not _mismatch(result, follow_wrapped=True),
            backend=result.backend,
            queue_name=task.queue_name,
            enqueued_at=result.enqueued_at,
            run_after=task.run_after,
            trace={},
        )

    def to_result(self) -> Any:
        """Find the task in this worker's code.

        Raises:
            ImportError: this version of the code cannot run the call. Queues set such a job aside.
        """
        task = _import_task(self.task)
        try:
            task = task.using(
                priority=0,
                backend=self.backend,
                queue_name=self.queue_name,
                run_after=self.run_after,
            )
        except (InvalidTask, ImproperlyConfigured) as error:
            raise ImportError(f"task {self.task} needs other settings: {error}") from None
        result = new_result(task, self.id, self.args, self.kwargs, self.backend, self.enqueued_at)
        if self.fits_signature and (problem := _mismatch(result, follow_wrapped=True)):
            raise ImportError(f"task {self.task} has other parameters than the sender's: {problem}")
        return result

    def encode(self) -> str:
        """Return the JSON text, which is ASCII."""
        fields = {"version": _VERSION, **self._asdict()}
        return json.dumps(fields, separators=(",", ":"), default=_format_time)

    @classmethod
    def decode(cls, value: bytes | None) -> Message:
        """Parse a record's value.

        Raises:
            GiveUp: the value is not a task.
            ImportError: a later release has written it.
        """
        try:
            fields = json.loads(value or b"")
            if fields["version"] > _VERSION:
                raise ImportError("the task's format needs a later release of StreamBus")
            fields["enqueued_at"] = _parse_time(fields["enqueued_at"])
            if fields["run_after"] is not None:
                fields["run_after"] = _parse_time(fields["run_after"])
            message = cls(*(fields[name] for name in cls._fields))
        except (KeyError, TypeError, ValueError) as error:
            raise GiveUp(f"the record is not a Django task: {error!r}") from None
        match message:
            case (str(), str(), list(), dict(), bool(), str(), str(), _, _, dict()):
                return message
        raise GiveUp("the record is not a Django task: a field has the wrong type")


def new_result(
    task: Any, result_id: str, args: object, kwargs: object, backend: str, enqueued_at: datetime
) -> Any:
    """Return the ``TaskResult`` of a task that has not started. It normalizes the arguments."""
    return base.TaskResult(
        task=task,
        id=result_id,
        status=base.TaskResultStatus.READY,
        enqueued_at=enqueued_at,
        started_at=None,
        last_attempted_at=None,
        finished_at=None,
        args=args,
        kwargs=kwargs,
        backend=backend,
        errors=[],
        worker_ids=[],
    )


def update_result(result: Any, **fields: object) -> None:
    """Set fields of a ``TaskResult``. It is frozen; Django's own backends do the same."""
    for name, value in fields.items():
        object.__setattr__(result, name, value)


def positional_arguments(result: Any) -> list[Any]:
    """Return the arguments for a task's function, after its context if it takes one."""
    context = [base.TaskContext(task_result=result)] if result.task.takes_context else []
    return [*context, *result.args]


def _import_task(name: str) -> Any:
    module, _, path = name.partition(":")
    found = None
    if "__main__" not in module.split("."):  # importing that would run a program
        found = import_module(module)
    for attribute in path.split("."):
        found = getattr(found, attribute, None)
    if not isinstance(found, base.Task):
        raise ImportError(f"there is no task {name}")
    return found


def _mismatch(result: Any, *, follow_wrapped: bool) -> str | None:
    signature = _signature(result.task.func, follow_wrapped=follow_wrapped)
    try:
        signature.bind(*positional_arguments(result), **result.kwargs)
    except TypeError as error:
        return str(error)
    return None


def _format_time(moment: datetime) -> str:
    return moment.astimezone(UTC).isoformat()


def _parse_time(text: str) -> datetime:
    moment = datetime.fromisoformat(text)
    return moment if settings.USE_TZ else moment.astimezone().replace(tzinfo=None)
