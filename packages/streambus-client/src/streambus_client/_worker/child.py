"""The main program of a child: runs the parent's jobs in its main thread, one at a time."""

from __future__ import annotations

import contextvars
import operator
import os
import socket
import sys
from contextlib import ExitStack, suppress
from typing import Any

from streambus_client._security import Security
from streambus_client._worker.application import Application, describe_load_error
from streambus_client._worker.lifecycle import Lifecycle, create_django_caches
from streambus_client._worker.messages import LENGTH, READ_BYTES, SUCCESS, Report, decode, encode
from streambus_client.runtime.children import die_if_orphaned, die_with_parent, prepare_child
from streambus_client.runtime.logins import LoginHistory
from streambus_client.runtime.system import (
    leave_shutdown_to_parent,
    open_channel,
    readable_waiter,
)


def main(channel_fd: int, lifeline: int) -> None:
    """Serve the parent on a socket, until the parent closes it."""
    die_with_parent(lifeline)
    prepare_child()
    leave_shutdown_to_parent()
    with open_channel(channel_fd) as channel, suppress(EOFError, ConnectionError):
        setup, step = _receive(channel), "import"
        sys.path.insert(0, os.getcwd())
        with ExitStack() as stack:
            try:
                login = LoginHistory(Security.chosen(), has_succeeded=setup.is_replacement)
                stack.enter_context(login.shared())
                lifecycle = Lifecycle(application := Application(setup))
                stack.callback(lifecycle.close)
                step = "lifespan"
                lifecycle.start()
            except BaseException as error:  # noqa: BLE001 - a module may even call sys.exit
                stack.close()  # the parent kills this process after the response
                channel.sendall(encode(describe_load_error(error, step)))
                return
            channel.sendall(encode(application.topics))
            login.has_succeeded = True  # a job comes only after the parent has logged in
            _serve(channel, lifecycle, shares_context=setup.shares_context)
    die_if_orphaned(lifeline)


def _serve(channel: socket.socket, lifecycle: Lifecycle, *, shares_context: bool) -> None:
    wait_for_message = readable_waiter(channel.fileno())
    has_caches = False
    while lifecycle.idle(channel.fileno()):
        # Linux would also wake a blocked `recv` when the parent reads the response.
        wait_for_message()
        message, response = _receive(channel), None
        has_caches = has_caches or create_django_caches()
        run: Any = operator.call if shares_context else contextvars.copy_context().run
        if isinstance(message, Report):
            run(lifecycle.report, message)
        else:
            response = run(lifecycle.run, *message)
        channel.sendall(SUCCESS if response is None else encode(response))


def _receive(channel: socket.socket) -> Any:
    """Read a message, usually in one call. The parent sends no other before the response."""
    data = _read(channel, LENGTH.size, channel.recv(READ_BYTES))
    (size,) = LENGTH.unpack_from(data)
    return decode(_read(channel, size, data[LENGTH.size :]))


def _read(channel: socket.socket, size: int, data: bytes) -> bytes:
    while len(data) < size:
        if not (more := channel.recv(size - len(data), socket.MSG_WAITALL)):
            raise EOFError
        data += more
    return data
