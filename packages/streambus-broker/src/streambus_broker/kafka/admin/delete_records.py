"""DeleteRecords: delete the records before an offset.

Kafka Streams uses this API to purge its internal topics.

A batch that holds the offset stays on disk, but clients cannot fetch from before the offset. The
response waits until the in-sync followers have deleted the records too, so an election cannot
restore them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from streambus_broker.controller.links import refuse_copy
from streambus_broker.coordinators.topic import refuse_clients
from streambus_broker.errors import RefusedError
from streambus_broker.kafka.group.classic_requests import GroupRequest
from streambus_broker.kafka.translation import kafka_code
from streambus_broker.partitions.delete_records import shorten, shortened
from streambus_broker.partitions.node import COMMIT_S
from streambus_broker.requests.authorizer import Operation
from streambus_protocol import ApiKey
from streambus_protocol.kafka import KafkaErrorCode
from streambus_protocol.kafka.messages import delete_records
from streambus_storage import StorageError

if TYPE_CHECKING:
    from streambus_broker.log.partition import PartitionLog
    from streambus_broker.partitions.node import Node
    from streambus_broker.partitions.replica import Replica
    from streambus_protocol import ErrorCode

_TO_THE_END = -1


class DeleteRecords(GroupRequest):
    """Handles DeleteRecords for the partitions that this broker leads."""

    api = ApiKey.ALTER_TOPICS
    operation = Operation.DELETE

    def __init__(self, request: Any, version: int, node: Node) -> None:
        super().__init__(request, version, node)
        self.native = request  # the access rules need only its topic names

    async def serve(self, call: Any) -> Any:
        """Delete from all partitions, then wait for their followers."""
        return await self.pipeline.carry_out(call, self.native, self._delete_all, self._starts)

    def _starts(self) -> dict[str, Any]:
        """The first offset of each named partition on this broker, for the audit log."""
        return {
            f"{topic.name}[{one.partition_index}]": {"first_offset": log.earliest_offset}
            for topic in self.request.topics
            for one in topic.partitions
            if (log := self.node.logs.get((topic.name, one.partition_index))) is not None
        }

    async def _delete_all(self) -> delete_records.DeleteRecordsResponse:
        stop_s = self.node.loop.time() + min(self.request.timeout_ms / 1000, COMMIT_S)
        topics = [
            (topic.name, [await self._delete(topic.name, one, stop_s) for one in topic.partitions])
            for topic in self.request.topics
        ]
        return delete_records.DeleteRecordsResponse(
            topics=tuple(
                delete_records.DeleteRecordsTopicResult(name, tuple(results))
                for name, results in topics
            )
        )

    async def _delete(
        self, topic: str, wanted: delete_records.DeleteRecordsPartition, stop_s: float
    ) -> delete_records.DeleteRecordsPartitionResult:
        partition = wanted.partition_index
        try:
            replica = self._led(topic, partition)
            if "delete" not in replica.stored.log.settings.cleanup_policy:
                code = KafkaErrorCode.POLICY_VIOLATION
                return delete_records.DeleteRecordsPartitionResult(partition, -1, code)
            if not self._cut(replica.stored.log, wanted.offset):
                code = KafkaErrorCode.OFFSET_OUT_OF_RANGE
                return delete_records.DeleteRecordsPartitionResult(partition, -1, code)
            start = replica.stored.log.earliest_offset
            await shortened(self.node, replica, stop_s)
        except RefusedError as error:
            code = kafka_code(error.code)
            return delete_records.DeleteRecordsPartitionResult(partition, -1, code)
        return delete_records.DeleteRecordsPartitionResult(partition, start)

    def _led(self, topic: str, partition: int) -> Replica:
        """Return the leader replica of a partition that clients may modify.

        Raises:
            RefusedError: Another broker leads the partition, or the topic is internal.
        """
        refuse_clients(topic)
        node = self.node
        refuse_copy(node.state, topic)
        log = node.logs.get((topic, partition))
        replica = None if log is None else node.replicas.get(log.partition_id)
        if log is None or replica is None or replica.leading is None or node.lapsed():
            raise RefusedError(*node.why_not(topic, partition))
        return replica

    def _cut(self, log: PartitionLog, offset: int) -> bool:
        """Advance the local log start offset; return False if the offset is out of range.

        Raises:
            RefusedError: The disk fails.
        """
        node = self.node
        wanted = log.high_watermark if offset == _TO_THE_END else offset
        if not 0 <= wanted <= log.high_watermark:
            return False
        try:
            shorten(node, log, wanted)
        except StorageError as error:
            raise RefusedError(*node.storage.failed("delete_records", error)) from error
        return True

    def refused(self, code: ErrorCode, detail: str) -> Any:
        """Refuse every partition."""
        del detail
        return self.failed(kafka_code(code))

    def failed(self, code: KafkaErrorCode) -> Any:
        """Build a response with the same error for every partition."""
        return delete_records.DeleteRecordsResponse(
            topics=tuple(
                delete_records.DeleteRecordsTopicResult(
                    topic.name,
                    tuple(
                        delete_records.DeleteRecordsPartitionResult(one.partition_index, -1, code)
                        for one in topic.partitions
                    ),
                )
                for topic in self.request.topics
            )
        )
