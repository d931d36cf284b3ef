"""Periodic restore tests, which check that a sample of the backup can be restored.

Another process does the work (``commands/rehearsal.py``), so the broker's requests do not wait for
it. That process restores the newest restore point into a temporary broker: all the metadata, and as
many objects as `backup_rehearsal_bytes` allows. These include a range of the coordination log,
which holds the group offsets, if that log has recent entries.
"""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
from typing import TYPE_CHECKING

from streambus_broker.backup.format import STANDING_EVERY
from streambus_broker.errors import BackupError

if TYPE_CHECKING:
    from streambus_broker.partitions.node import Node

CHECK_INTERVAL_S = 60.0
_RETRY_S_MIN, _RETRY_S_MAX = 15.0, 600.0
_TIMEOUT_S = 6 * 3600.0
_VOLUMES_MAX, _PIECES_MAX = 256, 500_000
"""Limits a restore test to about a day of history, because its whole plan is held in memory."""
_CHILD_SCRIPT = """\
import sys
sys.path[:] = sys.argv[2:]
from streambus_broker.commands.rehearsal import main
main(sys.argv[1])
"""


def next_test_delay_s(interval_s: float, failures: int) -> float:
    """Return the delay before the next restore test, after that many consecutive failures.

    Retries back off exponentially: the alert for a transient failure, such as a full disk, clears
    soon, and a damaged backup is not downloaded every minute.
    """
    if not failures:
        return interval_s
    return min(interval_s, _RETRY_S_MAX, _RETRY_S_MIN * (1 << min(failures - 1, 16)))


class RestoreTester:
    """The restore tests of one backup by one controller.

    Args:
        node: This broker.
        url: The backup's folder or bucket.

    Attributes:
        restored_ms: The newest restore point that was restored; -1 for none.
        problem: Why the last restore test has failed; None if it has not.
    """

    def __init__(self, node: Node, url: str) -> None:
        self.restored_ms = -1
        self.problem: str | None = None
        self._node = node
        self._url = url
        self._due_s = 0.0
        self._failures = 0

    async def test_restore_if_due(self) -> None:
        """Restore the newest restore point, unless the last restore test is recent.

        Raises:
            BackupError: The restore has failed.
            OSError: No process can be started.
        """
        config, loop = self._node.config, self._node.loop
        if loop.time() < self._due_s:
            return
        partitions = sum(len(topic.partitions) for topic in self._node.state.topics.values())
        volumes = max(1, min(_VOLUMES_MAX, _PIECES_MAX // STANDING_EVERY // max(1, partitions)))
        folder = _scratch_folder(self._node)
        task = [self._url, config.backup_key, folder, config.backup_rehearsal_bytes, volumes]
        try:
            response = await _run(json.dumps(task))
        finally:
            await delete_scratch_folder(self._node)
        interval_s = config.backup_rehearsal_ms / 1000
        self._failures = 0 if response.isdecimal() else self._failures + 1
        self._due_s = loop.time() + next_test_delay_s(interval_s, self._failures)
        if not self._failures:
            self.restored_ms, self.problem = int(response), None
            return
        self.problem = f"the restore test failed: {response}"
        raise BackupError(self._url, self.problem, "`streambus backup verify` names any damage")


def _scratch_folder(node: Node) -> str:
    return os.path.join(node.config.data_dir, "rehearsal")


async def delete_scratch_folder(node: Node) -> None:
    """Delete the scratch broker's folder: after a test, and at startup in case of a crash."""
    if os.path.isdir(folder := _scratch_folder(node)):  # noqa: ASYNC240 - cheaper than a thread
        import shutil  # loads the compression libraries, which a start does not need

        await asyncio.to_thread(shutil.rmtree, folder, ignore_errors=True)


async def _run(task: str) -> str:
    """Run the subprocess; return its output: the restore point's time, or an error message."""
    with subprocess.Popen(  # noqa: S603, ASYNC220 - this program's own modules; once an hour
        [sys.executable, "-c", _CHILD_SCRIPT, task, *sys.path],
        stdin=subprocess.PIPE,  # the child exits on EOF, even if the broker is killed
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
    ) as process:
        assert process.stdout is not None
        kill_timer = asyncio.get_running_loop().call_later(_TIMEOUT_S, process.kill)
        try:
            response: bytes = await asyncio.to_thread(process.stdout.read)
        finally:
            kill_timer.cancel()
            process.kill()
    return response.decode(errors="replace").strip() or "the process exited without a result"
