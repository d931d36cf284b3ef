"""The main program of a child: runs the parent's jobs in its main thread, one at a time."""

from __future__ import annotations

import contextvars
import faulthandler
import logging
import os
import select
import signal
import socket
import sys
import threading
import traceback
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NoReturn

from streambus_client._group.retries import ATTEMPT
from streambus_client._worker.application import Application, describe_load_error
from streambus_client._worker.messages import LENGTH, LOG_FORMAT, Failure, decode, encode

if TYPE_CHECKING:
    import asyncio


def main(channel_fd: int, lifeline_fd: int) -> None:
    """Serve the parent on a socket, until the parent closes it."""
    for fd in (channel_fd, lifeline_fd):
        os.set_inheritable(fd, False)
    _die_with_parent(lifeline_fd)
    _set_up_signals()
    with socket.socket(fileno=channel_fd) as channel, suppress(EOFError, ConnectionError):
        os.register_at_fork(after_in_child=channel.close)
        setup = _receive(channel)
        sys.path.insert(0, os.getcwd())
        try:
            application = Application(setup)
        except BaseException as error:  # noqa: BLE001 - a module may even call sys.exit
            channel.sendall(encode(describe_load_error(error)))
            return
        logging.basicConfig(level=logging.INFO, format=LOG_FORMAT)  # unless the application did
        channel.sendall(encode(application.topics))
        _serve(channel, application)


def _die_with_parent(lifeline_fd: int) -> None:
    """Kill this process group when the parent's end of a pipe closes.

    Linux sends the signal itself, so a handler that holds the GIL cannot delay it. Unlike
    ``PR_SET_PDEATHSIG``, this also ends the handler's subprocesses.
    """
    import fcntl  # not on Windows

    def kill_if_closed(timeout_ms: int | None) -> None:
        poll = select.poll()
        poll.register(lifeline_fd, select.POLLIN)
        if poll.poll(timeout_ms):
            os.killpg(0, signal.SIGKILL)

    if hasattr(fcntl, "F_SETSIG"):
        fcntl.fcntl(lifeline_fd, fcntl.F_SETOWN, -os.getpgrp())
        fcntl.fcntl(lifeline_fd, fcntl.F_SETSIG, signal.SIGKILL)
        fcntl.fcntl(lifeline_fd, fcntl.F_SETFL, os.O_ASYNC)
        kill_if_closed(0)
    else:
        threading.Thread(target=kill_if_closed, args=(None,), daemon=True).start()


def _set_up_signals() -> None:
    """Leave shutdown to the parent: systemd and Heroku signal every process of a service."""

    def ignore(*_: object) -> None:
        """Do nothing. Subprocesses would inherit ``SIG_IGN``."""

    def restore() -> None:
        for number in (signal.SIGINT, signal.SIGTERM):
            if signal.getsignal(number) is ignore:
                signal.signal(number, signal.SIG_DFL)

    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, ignore)
        signal.siginterrupt(number, False)
    os.register_at_fork(after_in_child=restore)
    for number in (signal.SIGTTIN, signal.SIGTTOU):  # a terminal would stop this background group
        signal.signal(number, signal.SIG_IGN)
    faulthandler.enable()
    faulthandler.register(signal.SIGVTALRM, chain=True)  # see `ChildProcess.abort`


def _serve(channel: socket.socket, application: Application) -> None:
    runner: asyncio.Runner | None = None
    pid = os.getpid()
    try:
        while True:
            if runner is not None:
                runner.run(_wait_readable(channel))
            attempt, job = _receive(channel)
            ATTEMPT.set(attempt)
            failure = None
            try:
                if (call := application.call(job)) is not None:
                    runner = runner or _new_runner()
                    runner.run(call, context=contextvars.copy_context())
            except BaseException as error:  # noqa: BLE001 - sys.exit fails only its job, too
                if os.getpid() != pid:
                    _exit_fork(error)
                failure = Failure.of(error)
            if os.getpid() != pid:
                _exit_fork(SystemExit())
            channel.sendall(encode(failure))
    finally:
        if runner is not None:
            runner.close()


def _exit_fork(error: BaseException) -> NoReturn:
    """End a process that a handler forked. Like ``multiprocessing``, skip the child's cleanup."""
    code = 1
    try:
        if isinstance(error, SystemExit) and isinstance(error.code, int | None):
            code = (error.code or 0) & 0xFF
        else:
            traceback.print_exception(error)
        sys.stdout.flush()
    finally:
        os._exit(code)


def _new_runner() -> asyncio.Runner:
    import asyncio  # slow to import

    return asyncio.Runner()


async def _wait_readable(channel: socket.socket) -> None:
    """Keep the event loop running between jobs, for the tasks of connection pools and clients."""
    import asyncio  # slow to import

    loop, readable = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(channel.fileno(), readable.set)
    try:
        await readable.wait()
    finally:
        loop.remove_reader(channel.fileno())


def _receive(channel: socket.socket) -> Any:
    (size,) = LENGTH.unpack(_read(channel, LENGTH.size))
    return decode(_read(channel, size))


def _read(channel: socket.socket, size: int) -> bytes:
    data = b""
    while len(data) < size:
        if not (more := channel.recv(size - len(data), socket.MSG_WAITALL)):
            raise EOFError
        data += more
    return data
