"""Feeds consecutive numbers to a connector, injects failures, and compares what arrives.

The connector runs in the caller's thread, as do ``write`` and ``read``: a task's process also runs
its plugin in the main thread, and a test's database connections may be bound to their thread.
"""

from __future__ import annotations

import errno
import threading
import time
from collections import Counter
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from streambus_client import TopicPartition
from streambus_client.runtime.denials import suppress_denial
from streambus_connect._failure_points import intercepted
from streambus_connect._runtime.checkpoints import checkpoint_topic
from streambus_connect._runtime.cluster import Cluster, retained_offsets
from streambus_connect._runtime.progress import group_offsets
from streambus_connect._runtime.task import Task
from streambus_connect._runtime.worker import run_task

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from streambus_client import Producer
    from streambus_connect._testing.disk import Disk, Image

_ITEMS_PER_STEP = 20
_POLL_S = 0.01


class Crash(BaseException):
    """Ends a task, or a ``write``, without the handling that an ordinary error gets."""


class _StopWhen(threading.Event):
    """A task's request to stop, which polls a condition and shortens the task's backoff."""

    def __init__(self, condition: Callable[[], bool]) -> None:
        super().__init__()
        self._condition, self._poll_at = condition, 0.0
        self.error: Exception | None = None

    def is_set(self) -> bool:
        if not super().is_set() and (began := time.monotonic()) >= self._poll_at:
            try:
                if self._condition():
                    self.set()
            except Exception as error:  # noqa: BLE001 - the task would retry it
                self.error = error
                self.set()
            now = time.monotonic()
            self._poll_at = now + max(now - began, _POLL_S)  # reading a destination can be slow
        return super().is_set()

    def wait(self, timeout: float | None = None) -> bool:  # noqa: ARG002 - it is shortened
        return super().wait(_POLL_S) or self.is_set()


class _UnbatchedCluster(Cluster):
    """Sends each record at once. The brokers otherwise learn of a transaction at its commit."""

    def producer(self, **options: Any) -> Producer:
        return super().producer(batch_bytes_max=1, **options)


class Trial:
    """One crash test of one connector.

    Attributes:
        failed_points: The failure points at which the connector has failed.
    """

    def __init__(
        self,
        task: Task,
        write: Callable[[range], object],
        read: Callable[[], Iterable[int]],
        timeout_s: float,
        *,
        exactly_once: bool = True,
    ) -> None:
        self._task, self._write, self._read = task, write, read
        self._timeout_s, self._exactly_once = timeout_s, exactly_once
        self._count, self._deadline = 0, 0.0
        self._failures: list[str] = []  # since the last items were fed
        self._is_crashed = self._has_disk = False
        self.failed_points: set[str] = set()

    def feed(self) -> None:
        """Add the next items."""
        self._write(range(self._count, self._count + _ITEMS_PER_STEP))
        self._count += _ITEMS_PER_STEP
        self._deadline, self._failures = time.monotonic() + self._timeout_s, []

    def _describe(self, problem: str) -> str:
        return "; ".join([problem, *self._failures])

    def has_all(self, *, may_wait: bool = True) -> bool:
        """Whether all items have arrived. Asserts that none is duplicated or overdue."""
        found, expected = Counter(self._read()), Counter(range(self._count))
        extra, missing = sorted(found - expected), sorted(expected - found)
        assert not (self._exactly_once and extra), self._describe(f"duplicated: {extra[:10]}")
        may_wait = may_wait and time.monotonic() < self._deadline
        assert may_wait or not missing, self._describe(f"missing: {missing[:10]}")
        return not missing

    def _may_arrive(self) -> bool:
        """A record sink's local files must be complete once it has committed all offsets."""
        if self._exactly_once or not self._has_disk:
            return True
        offsets = group_offsets(self._task)
        retained = retained_offsets(self._task.admin, self._task.context.topics[0])
        return any(offsets.get(where, 0) < each.stop for where, each in retained.items())

    def _is_done(self) -> bool:
        if self._is_crashed:
            return True
        if not self.has_all(may_wait=self._may_arrive()):
            return False
        if not self._failures:
            return True
        self.feed()
        return False

    def run(
        self, on_crash: Callable[[], None] = lambda: None, cluster: Cluster | None = None
    ) -> None:
        """Feed items and run the connector, until some have arrived without any failure."""
        self.feed()
        while True:
            task = Task(self._task.connector, cluster or self._task.cluster, self._task.admin)
            task.stopping = stop = _StopWhen(self._is_done)
            with suppress(Crash):
                run_task(task)
            if stop.error:
                raise stop.error
            problem = f"the connector has failed: {task.status.error}"
            assert task.status.state != "failed", self._describe(problem)
            if self._is_crashed:
                self._is_crashed = False
                on_crash()
            elif not self._failures:  # the last commit of a stopping task can fail too
                break
        self.has_all(may_wait=False)

    def _fails_at(self, point: str, visited: set[str], kind: str) -> bool:
        if point in visited:
            return False
        visited.add(point)
        self.failed_points.add(point)
        self._failures.append(f"{kind} {point}")
        self._deadline = time.monotonic() + self._timeout_s
        return True

    def crash_at_each_point(self, disk: Disk | None = None) -> None:
        """End the task once at each point, and start a new one. A disk loses power as well."""
        visited: set[str] = set()
        images: list[Image] = []
        self._has_disk = disk is not None

        def crash(point: str) -> None:
            if self._is_crashed:  # cleanup code and other threads must not commit either
                raise Crash
            if self._fails_at(point, visited, "power loss" if disk else "crash"):
                self._is_crashed = True
                images.extend([disk.image()] if disk else [])
                raise Crash

        with intercepted(crash):
            self.run(lambda: disk.restore(images.pop()) if disk else None)

    def raise_at_each_point(self) -> None:
        """Raise an error once at each point. The task has to recover by itself."""
        visited: set[str] = set()

        def fail(point: str) -> None:
            if self._fails_at(point, visited, "error"):
                raise OSError(errno.EIO, f"the crash test fails {point}")

        with intercepted(fail):
            self.run()

    def abort_a_commit(self) -> None:
        """Make the brokers refuse the commit of a source's records, if the user may."""
        admin, cluster = self._task.admin, self._task.cluster
        own = TopicPartition(checkpoint_topic(self._task.connector.name), 0)
        visited: set[str] = set()

        def abort(point: str) -> None:
            if point != "before commit records":
                return
            with suppress_denial("the test of a commit that the brokers refuse"):
                while not visited:
                    assert time.monotonic() < self._deadline, "the source has no open transaction"
                    time.sleep(_POLL_S)
                    for each in admin.list_transactions():
                        if each.state == "open" and own in each.partitions:
                            admin.abort_transaction(each.transaction_id)
                            self._fails_at(point, visited, "abort")
            visited.add(point)

        with intercepted(abort):
            self.run(cluster=_UnbatchedCluster(cluster.brokers, cluster.security))

    def lose_offset_commits(self) -> None:
        """Take back a record sink's last commits, as if it had crashed before them.

        A `Crash` at the first commit may repeat only one record; this repeats many.
        """
        offsets = group_offsets(self._task)
        self.run()
        self._task.admin.reset_group(self._task.connector.group, offsets)
        self.run()

    def lose_power(self, disk: Disk) -> None:
        """Assert that a stopped sink has synced all that it has written."""
        disk.restore(disk.image())
        self._failures = ["power loss after the last write"]
        self.has_all(may_wait=False)
