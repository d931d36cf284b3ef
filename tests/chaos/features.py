"""Compaction, links and backup, all running during the faults, and verified at the end.

A single broker is the second site. It copies the cluster's topics, and the cluster copies one topic
from it. So the faults hit both ends of a link.
"""

from __future__ import annotations

import itertools
import os
import subprocess
import sys
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from streambus_broker.demo.server import ServerProcess
from streambus_client import Admin, Producer, Security
from streambus_client.errors import ClientError
from tests.chaos import logs, pinned
from tests.chaos.copiers import COPIES
from tests.chaos.ledger import JOURNAL, STATE, Ledger
from tests.chaos.load import TOPIC
from tests.chaos.security import PLAIN, PROFILE
from tests.chaos.tools import DIES_WITH_PARENT

if TYPE_CHECKING:
    import threading

    from tests.chaos.brokers import Brokers

_LINK, _INBOUND = "chaos", "inbound"
_OUTBOUND = (TOPIC, pinned.TOPIC, COPIES, JOURNAL, STATE)
_CAUGHT_UP_S_MAX = 90.0
_SETUP_MS_MAX = 300_000


class Features:
    """Sets up and verifies the ledger, the links and the backup.

    Args:
        brokers: The cluster's operator.
        directory: Holds the backup, the second site and the restored broker.
        host: An address of this process that the brokers can reach.

    Attributes:
        ledger: The transactions on a compacted topic.
        totals: How much each verification covered.
    """

    def __init__(self, brokers: Brokers, directory: Path, host: str) -> None:
        self.ledger = Ledger()
        self.totals: Counter[str] = Counter()
        self._brokers = brokers
        self._address = brokers.address
        self._backup = directory / "backup"
        flags = "--insecure", "--link-profiles", str(directory), "--retention-check-ms", "5000"
        self._site = ServerProcess(str(directory / "site"), f"{host}:0", flags, DIES_WITH_PARENT)
        self._restored = ServerProcess(str(directory / "restored"), prefix=DIES_WITH_PARENT)

    def start(self) -> None:
        """Create the topics and both links, and start the backup."""
        self._site.start()
        self._backup.mkdir(mode=0o700)
        self._brokers.ask(Ledger.create_topics)
        security = Security.chosen()
        profile = "" if security is None else Path(os.environ[PROFILE]).name
        with Admin(self._site.address, request_timeout_ms=_SETUP_MS_MAX) as site:
            site.create_topic(_INBOUND, partitions=1)
            site.create_link(_LINK, self._address, topics=_OUTBOUND, profile=profile)
        with Admin(self._address, request_timeout_ms=_SETUP_MS_MAX, security=security) as admin:
            admin.create_link(_LINK, self._site.address, topics=_INBOUND)
            admin.start_backup(str(self._backup))

    def feed(self, _address: str, stop: threading.Event) -> None:
        """Write to the second site until told to stop."""
        numbers = itertools.count()
        with Producer(self._site.address, acks="all") as producer:
            while not stop.wait(0.5):
                with suppress(ClientError):
                    producer.send(_INBOUND, b"%d" % next(numbers))

    def verify_ledger(self) -> list[str]:
        """Check that compaction ran, and that transactions and last values are right."""
        found = self._brokers.wait(self._uncompacted, _CAUGHT_UP_S_MAX)
        self.totals["transactions committed"] = len(self.ledger.committed)
        return found + self.ledger.problems(self._read(JOURNAL), self._read(STATE))

    def _uncompacted(self, _admin: Admin) -> str | None:
        written, state = len(self._read(JOURNAL)[0]), self._read(STATE).values()
        self.totals["records compacted away"] = sum(written - len(log) for log in state)
        if any(written == len(log) > len({each.key for each in log}) for log in state):
            return f"a partition of {STATE} was never compacted"
        return None

    def verify_links(self) -> list[str]:
        """Compare the copies in both directions with their sources."""
        found = self._brokers.wait(self._link_problem, _CAUGHT_UP_S_MAX)
        return found or self._compare("linked", self._site)

    def _link_problem(self, admin: Admin) -> str | None:
        with Admin(self._site.address) as site:
            found = [each.wait_for_link(_LINK, timeout=30) for each in (admin, site)]
        return next((f"a link fails: {each.problems}" for each in found if each.problems), None)

    def verify_backup(self) -> list[str]:
        """Restore the backup into a new broker, and compare that with the cluster."""
        moments: set[int] = set()

        def unsaved(admin: Admin) -> str | None:
            status = admin.backup_status()
            is_saved = status.behind is not None and not any(status.behind.values())
            if is_saved and status.is_exact and not status.problem:
                moments.add(status.last_ms)
            # The first of these moments may have been chosen before the last write.
            return None if len(moments) > 1 else f"the backup has not caught up: {status}"

        if found := self._brokers.wait(unsaved, _CAUGHT_UP_S_MAX):
            return found
        self._restored.start()
        program = str(Path(sys.executable).with_name("streambus")), "-b", self._restored.address
        for command in (("backup", "verify"), ("restore", "--yes")):
            done = subprocess.run(
                [*program, *command, str(self._backup)],
                env={**os.environ, PROFILE: PLAIN}, capture_output=True, text=True, check=False,
            )  # fmt: skip
            if done.returncode:
                return [f"`streambus {' '.join(command)}` failed: {done.stdout}{done.stderr}"]
        return self._compare("restored", self._restored)

    def _compare(self, what: str, other: ServerProcess) -> list[str]:
        found = []
        for topic in (*_OUTBOUND, _INBOUND):
            copy = logs.read(other.address, topic, None)
            self.totals[f"{what} records compared"] += sum(map(len, copy.values()))
            found += logs.differences(f"the {what} {topic}", self._read(topic), copy)
        return found

    def _read(self, topic: str) -> logs.Logs:
        return logs.read(self._address, topic, Security.chosen())

    def close(self) -> None:
        """Stop the second site and the restored broker."""
        self._site.stop()
        self._restored.stop()
