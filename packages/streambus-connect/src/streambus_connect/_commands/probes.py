"""Serves a supervisor's health and metrics, on the same paths as ``streambus worker``."""

from __future__ import annotations

import re
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Any

from streambus_client.errors import ClientError
from streambus_client.runtime.probes import listening_in_thread
from streambus_connect._runtime.metrics import render_metrics
from streambus_connect.errors import ConfigError, FatalError

if TYPE_CHECKING:
    from collections.abc import Iterator

    from streambus_connect._runtime.status import Status
    from streambus_connect._runtime.supervisor import Supervisor


def _health(path: str, statuses: list[Status]) -> dict[str, Any]:
    """The port has no login, so responses omit the errors, which may quote records."""
    ok = bool(statuses) and all(x.is_healthy if path == "/health" else x.is_ready for x in statuses)
    tasks = [{"name": each.name, "task": each.task, "state": each.state} for each in statuses]
    return {"ok": ok, "tasks": tasks}


@contextmanager
def serve(address: str, supervisor: Supervisor) -> Iterator[None]:
    """Listen on ``[HOST:]PORT``; the default host is loopback."""
    match = re.fullmatch(r"(?:\[?([\w.:%-]+)\]?:)?([0-9]{1,5})", address, re.ASCII)
    if not match or not 0 < int(match[2]) < 2**16:
        raise ConfigError("--http", f"is {address!r}", remedy="use PORT or HOST:PORT")

    def statuses() -> list[Status]:
        return [each.status for each in supervisor.children]

    server = listening_in_thread(
        (match[1] or "127.0.0.1", int(match[2])),
        lambda path: _health(path, statuses()),
        lambda: render_metrics(statuses()),
    )
    with ExitStack() as stack:
        try:
            stack.enter_context(server)
        except ClientError as error:
            raise FatalError(str(error)) from error
        yield
