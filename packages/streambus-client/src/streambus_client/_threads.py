"""The client's own threads, which are greenlets once gevent or eventlet has patched the program.

A program may patch after it has imported the client, or even created one, as gunicorn's workers do
with ``--preload``. Two rules keep such a client working:

1. The classes of threads, sockets, queues and locks are looked up in their modules when they are
   needed, never at import.
2. No greenlet switch happens under a client's lock, because a lock from before the patch takes all
   greenlets for its owner.
"""

from __future__ import annotations

import _thread
import sys
import threading
from contextvars import Context
from functools import cache, partial
from typing import TYPE_CHECKING, Any, Self

from streambus_client._interpreter import forget_waiters_in_children
from streambus_client.runtime.system import wait_in_steps

if TYPE_CHECKING:
    from collections.abc import Callable

    _Thread = threading.Thread
else:
    _Thread = object  # `BackgroundThread.__new__` adds the base class


class BackgroundThread(_Thread):
    """A daemon thread without its creator's context variables, which Python 3.14 may pass on."""

    def __new__(cls, *_: object) -> Self:
        """Derive from the current ``Thread``; the original never sees a greenlet end."""
        kind: type = cls
        thread: Self = object.__new__(_with_base(kind, threading.Thread))
        return thread

    def __init__(self, target: Callable[[], object], name: str) -> None:
        super().__init__(target=partial(Context().run, target), name=name, daemon=True)
        self._greenlet_ended: threading.Event | None = None

    def start(self) -> None:
        """Start the thread; a greenlet starts later, because waiting for it would be a switch."""
        if is_green():
            self._greenlet_ended = threading.Event()
            # eventlet would mistake a thread's bound method for that thread's body.
            _thread.start_new_thread(partial(super().start), ())
        else:
            forget_waiters_in_children()
            super().start()

    def run(self) -> None:
        """Call the target."""
        try:
            super().run()
        finally:
            if self._greenlet_ended is not None:
                self._greenlet_ended.set()

    def is_alive(self) -> bool:
        """Whether `start` was called, and the target has not returned."""
        if self._greenlet_ended is None:
            return super().is_alive()
        return not self._greenlet_ended.is_set()  # gevent's method would switch

    def join(self, timeout: float | None = None) -> None:
        """Wait until the thread has ended."""
        if self._greenlet_ended is None:
            wait_in_steps(self._has_ended_within, timeout)
        else:
            self._greenlet_ended.wait(timeout)  # eventlet's method may raise at the timeout

    def _has_ended_within(self, timeout_s: float) -> bool:
        super().join(timeout_s)
        return not super().is_alive()


@cache
def _with_base(kind: type, base: type) -> Any:
    return type(kind.__name__, (kind, base), {})


def is_green() -> bool:
    """Whether a thread that starts now is a greenlet."""
    gevent = sys.modules.get("gevent.monkey")
    if gevent is not None and gevent.is_module_patched("threading"):
        return True
    eventlet = sys.modules.get("eventlet.patcher")
    return eventlet is not None and bool(eventlet.is_monkey_patched("thread"))
