"""``manage.py streambus_worker``: runs ``streambus worker`` for the queues in ``TASKS``."""

from __future__ import annotations

import logging
import os
import sys
import time
from typing import TYPE_CHECKING, Any

import typer
from django.conf import settings
from django.core.management import BaseCommand, CommandError
from django.db import connections

from streambus_client import _cli
from streambus_client._cli.commands.worker import worker
from streambus_client.django import TaskBackend
from streambus_client.django._api import task_backends
from streambus_client.errors import ClientError

if TYPE_CHECKING:
    from argparse import ArgumentParser

_CHILD = "streambus_client.django._child"
_FORWARDED = {
    "--processes", "--reload", "--http", "--lifespan", "--wrapper", "--on-final-failure",
    "--time-limit", "--memory-limit", "--child-memory-max", "--child-jobs-max",
    "--child-failures-max", "--start-timeout", "--stop-timeout", "--reload-dir", "--shared-context",
}  # fmt: skip


class Command(BaseCommand):  # type: ignore[misc]  # Django has no annotations
    """Runs tasks until SIGTERM."""

    help = "Run the tasks of the StreamBus backends, in several processes, until SIGTERM."

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Add the selection of queues, and the options of ``streambus worker`` that apply."""
        for name, metavar in ("backend", "ALIAS"), ("queue", "NAME"):
            text = f"Serve only this {name}; repeatable."
            parser.add_argument(f"--{name}", action="append", metavar=metavar, help=text)
        for flag, option in _worker_options().items():
            if option.is_flag:
                parser.add_argument(flag, action="store_true", help=option.help)
            else:
                parser.add_argument(flag, action="append", metavar=option.metavar, help=option.help)

    def handle(self, *_: Any, **options: Any) -> None:
        """Create the missing queues, and run the worker."""
        if not settings.SETTINGS_MODULE:
            raise CommandError("the worker's processes need DJANGO_SETTINGS_MODULE")
        os.environ["DJANGO_SETTINGS_MODULE"] = settings.SETTINGS_MODULE
        queues = _select_queues(_values(options["backend"]), _values(options["queue"]))
        brokers, *others = {backend._brokers for backend, _ in queues}
        if others:
            raise CommandError("the backends have different BROKERS; choose one with --backend")
        arguments = [f"{_CHILD}:run_task", "--brokers", brokers]
        arguments += ["--wrapper", f"{_CHILD}:connections"]
        arguments += ["--on-final-failure", f"{_CHILD}:report_failure"]
        for flag in _worker_options():
            for value in _values(options[flag[2:].replace("-", "_")]):
                arguments.append(flag if value is True else f"{flag}={value}")
        for topic in dict.fromkeys(backend._topic(name) for backend, name in queues):
            arguments += ["--queue", f"{topic}={topic}"]
        connections.close_all()  # system checks may have opened some
        for backend, name in queues:
            self._create_queue(backend, name)
        log = logging.getLogger("streambus_client")
        log.disabled = log.propagate = False  # LOGGING must not hide or repeat the parent's log
        if code := _cli.run(["worker", *arguments]):
            sys.exit(code)

    def _create_queue(self, backend: TaskBackend, name: str) -> None:
        while True:
            try:
                return backend._create_queue(name, update=True)
            except ClientError as error:
                if not error.retriable:
                    raise CommandError(f"cannot set up the queue {name!r}: {error}") from error
                self.stderr.write(f"waiting for the brokers: {error}")
                time.sleep(1)


def _worker_options() -> dict[str, Any]:
    application = typer.Typer()
    application.command()(worker)
    parameters = typer.main.get_command(application).params
    return {each.opts[0]: each for each in parameters if each.opts[0] in _FORWARDED}


def _values(option: object) -> list[Any]:
    """List an option's values. ``call_command`` may pass a single one."""
    if option is None or option is False:
        return []
    return list(option) if isinstance(option, list | tuple) else [option]


def _select_queues(aliases: list[str], names: list[str]) -> list[tuple[TaskBackend, str]]:
    ours = {each.alias: each for each in task_backends.all() if isinstance(each, TaskBackend)}
    if not ours:
        raise CommandError("TASKS has no backend streambus_client.django.TaskBackend")
    queues = []
    for alias in aliases or ours:
        if (backend := ours.get(alias)) is None:
            raise CommandError(f"{alias!r} is not a StreamBus backend; TASKS has {', '.join(ours)}")
        if not (allowed := sorted(backend.queues) or names):  # empty QUEUES allow every name
            raise CommandError(f"the backend {alias!r} lists no QUEUES; pass --queue NAME")
        queues += [(backend, each) for each in allowed if each in (names or allowed)]
    if unknown := set(names) - {name for _, name in queues}:
        raise CommandError(f"no selected backend has {min(unknown)!r} in its QUEUES")
    return queues
