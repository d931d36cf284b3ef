"""The operator of a chaos run: configures and starts brokers, and follows their error messages."""

from __future__ import annotations

import json
import logging
import shutil
import sys
import threading
import time
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, TypeVar

from streambus_broker.demo.server import BrokerDiedError
from streambus_client import Admin, Security, TopicPartition
from streambus_client.errors import ClientError, TopicNotFoundError
from streambus_protocol import COORDINATION_TOPIC

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping
    from pathlib import Path

    from streambus_broker.demo.cluster import ClusterProcesses
    from streambus_client import PartitionInfo

SETTINGS_FILE = "broker.toml"
_SETTINGS = {
    "retention_check_ms": 1_000,
    "memtable_bytes": "1MiB",
    "transaction_timeout_ms": 10_000,
    "scrub_interval_ms": 120_000,
    "backup_compaction_lag_ms": 5_000,
}
"""Background work runs often, so that faults interrupt it."""
_START_S_MAX = 120.0
_ASK_S_MAX = 30.0
_REPAIRED_S_MAX = 180.0
"""Longer than the interval between two scrubs."""
_LOOK_S = 0.25
_ADVICE_TO_EMPTY = ("empty it", "empty the directory", "with an empty directory")

_AnswerT = TypeVar("_AnswerT")


class Brokers:
    """Operates the broker processes.

    Args:
        cluster: The processes.
        directory: Holds a folder for each broker, named by its node id.
        patience: Multiplies every time limit.

    Attributes:
        address: The cluster's address.
        servers: The processes, by node id.
        damaged: The brokers whose files were damaged; only they may exit by themselves.
        rebuilt: How often a broker asked for an empty directory, and got one.
    """

    def __init__(self, cluster: ClusterProcesses, directory: Path, patience: float) -> None:
        self.servers = cluster.servers
        self.damaged: set[int] = set()
        self.rebuilt = 0
        self._down: set[int] = set()
        self.address = cluster.address
        self._directory = directory
        self._patience = patience
        for node in self.servers:
            self.configure(node, {})

    def folder(self, node: int) -> Path:
        """The folder with a broker's log, its settings, and its data directory ``data``."""
        return self._directory / str(node)

    def configure(self, node: int, changes: Mapping[str, object]) -> None:
        """Choose how a broker's settings differ from the usual ones, from its next start on."""
        lines = [
            f"{key} = {json.dumps(value)}\n" for key, value in {**_SETTINGS, **changes}.items()
        ]
        (self.folder(node) / SETTINGS_FILE).write_text("".join(lines))

    def kill(self, *nodes: int) -> None:
        """Kill brokers at the same moment."""
        self._down.update(nodes)
        for node in nodes:
            self.servers[node].end()
        for node in nodes:
            self.servers[node].kill()

    def stop(self, node: int) -> None:
        """Stop a broker cleanly."""
        self._down.add(node)
        self.servers[node].resume_and_stop()

    def start(self, *nodes: int) -> None:
        """Start brokers concurrently; follow the advice of a damaged one that refuses to start.

        Raises:
            BrokerDiedError: A broker exited without damage or usable advice, or never listened.
        """
        self._down.difference_update(nodes)
        refusals = {}
        for node in nodes:
            self.servers[node].launch()
        for node in nodes:
            limit = threading.Timer(_START_S_MAX * self._patience, self.servers[node].end)
            limit.start()
            try:
                self.servers[node].wait_listening()
            except BrokerDiedError as error:
                refusals[node] = error
            finally:
                limit.cancel()
        for node, refusal in refusals.items():
            self._apply_remedy(node, refusal)

    def restart_exited(self) -> None:
        """Follow the advice of brokers that have exited by themselves; raises as `start`."""
        for node in self.servers.keys() - self._down:
            try:
                self.servers[node].check()
            except BrokerDiedError as error:
                self._apply_remedy(node, error)

    def _apply_remedy(self, node: int, error: BrokerDiedError) -> None:
        message = str(error).splitlines()[-1]
        if node not in self.damaged:
            raise BrokerDiedError(f"broker {node} exited, though it was not damaged: {error}")
        if "Traceback" in str(error) or not any(each in message for each in _ADVICE_TO_EMPTY):
            raise BrokerDiedError(f"broker {node} names no remedy for its damage: {error}")
        print(f"  emptying broker {node}, which said: {message}", file=sys.stderr, flush=True)
        self.kill(node)
        self.damaged.discard(node)
        self.rebuilt += 1
        for path in (self.folder(node) / "data").iterdir():
            if path.is_dir():
                shutil.rmtree(path)
            else:
                path.unlink()
        self.start(node)

    def ask(self, question: Callable[[Admin], _AnswerT]) -> _AnswerT:
        """Query the cluster, with retries.

        Raises:
            ClientError: Every attempt within the limit failed.
        """
        ends_s = time.monotonic() + _ASK_S_MAX * self._patience
        while True:
            try:
                with Admin(self.address, security=Security.chosen()) as admin:
                    return question(admin)
            except ClientError:
                if time.monotonic() > ends_s:
                    raise
                self.restart_exited()
                time.sleep(_LOOK_S)

    def wait(self, check: Callable[[Admin], str | None], limit_s: float) -> list[str]:
        """Repeat a check until it finds no problem; after the limit, return its last problem."""
        limit_s *= self._patience
        began_s = time.monotonic()
        while True:
            self.restart_exited()
            try:
                with Admin(self.address, security=Security.chosen()) as admin:
                    problem = check(admin)
            except ClientError as error:
                problem = str(error)
            waited_s = time.monotonic() - began_s
            if problem is None:
                return []
            if waited_s > limit_s:
                return [f"after {limit_s:.0f} s, {problem}"]
            logging.getLogger(__name__).warning("the operator waits: %s", problem)
            time.sleep(max(_LOOK_S, waited_s / 20))

    def wait_equal(self) -> list[str]:
        """Wait until each partition's replicas were seen to hold the same committed records."""
        return self.wait(partial(_unequal_replicas, set()), _REPAIRED_S_MAX)


def out_of_sync(admin: Admin, *topics: str) -> str | None:
    """Name a partition with a replica that is not in sync; by default, of any topic."""
    for topic, each in _partitions(admin, *topics):
        if set(each.in_sync) != set(each.replicas):
            return f"not all replicas of {topic} are in sync: {each}"
    return None


def _unequal_replicas(equal: set[TopicPartition], admin: Admin) -> str | None:
    for topic, each in _partitions(admin):
        where = TopicPartition(topic, each.partition)
        if where not in equal and each.latest != 0:
            if found := admin.compare_replicas(where, each.replicas)[1]:
                return f"replicas differ: {found}"
            equal.add(where)
    return None


def _partitions(admin: Admin, *topics: str) -> Iterator[tuple[str, PartitionInfo]]:
    for topic in topics or sorted({COORDINATION_TOPIC, *(one.name for one in admin.list_topics())}):
        with suppress(TopicNotFoundError):  # the first group creates the internal topic
            yield from ((topic, each) for each in admin.describe_topic(topic).partitions)
