"""The state that the jobs of tiered storage share on one broker."""

from __future__ import annotations

import contextlib
from dataclasses import dataclass
from typing import TYPE_CHECKING

from streambus_broker.errors import BackupError, RefusedError, UncertainError
from streambus_broker.objects.sealing import DamagedObjectError
from streambus_broker.remote.repository import open_repository
from streambus_storage import StorageError, WriteStallError

if TYPE_CHECKING:
    from collections.abc import Iterator

    from streambus_broker.controller.records import TierRecord
    from streambus_broker.environment import Environment
    from streambus_broker.partitions.node import Node
    from streambus_broker.partitions.replica import Replica
    from streambus_broker.quorum.metadata import MetadataQuorum
    from streambus_broker.remote.repository import TierRepository

STORE_ERRORS = (OSError, BackupError, DamagedObjectError)
OBJECT_ERRORS = (FileNotFoundError, DamagedObjectError)
"""The store errors that concern a single object."""
_REST_S_PER_REPLICA, _REST_S_MAX = 0.006, 30.0


@dataclass(slots=True)
class TierCounters:
    """A broker's totals since its start.

    Attributes:
        uploaded_bytes: Bytes of batches written to the store.
        uploaded_segments: Segments written to the store.
        upload_failures: Uploads that the store failed.
        deleted_objects: Unreferenced objects deleted from the store.
        local_deleted_bytes: Bytes that local retention has deleted.
    """

    uploaded_bytes: int = 0
    uploaded_segments: int = 0
    upload_failures: int = 0
    deleted_objects: int = 0
    local_deleted_bytes: int = 0


class TierContext:
    """The store, the counters and the problems of one broker.

    Attributes:
        problems: The current problem of each activity.
        repairs: The partitions that await a repair, by id, each with its known corrupt segments.
    """

    def __init__(self, node: Node, quorum: MetadataQuorum, environment: Environment) -> None:
        self.node = node
        self.quorum = quorum
        self.environment = environment
        self.counters = TierCounters()
        self.problems: dict[str, str] = {}
        self.repairs: dict[int, set[str]] = {}
        self._opened: dict[str, TierRepository] = {}

    @property
    def active_tier(self) -> TierRecord | None:
        """The store; None while it is suspended, or this broker replays old metadata."""
        tier = self.node.state.tier
        return tier if tier and not tier.is_suspended and self.node.is_caught_up else None

    def repository(self) -> TierRepository:
        """Return the cluster's store, or raise one of `STORE_ERRORS`."""
        if (tier := self.node.state.tier) is None:
            raise OSError("tiered storage was stopped")
        if tier.url not in self._opened:
            key_file = self.node.config.tier_key
            self._opened = {tier.url: open_repository(tier.url, key_file, self.environment)}
        return self._opened[tier.url]

    def close_repository(self) -> None:
        """Forget the store and its key."""
        self._opened = {}

    def replicas(self) -> list[Replica]:
        """This broker's replicas of tiered partitions."""
        node = self.node
        return [each for each in node.replicas.values() if node.is_tiered(each.stored.log)]

    def rest_s(self) -> float:
        """How long a job that visits every replica sleeps, unless the metadata changes."""
        check_s = self.node.config.retention_check_ms / 1000
        return min(len(self.node.replicas) * _REST_S_PER_REPLICA, _REST_S_MAX, check_s)

    def report(self, activity: str, problem: str | None) -> None:
        """Set or clear the problem of an activity; log it when it begins."""
        if problem is None:
            self.problems.pop(activity, None)
            return
        if activity not in self.problems:
            self.node.cluster_logger.warning("tier", problem, category="storage")
        self.problems[activity] = problem

    @contextlib.contextmanager
    def retried_later(self) -> Iterator[None]:
        """Suppress failures of the quorum and the local disk, which have their own findings."""
        try:
            with contextlib.suppress(RefusedError, UncertainError, WriteStallError):
                yield
        except StorageError as error:
            self.node.storage.record_failure("tier", error)
