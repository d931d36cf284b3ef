"""LOOKUP: the latest record of a key. `streambus_broker.lookup` is imported on first use."""

from __future__ import annotations

from types import MappingProxyType
from typing import TYPE_CHECKING, Any

from streambus_broker.errors import RefusedError
from streambus_protocol import LOOKUP_KEYS_MAX, ErrorCode

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from streambus_broker.controller.records import TopicRecord
    from streambus_broker.controller.state import MetadataDelta
    from streambus_broker.data_directory import DataDirectory
    from streambus_broker.jobs import Jobs
    from streambus_broker.lookup.service import LookupService
    from streambus_broker.network.calls import Call
    from streambus_broker.partitions.node import Node
    from streambus_broker.quorum.metadata import MetadataQuorum
    from streambus_broker.telemetry.logs import Logger
    from streambus_protocol import BrokerCondition, LookupRequest


class LookupApi:
    """Handles LOOKUP, and starts the indexer once a local replica needs it.

    Attributes:
        service: This broker's indexes; None until they are needed.
    """

    def __init__(
        self,
        node: Node,
        quorum: MetadataQuorum,
        directory: DataDirectory,
        jobs: Jobs,
        logger: Logger,
    ) -> None:
        self.service: LookupService | None = None
        self._node = node
        self._quorum = quorum
        self._directory = directory
        self._jobs = jobs
        self._logger = logger

    def _load(self) -> LookupService:
        from streambus_broker.lookup.confirmation import Confirmation
        from streambus_broker.lookup.request import PendingLookup
        from streambus_broker.lookup.service import LookupService

        self._pending = PendingLookup
        self._confirmation = Confirmation(self._node, self._quorum.catch_up, self._jobs)
        self.service = LookupService(self._node, self._directory, self._logger)
        self._jobs.supervise("index_keys", self.service.run)
        return self.service

    def on_metadata(self, changes: MetadataDelta | None) -> None:
        """Start the indexer if there is an index to build, or one to delete."""
        node = self._node
        if self.service is not None:
            if changes is None or changes.topics or changes.deleted or changes.remote_logs:
                self.service.on_metadata()
        elif node.is_caught_up:  # a start replays settings that no longer apply
            topics = node.state.topics.values() if changes is None else changes.topics
            is_left_over = changes is None and node.files.exists(self._directory.index_path)
            if is_left_over or any(map(self._needs_index, topics)):
                self._load()

    def _needs_index(self, topic: TopicRecord) -> bool:
        node_id = self._node.config.node_id
        has_setting = bool(topic.overrides.get("key_index"))
        return has_setting and any(node_id in each.replicas for each in topic.partitions)

    def handle(
        self,
        call: Call,
        request: LookupRequest,
        refused: Mapping[str, RefusedError] = MappingProxyType({}),
    ) -> Any:
        """Serve a request; ``refused`` has the errors of the topics that the caller may not read.

        Raises:
            RefusedError: The request names too many keys.
        """
        if len(request.keys) > LOOKUP_KEYS_MAX:
            detail = f"a lookup may name {LOOKUP_KEYS_MAX} keys, not {len(request.keys)}"
            raise RefusedError(ErrorCode.INVALID_REQUEST, detail)
        service = self.service or self._load()
        pending = self._pending(self._node, service, call, request, refused)
        return pending.start(self._confirmation)

    def conditions(self) -> Iterable[BrokerCondition]:
        """The indexer's findings for the cluster's health."""
        return () if self.service is None else self.service.conditions()

    def close(self) -> None:
        """Close the index's tree."""
        if self.service is not None:
            self.service.tree.close()
