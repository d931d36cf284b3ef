"""IMPORT: an operator API that appends another cluster's records at their original offsets."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.controller.acl_checks import check_not_denied
from streambus_broker.controller.links import check_not_mirror
from streambus_broker.coordinators.topic import check_not_internal
from streambus_broker.errors import RefusedError
from streambus_broker.partitions.import_path import import_batches
from streambus_protocol import ErrorCode, ImportResponse, ProtocolError
from streambus_storage import StorageError

if TYPE_CHECKING:
    from streambus_broker.network.calls import Call
    from streambus_broker.partitions.node import Node
    from streambus_broker.partitions.replica import Replica
    from streambus_protocol import ImportRequest

_QUERY_ONLY = -1
_UNKNOWN = (b"", -1, -1, -1)


class ImportsApi:
    """Handles IMPORT.

    Args:
        node: This broker.
    """

    def __init__(self, node: Node) -> None:
        self._node = node

    async def handle(self, call: Call, request: ImportRequest) -> ImportResponse:
        """Import a request's batches, and report the log's new start and end."""
        caller = call.connection.principal
        try:
            check_not_denied(self._node.state, caller, "write", "topic", request.topic)
            replica = self._replica(request)
        except RefusedError as error:
            return ImportResponse(error.code, error.detail, *_UNKNOWN)
        code, detail = 0, None
        try:
            if request.start_offset != _QUERY_ONLY:
                check_not_mirror(self._node.state, request.topic)
                await import_batches(self._node, replica, request)
        except StorageError as error:
            code, detail = self._node.storage.record_failure("import", error)
        except RefusedError as error:
            code, detail = error.code, error.detail
        except ProtocolError as error:
            code, detail = error.code, str(error)
        return self._build_response(replica, code, detail)

    def _replica(self, request: ImportRequest) -> Replica:
        """Find the leader replica for a request.

        Raises:
            RefusedError: Another broker leads the partition, or the topic was recreated.
        """
        node, name = self._node, request.topic
        log = node.logs.get((name, request.partition))
        if log is None or not log.settings.importing:  # only a restore imports internal topics
            check_not_internal(name)
        replica = node.leader_replica(name, request.partition)
        if node.closing:
            raise RefusedError(*node.partition_error(name, request.partition))
        if request.topic_id not in (b"", node.state.topics[name].topic_id):
            raise RefusedError(
                ErrorCode.IMPORT_CONFLICT,
                f"topic {name!r} was deleted and created again since the import began: start over",
            )
        return replica

    def _build_response(self, replica: Replica, code: int, detail: str | None) -> ImportResponse:
        node, log = self._node, replica.stored.log
        topic = node.state.topics.get(replica.topic)
        if topic is None or node.replicas.get(replica.partition_id) is not replica:
            return ImportResponse(code or ErrorCode.UNKNOWN_TOPIC, detail, *_UNKNOWN)
        try:
            last = node.store.last_header(log)
        except StorageError as error:
            code, detail = node.storage.record_failure("import", error)
            return ImportResponse(code, detail, *_UNKNOWN)
        epoch = -1 if last is None else last.source_epoch
        return ImportResponse(
            code, detail, topic.topic_id, log.earliest_offset, log.next_offset, epoch
        )
