"""One thread that does the non-blocking work of all sender threads.

Switching threads costs more than a small request does. So a sender thread passes a generator to
this loop, and sleeps until the generator returns. The loop works in *rounds*: it resumes every
generator that is ready. Rounds get longer under load, and so requests get larger.

Rules:
    1. A generator never blocks and calls no user code. It returns such work to its own thread, so a
       slow callback, connect or broker does not delay other producers.
    2. The generators of a round advance in lockstep, in small groups. A broker can then handle a
       group's requests together, while the loop prepares those of the next group.
    3. Once a round has lasted `ROUND_S_MAX`, its generators are told to return. Beside a CPU-bound
       thread every system call waits for the GIL, and separate threads can do that concurrently.
    4. Waking takes no lock, and is safe in signal handlers and finalizers.
    5. The thread ends with the last sender thread that has used it.
"""

from __future__ import annotations

import contextlib
import math
import socket
import threading
from collections import deque
from collections.abc import Generator
from typing import Any, TypeAlias, TypeVar

from streambus_client._blocking._signal import SharedThread, wake
from streambus_client._forks import on_fork, reset_if_forked
from streambus_client._interpreter import reentrant_lock
from streambus_client._network.sockets import self_closing_socket
from streambus_client.runtime.clocks import monotonic
from streambus_client.runtime.system import wait_readable

T = TypeVar("T")
Steps: TypeAlias = Generator[tuple[socket.socket | None, float] | None, bool, T]
"""A generator for the loop. It must return if a ``yield`` evaluates to True (rule 3).

It yields a socket and a deadline to wait for data, None and a deadline to wait for `Task.wake`, or
just None to continue later in the same round.
"""

ROUND_S_MAX = 0.1
"""The time after which a round returns its generators to their threads (rule 3)."""
_GROUP_SIZE = 4
"""The number of generators that advance in lockstep (rule 2)."""


class Task:
    """One sender thread's use of the loop. Other threads may only call `wake`."""

    __slots__ = ("_loop", "ended", "outcome", "steps")

    def __init__(self) -> None:
        self._loop: _Loop | None = None
        self.steps: Steps[Any] | None = None
        self.outcome: BaseException | None = None
        self.ended = threading.Lock()
        self.ended.acquire()

    def run(self, steps: Steps[T]) -> T | None:
        """Run a generator in the loop, from its first ``yield`` on.

        Returns:
            The generator's result, or None if the loop cannot start.
        """
        if self._loop is None:
            try:
                self._loop = _shared.acquire()
            except OSError, RuntimeError:  # out of descriptors or threads, or Python is exiting
                return None
        next(steps)
        self.steps = steps
        self._loop.started.append(self)
        self._loop.interrupt()
        self.ended.acquire()
        outcome, self.outcome = self.outcome, None
        assert outcome is not None
        if not isinstance(outcome, StopIteration):
            raise outcome
        result: T = outcome.value
        return result

    def wake(self) -> None:
        """Resume the generator, unless it is waiting for a socket."""
        if self.steps is not None and self._loop is not None:
            self._loop.woken.append(self)
            self._loop.interrupt()

    def close(self) -> None:
        """Stop using the loop."""
        if self._loop is not None:
            _shared.release(self._loop)


class _Loop:
    """The thread and its tasks. Other threads append to a queue, and then call `interrupt`."""

    def __init__(self) -> None:
        self.started: deque[Task] = deque()
        self.woken: deque[Task] = deque()
        self.user_count = 1
        self._sleeping: set[Task] = set()
        self._reading: dict[Task, socket.socket] = {}
        self._deadlines: dict[Task, float] = {}
        self._waiter = threading.Lock()
        self._poll: object = None  # identifies the poll in progress, if any
        self._interrupted_poll: object = None
        self._receiver, self._sender = (
            self_closing_socket(fileno=end.detach()) for end in socket.socketpair()
        )
        self._sender.settimeout(0)
        self.thread = SharedThread(self._run, "streambus-producer-io")

    def interrupt(self) -> None:
        """End the current or next wait."""
        wake(self._waiter)
        poll = self._poll
        if poll is not None and poll is not self._interrupted_poll:
            with contextlib.suppress(OSError):  # closed, or full of earlier wakeups
                self._sender.send(b"\0")
            self._interrupted_poll = poll

    def close_sockets(self) -> None:
        """Close the wakeup sockets."""
        self._sender.close()
        self._receiver.close()

    def _run(self) -> None:
        while self.user_count:
            readable = self._wait()
            reset_if_forked()  # unlike a thread, a greenlet survives a fork
            self._run_round(self._take_ready(readable))
        self.close_sockets()

    def _wait(self) -> list[Task]:
        """Wait for any event; return the tasks whose sockets are readable or closed."""
        self._waiter.acquire(blocking=False)
        self._poll = object() if self._reading else None
        timeout_s = 0.0
        if self.user_count and not self.started and not self.woken:
            timeout_s = max(min(self._deadlines.values(), default=math.inf) - monotonic(), 0)
        if not self._reading:  # a lock is cheaper to wake than a poll
            self._waiter.acquire(timeout=min(timeout_s, threading.TIMEOUT_MAX))
            return []
        fds, wakeup = [each.fileno() for each in self._reading.values()], self._receiver.fileno()
        readable = wait_readable([wakeup, *fds], 0 if -1 in fds else timeout_s)
        self._poll = None
        if wakeup in readable:
            with contextlib.suppress(OSError):  # closed by a fork, which a greenlet survives
                self._receiver.recv(4096)
        readable.add(-1)
        return [task for task, fd in zip(self._reading, fds, strict=True) if fd in readable]

    def _take_ready(self, tasks: list[Task]) -> list[Task]:
        """Add the tasks that were woken, timed out or started, and end the waits of all."""
        while self.woken:
            if (task := self.woken.popleft()) in self._sleeping:
                tasks.append(task)
        now = monotonic()
        tasks += [task for task, deadline in self._deadlines.items() if deadline <= now]
        while self.started:
            tasks.append(self.started.popleft())
        for task in tasks:
            self._sleeping.discard(task)
            self._reading.pop(task, None)
            self._deadlines.pop(task, None)
        return list(dict.fromkeys(tasks))

    def _run_round(self, tasks: list[Task]) -> None:
        late_at = monotonic() + ROUND_S_MAX
        for start in range(0, len(tasks), _GROUP_SIZE):
            self._run_group(tasks[start : start + _GROUP_SIZE], late_at)

    def _run_group(self, tasks: list[Task], late_at: float) -> None:
        for task in tasks:  # the list grows
            assert task.steps is not None
            try:
                wait = task.steps.send(monotonic() > late_at)
            except BaseException as outcome:  # noqa: BLE001 - the task's own thread raises it
                task.steps, task.outcome = None, outcome
                task.ended.release()
                continue
            if wait is None:
                tasks.append(task)
                continue
            source, deadline = wait
            if source is None:
                self._sleeping.add(task)
            else:
                self._reading[task] = source
            if deadline != math.inf:
                self._deadlines[task] = deadline


class _SharedLoop:
    """The reference-counted loop of this process.

    A signal handler or a finalizer may open or close a client within these methods. That can start
    a second loop, which ends with its last user, like the first.
    """

    def __init__(self) -> None:
        self._lock = reentrant_lock()
        self._running: set[_Loop] = set()
        self.loop: _Loop | None = None

    def acquire(self) -> _Loop:
        with self._lock:
            if (loop := self.loop) is not None:
                loop.user_count += 1
                if loop in self._running:
                    return loop
            loop = _Loop()
            loop.thread.start()
            self._running.add(loop)
            self.loop = loop
            return loop

    def release(self, loop: _Loop) -> None:
        with self._lock:
            loop.user_count -= 1
            if loop.user_count or loop not in self._running:
                return
            if loop is self.loop:
                self.loop = None
            self._running.discard(loop)
        loop.interrupt()
        loop.thread.join()

    def reset_after_fork(self) -> None:  # pragma: no cover - a forked child is not measured
        for loop in self._running:
            loop.close_sockets()
        self._lock = reentrant_lock()
        self._running = set()
        self.loop = None


def in_io_loop() -> bool:
    """Whether the caller runs in the loop's thread, as a finalizer may."""
    return isinstance(threading.current_thread(), SharedThread)


_shared = _SharedLoop()
on_fork(_shared.reset_after_fork)
