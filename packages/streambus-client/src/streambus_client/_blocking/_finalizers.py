"""Clean-up of unclosed clients: at a fork, at garbage collection, and at exit.

Rules:
    1. A forked child leaves sockets, threads and unfinished records to its parent, and starts
       afresh. A client that was created before the fork works in both parent and child. See
       `_forks` for how a fork is detected.
    2. A client that is garbage collected stops its threads, after they have sent the submitted
       records.
    3. At exit, the program waits up to `EXIT_S` seconds for submitted records to be sent, and
       reports any losses.
"""

from __future__ import annotations

import atexit
import os
import sys
import warnings
import weakref
from typing import Protocol

from streambus_client._blocking._uwsgi import warn_of_missing_options
from streambus_client._forks import on_fork, reset_if_forked
from streambus_client._options import EXIT_S
from streambus_client.runtime.clocks import monotonic


class Connections(Protocol):
    """A client's connections; each closes when it is garbage collected."""

    def has_open_connections(self) -> bool:
        """Whether any connection is open."""


class Threads(Protocol):
    """The interface for stopping a client's background threads and flushing pending records."""

    def request_stop(self) -> None:
        """Stop once all submitted records have completed. Takes no lock."""

    def finish(self, deadline: float) -> None:
        """Send submitted records until the deadline, then report any losses."""


_unfinished: weakref.WeakSet[Threads] = weakref.WeakSet()
_registered_with_multiprocessing = False


def register_finalizer(
    client: object, connections: Connections, threads: Threads | None
) -> weakref.finalize[..., object]:
    """Register a finalizer that shuts down connections and threads when the client is collected."""
    name = type(client).__name__
    finalizer = weakref.finalize(client, _on_collected, name, os.getpid(), connections, threads)
    finalizer.atexit = False
    return finalizer


def register_at_exit(threads: Threads) -> None:
    """Let these threads finish their work before the program ends."""
    global _registered_with_multiprocessing
    warn_of_missing_options()
    _unfinished.add(threads)
    multiprocessing = sys.modules.get("multiprocessing.util")
    if multiprocessing is not None and not _registered_with_multiprocessing:
        _registered_with_multiprocessing = True  # its children drop inherited exit handlers
        multiprocessing.Finalize(None, _at_exit, exitpriority=1)


def _on_collected(name: str, pid: int, connections: Connections, threads: Threads | None) -> None:
    if pid != os.getpid():  # the parent still uses the client
        return
    if threads is not None:
        threads.request_stop()
    if connections.has_open_connections():
        warnings.warn(
            f"a {name} was dropped and not closed: use it in a `with` block, or call close()",
            ResourceWarning,
            stacklevel=2,
        )


def _at_exit() -> None:
    reset_if_forked()
    deadline = monotonic() + EXIT_S
    for each in list(_unfinished):
        each.finish(deadline)


def _after_fork_in_child() -> None:  # pragma: no cover - in a forked child: not measured
    global _registered_with_multiprocessing
    _registered_with_multiprocessing = False
    _unfinished.clear()


atexit.register(_at_exit)
on_fork(_after_fork_in_child)
