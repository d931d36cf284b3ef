"""CreateTopics, CreatePartitions and DeleteTopics."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Any

from streambus_broker.errors import RefusedError
from streambus_broker.kafka.settings import to_native
from streambus_broker.kafka.topic_ids import NO_ID, names_by_id
from streambus_broker.kafka.translation import Translation, kafka_code
from streambus_broker.requests.authorizer import Operation
from streambus_protocol import (
    AlterTopicsRequest,
    AlterTopicsResponse,
    ApiKey,
    CreateTopicsRequest,
    CreateTopicsResponse,
    DeleteTopicsRequest,
    DeleteTopicsResponse,
    ErrorCode,
    NewTopic,
    TopicAlteration,
    TopicResult,
)
from streambus_protocol.kafka import KafkaErrorCode
from streambus_protocol.kafka.messages import create_partitions, create_topics, delete_topics

if TYPE_CHECKING:
    from streambus_broker.partitions.node import Node


class CreateTopicsTranslation(Translation):
    """Creates topics. A topic with an unknown option is refused; the others are created."""

    api = ApiKey.CREATE_TOPICS
    operation = Operation.CREATE

    def __init__(self, request: Any, version: int, node: Node) -> None:
        super().__init__(request, version, node)
        self._refused: dict[int, tuple[KafkaErrorCode, str]] = {}
        self._ids: list[bytes] = []
        topics = []
        counts = Counter(topic.name for topic in request.topics)
        for index, topic in enumerate(request.topics):
            if counts[topic.name] > 1:
                self._refused[index] = (KafkaErrorCode.INVALID_REQUEST, "duplicate topic name")
            elif topic.assignments and not self._is_single_broker_assignment(topic.assignments):
                detail = "replicas are placed by the cluster: create the topic, then reassign it"
                self._refused[index] = (KafkaErrorCode.INVALID_REPLICA_ASSIGNMENT, detail)
            else:
                try:
                    config = to_native((one.name, one.value) for one in topic.configs)
                except RefusedError as error:
                    self._refused[index] = (kafka_code(error.code), error.detail)
                    continue
                given = {name: value for name, value in config.items() if value is not None}
                self._ids.append(node.random.randbytes(16))
                topics.append(
                    NewTopic(
                        topic.name,
                        len(topic.assignments) or topic.num_partitions,
                        1 if topic.assignments else topic.replication_factor,
                        given,
                        self._ids[-1],
                    )
                )
        self.native = CreateTopicsRequest(
            tuple(topics), max(0, request.timeout_ms), request.validate_only
        )

    def _is_single_broker_assignment(self, assignments: Any) -> bool:
        """Whether an assignment puts all replicas on the cluster's only broker."""
        numbers = sorted(one.partition_index for one in assignments)
        replicas = {one.broker_ids for one in assignments}
        return (
            numbers == list(range(len(numbers)))
            and replicas == {tuple(self.node.state.brokers)[:1]}
            and len(self.node.state.brokers) == 1
        )

    def to_response(self, found: Any, throttle_ms: int) -> create_topics.CreateTopicsResponse:
        """Report the outcome for each topic."""
        outcomes, ids = iter(found.topics), iter(self._ids)
        return create_topics.CreateTopicsResponse(
            throttle_ms,
            tuple(
                _failed(topic.name, *self._refused[index])
                if index in self._refused
                else self._created(topic.name, next(ids), next(outcomes))
                for index, topic in enumerate(self.request.topics)
            ),
        )

    def _created(
        self, name: str, topic_id: bytes, result: TopicResult
    ) -> create_topics.CreatableTopicResult:
        if result.error:
            return _failed(name, kafka_code(result.error), result.detail)
        topic = self.node.state.topics.get(name)
        if topic is None:  # it was only validated, or is already deleted
            return create_topics.CreatableTopicResult(name, NO_ID, error_message=None)
        return create_topics.CreatableTopicResult(
            name,
            topic_id,
            error_message=None,
            num_partitions=len(topic.partitions),
            replication_factor=topic.replication_factor,
        )

    def rejection_response(self, code: ErrorCode, detail: str) -> Any:
        """Return the same error for every topic.

        Other problems with the request are not revealed to an unauthorised caller.
        """
        indexes = range(len(self.request.topics))
        self._refused = dict.fromkeys(indexes, (kafka_code(code), detail))
        return CreateTopicsResponse(())


def _failed(
    name: str, code: KafkaErrorCode, detail: str | None
) -> create_topics.CreatableTopicResult:
    return create_topics.CreatableTopicResult(name, NO_ID, code, detail)


class CreatePartitionsTranslation(Translation):
    """Adds partitions to topics."""

    api = ApiKey.ALTER_TOPICS
    operation = Operation.ALTER

    def __init__(self, request: Any, version: int, node: Node) -> None:
        super().__init__(request, version, node)
        changes = tuple(
            TopicAlteration(topic.name, max(0, topic.partition_count), {})
            for topic in request.topics
        )
        self.native = AlterTopicsRequest(changes, max(0, request.timeout_ms), request.validate_only)

    def to_response(
        self, found: Any, throttle_ms: int
    ) -> create_partitions.CreatePartitionsResponse:
        """Report the outcome for each topic."""
        return create_partitions.CreatePartitionsResponse(
            throttle_ms,
            tuple(
                create_partitions.CreatePartitionsTopicResult(
                    topic.name, kafka_code(result.error), result.detail
                )
                for topic, result in zip(self.request.topics, found.topics, strict=True)
            ),
        )

    def rejection_response(self, code: ErrorCode, detail: str) -> Any:
        """Refuse every topic."""
        return AlterTopicsResponse((TopicResult(code, detail),) * len(self.native.topics))


class DeleteTopicsTranslation(Translation):
    """Deletes topics by name or id."""

    api = ApiKey.DELETE_TOPICS
    operation = Operation.DELETE

    def __init__(self, request: Any, version: int, node: Node) -> None:
        super().__init__(request, version, node)
        names = names_by_id(node)
        self._topics: list[tuple[str | None, bytes]] = [
            (name, NO_ID) for name in request.topic_names
        ]
        self._topics += [
            (one.name or names.get(one.topic_id), one.topic_id) for one in request.topics
        ]
        known = [(name, topic_id) for name, topic_id in self._topics if name is not None]
        self.native = DeleteTopicsRequest(
            tuple(name for name, _ in known),
            max(0, request.timeout_ms),
            validate_only=False,
            topic_ids=tuple(b"" if topic_id == NO_ID else topic_id for _, topic_id in known),
        )

    def to_response(self, found: Any, throttle_ms: int) -> delete_topics.DeleteTopicsResponse:
        """Report the outcome for each topic."""
        outcomes = iter(found.topics)
        responses = []
        for name, topic_id in self._topics:
            if name is None:
                code, detail = KafkaErrorCode.UNKNOWN_TOPIC_ID, "no topic has this id"
            else:
                error, detail = next(outcomes)
                code = kafka_code(error)
            responses.append(delete_topics.DeletableTopicResult(name, topic_id, code, detail))
        return delete_topics.DeleteTopicsResponse(throttle_ms, tuple(responses))

    def rejection_response(self, code: ErrorCode, detail: str) -> Any:
        """Return the same error for every topic.

        The name of a topic requested by id is not revealed to an unauthorised caller.
        """
        if code is ErrorCode.NOT_ALLOWED:
            self._topics = [
                (None if topic_id != NO_ID else name, topic_id) for name, topic_id in self._topics
            ]
        return DeleteTopicsResponse((TopicResult(code, detail),) * len(self.native.topics))
