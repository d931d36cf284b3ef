"""DescribeQuorum: the metadata quorum, as `kafka-metadata-quorum.sh` and consoles show it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from streambus_broker.kafka.translation import Translation, kafka_code
from streambus_protocol import ApiKey, DescribeClusterRequest, ErrorCode
from streambus_protocol.kafka import KafkaErrorCode
from streambus_protocol.kafka.messages import describe_quorum

if TYPE_CHECKING:
    from streambus_broker.partitions.node import Node

_TOPIC = "__cluster_metadata"


class DescribeQuorum(Translation):
    """Describes the metadata quorum in Kafka's terms.

    The Raft log is reported as a partition, the Raft term as a leader epoch, and learners as
    observers.
    """

    api = ApiKey.DESCRIBE_CLUSTER

    def __init__(self, request: Any, version: int, node: Node) -> None:
        super().__init__(request, version, node)
        self.native = DescribeClusterRequest()

    def to_response(self, found: Any, throttle_ms: int) -> describe_quorum.DescribeQuorumResponse:
        """Describe the quorum. A member's log end offset is -1 if unknown."""
        del throttle_ms  # the response has no field for it
        if isinstance(found, describe_quorum.DescribeQuorumResponse):
            return found
        end = found.applied + 1

        def members(role: str) -> tuple[describe_quorum.ReplicaState, ...]:
            return tuple(
                describe_quorum.ReplicaState(
                    one.broker_id,
                    log_end_offset=-1 if one.metadata_lag < 0 else end - one.metadata_lag,
                )
                for one in found.members
                if one.role == role
            )

        partition = describe_quorum.ResponsePartitionData(
            0, 0, None, found.controller, found.term, end, members("voter"), members("learner")
        )
        topic = describe_quorum.ResponseTopicData(_TOPIC, (partition,))
        return describe_quorum.DescribeQuorumResponse(0, None, (topic,))

    def rejection_response(self, code: ErrorCode, detail: str) -> Any:
        """Build the response for an error."""
        denied = code is ErrorCode.NOT_ALLOWED
        error = KafkaErrorCode.CLUSTER_AUTHORIZATION_FAILED if denied else kafka_code(code)
        return describe_quorum.DescribeQuorumResponse(error, detail)
