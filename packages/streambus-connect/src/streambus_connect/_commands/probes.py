"""Serves a supervisor's health and metrics, on the same paths as ``streambus worker``."""

from __future__ import annotations

import json
import re
import socket
import threading
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer
from typing import TYPE_CHECKING

from streambus_connect._runtime.metrics import render_metrics
from streambus_connect.errors import ConfigError, FatalError

if TYPE_CHECKING:
    from collections.abc import Iterator

    from streambus_connect._runtime.status import Status
    from streambus_connect._runtime.supervisor import Supervisor


def _respond(path: str, statuses: list[Status]) -> tuple[int, str, str]:
    """The port has no login, so responses omit the errors, which may quote records."""
    if path == "/metrics":
        return 200, "text/plain; version=0.0.4", render_metrics(statuses)
    if path not in ("/health", "/health/ready", "/health/live"):
        return 404, "text/plain", "use /health/live, /health/ready or /metrics\n"
    ok = bool(statuses) and all(x.is_healthy if path == "/health" else x.is_ready for x in statuses)
    tasks = [{"name": each.name, "task": each.task, "state": each.state} for each in statuses]
    code = 200 if ok or path == "/health/live" else 503
    return code, "application/json", json.dumps({"ok": ok, "tasks": tasks}) + "\n"


@contextmanager
def serve(address: str, supervisor: Supervisor) -> Iterator[None]:
    """Listen on ``[HOST:]PORT``; the default host is loopback."""
    match = re.fullmatch(r"(?:\[?([\w.:%-]+)\]?:)?([0-9]{1,5})", address, re.ASCII)
    if not match or not 0 < int(match[2]) < 2**16:
        raise ConfigError("--http", f"is {address!r}; use PORT or HOST:PORT")
    host = match[1] or "127.0.0.1"

    class Handler(BaseHTTPRequestHandler):
        timeout = 5

        def handle(self) -> None:
            with suppress(OSError):
                super().handle()

        def do_GET(self) -> None:
            statuses = [each.status for each in supervisor.children]
            code, kind, body = _respond(self.path.partition("?")[0], statuses)
            self.send_response(code)
            self.send_header("Content-Type", kind)
            self.end_headers()
            self.wfile.write(body.encode() if self.command == "GET" else b"")

        do_HEAD = do_GET  # noqa: N815 - the base class looks for this name

        def log_message(self, *_: object) -> None:
            """Log no requests."""

    class Server(ThreadingTCPServer):
        address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        allow_reuse_address = daemon_threads = True

    try:
        server = Server((host, int(match[2])), Handler)
    except OSError as error:
        raise FatalError(f"cannot serve HTTP on {address}: {error.strerror}") from error
    with server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield
        finally:
            server.shutdown()
