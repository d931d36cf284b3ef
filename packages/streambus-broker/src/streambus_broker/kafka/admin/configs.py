"""DescribeConfigs and IncrementalAlterConfigs: settings of topics, and those of this broker."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from streambus_broker.controller.election import min_in_sync_of
from streambus_broker.errors import RefusedError
from streambus_broker.kafka.large_responses import SlicedTranslation
from streambus_broker.kafka.settings import SHARED, ConfigType, KafkaSetting, to_kafka, to_native
from streambus_broker.kafka.translation import Translation, kafka_code
from streambus_broker.network.steps import Steps, collect_in_steps
from streambus_broker.requests.authorizer import Operation
from streambus_protocol import (
    AlterTopicsRequest,
    AlterTopicsResponse,
    ApiKey,
    DescribeTopicsRequest,
    DescribeTopicsResponse,
    ErrorCode,
    TopicAlteration,
    TopicSettings,
)
from streambus_protocol.kafka import KafkaErrorCode
from streambus_protocol.kafka.messages import (
    alter_configs,
    describe_configs,
    incremental_alter_configs,
)

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from streambus_broker.partitions.node import Node

TOPIC, BROKER = 2, 4
_SOURCES = {"topic": 1, "broker": 4, "default": 5}
_SET, _DELETE, _APPEND, _SUBTRACT = range(4)
_LIST_SETTING = "cleanup.policy"
"""The only stored setting that is a list."""
_UNSPECIFIED = -1
_UNSUPPORTED = "unsupported resource type: only topics and brokers have settings"


class DescribeConfigsTranslation(SlicedTranslation):
    """Describes the effective settings of topics and brokers."""

    api = ApiKey.DESCRIBE_TOPICS
    operation = Operation.DESCRIBE_CONFIGS

    def __init__(self, request: Any, version: int, node: Node) -> None:
        super().__init__(request, version, node)
        topics = (one.resource_name for one in request.resources if one.resource_type == TOPIC)
        self.native = DescribeTopicsRequest(tuple(topics))
        self._refusal: tuple[ErrorCode, str] | None = None

    def response_steps(
        self, found: Any, throttle_ms: int
    ) -> Steps[describe_configs.DescribeConfigsResponse]:
        """List the settings of each resource, under Kafka's names."""
        topics = iter(found.topics)
        results = yield from collect_in_steps(
            self._resource(one, next(topics) if one.resource_type == TOPIC else None)
            for one in self.request.resources
        )
        return describe_configs.DescribeConfigsResponse(throttle_ms, tuple(results))

    def _resource(
        self, requested: Any, topic: TopicSettings | None
    ) -> describe_configs.DescribeConfigsResult:
        code, detail = KafkaErrorCode.NONE, None
        settings: Iterable[tuple[KafkaSetting, int]] = ()
        if topic is not None:
            code, detail = kafka_code(topic.error), topic.detail
            settings = self._topic_configs(requested.resource_name, topic)
        elif self._refusal is not None:
            code, detail = kafka_code(self._refusal[0]), self._refusal[1]
        elif requested.resource_type == BROKER:
            settings = ((one, _SOURCES["broker"]) for one in self._broker_configs())
        else:
            code, detail = KafkaErrorCode.INVALID_REQUEST, _UNSUPPORTED
        wanted = requested.configuration_keys
        configs = tuple(
            describe_configs.DescribeConfigsResourceResult(
                setting.name,
                setting.value,
                read_only=requested.resource_type == BROKER,
                config_source=source,
                config_type=setting.type,
                documentation=None,
            )
            for setting, source in settings
            if not wanted or setting.name in wanted
        )
        return describe_configs.DescribeConfigsResult(
            code, detail, requested.resource_type, requested.resource_name, configs
        )

    def _topic_configs(self, name: str, topic: TopicSettings) -> Iterator[tuple[KafkaSetting, int]]:
        record = self.node.state.topics.get(name)
        for one in topic.settings:
            setting = to_kafka(one.name, one.value)
            if setting is None:
                continue
            if setting.value == str(_UNSPECIFIED) and one.name == "min_insync_replicas" and record:
                # Kafka has no value for "a majority": give the actual number.
                minimum = min_in_sync_of(record.partitions[0], record.overrides)
                setting = setting._replace(value=str(minimum))
            yield setting, _SOURCES[one.source]

    def _broker_configs(self) -> Iterator[KafkaSetting]:
        config, node = self.node.config, self.node
        yield KafkaSetting("node.id", str(config.node_id), ConfigType.INT)
        scheme = "PLAINTEXT" if node.server.credentials is None else "SASL_SSL"
        host, port = node.kafka_advertised
        yield KafkaSetting("advertised.listeners", f"{scheme}://{host}:{port}", ConfigType.LIST)
        yield KafkaSetting("num.partitions", str(node.default_partitions()), ConfigType.INT)
        factor = node.default_replication_factor()
        yield KafkaSetting("default.replication.factor", str(factor), ConfigType.INT)
        creates = str(config.auto_create_topics).lower()
        yield KafkaSetting("auto.create.topics.enable", creates, ConfigType.STRING)
        largest = str(node.topic_defaults.max_message_bytes)
        yield KafkaSetting("message.max.bytes", largest, ConfigType.INT)

    def rejection_response(self, code: ErrorCode, detail: str) -> Any:
        """Build a response with the same error for every requested topic and broker."""
        self._refusal = code, detail
        return DescribeTopicsResponse((TopicSettings(code, detail, ()),) * len(self.native.topics))


class IncrementalAlterConfigsTranslation(Translation):
    """Changes single settings of topics (KIP-339)."""

    api = ApiKey.ALTER_TOPICS
    operation = Operation.ALTER_CONFIGS
    _messages: Any = incremental_alter_configs
    _response: Any = incremental_alter_configs.IncrementalAlterConfigsResponse

    def __init__(self, request: Any, version: int, node: Node) -> None:
        super().__init__(request, version, node)
        self._refused: dict[int, tuple[KafkaErrorCode, str]] = {}
        changes = []
        for index, one in enumerate(request.resources):
            if one.resource_type != TOPIC:
                detail = "this API can only change topic settings"
                self._refused[index] = (KafkaErrorCode.INVALID_REQUEST, detail)
                continue
            try:
                config = self._config_changes(one)
            except RefusedError as error:
                self._refused[index] = (kafka_code(error.code), error.detail)
            else:
                changes.append(TopicAlteration(one.resource_name, _UNSPECIFIED, config))
        timeout_ms = 30_000  # the request has none
        self.native = AlterTopicsRequest(tuple(changes), timeout_ms, request.validate_only)

    def _config_changes(self, one: Any) -> dict[str, str | None]:
        """The settings to change; a value of None resets a setting.

        Raises:
            RefusedError: The requested change is not possible.
        """
        return to_native((each.name, self._value(one.resource_name, each)) for each in one.configs)

    def _value(self, topic: str, change: Any) -> str | None:
        """A setting's new value; None resets it.

        Raises:
            RefusedError: The value is missing, or the operation does not apply to the setting.
        """
        if change.config_operation == _DELETE:
            return None
        if change.value is None:
            detail = f"{change.name!r} needs a value; delete the setting to restore its default"
            raise RefusedError(ErrorCode.INVALID_REQUEST, detail)
        if change.config_operation == _SET:
            return str(change.value)
        if change.name != _LIST_SETTING or change.config_operation not in (_APPEND, _SUBTRACT):
            detail = f"{change.name!r} can only be set or deleted as a whole"
            raise RefusedError(ErrorCode.INVALID_CONFIG, detail)
        record = self.node.state.topics.get(topic)
        now = "delete" if record is None else self.node.topic_settings(record).cleanup_policy
        named = [item.strip() for item in change.value.split(",")]
        items = [item for item in now.split(",") if item not in named]
        return ",".join(sorted(items + (named if change.config_operation == _APPEND else [])))

    def to_response(self, found: Any, throttle_ms: int) -> Any:
        """Report the outcome for each resource."""
        outcomes = iter(found.topics)
        responses = []
        for index, one in enumerate(self.request.resources):
            if index in self._refused:
                code, detail = self._refused[index]
            else:
                error, detail = next(outcomes)
                code = kafka_code(error)
            responses.append(
                self._messages.AlterConfigsResourceResponse(
                    code, detail, one.resource_type, one.resource_name
                )
            )
        return self._response(throttle_ms, tuple(responses))

    def rejection_response(self, code: ErrorCode, detail: str) -> Any:
        """Return the same error for every topic.

        Other problems with the request are not revealed to an unauthorised caller.
        """
        indexes = range(len(self.request.resources))
        self._refused = dict.fromkeys(indexes, (kafka_code(code), detail))
        return AlterTopicsResponse(())


class AlterConfigsTranslation(IncrementalAlterConfigsTranslation):
    """AlterConfigs: replaces a topic's settings, resetting those that the request omits.

    Settings that Kafka lacks, such as ``importing``, are kept: Kafka clients cannot specify them.
    """

    _messages = alter_configs
    _response = alter_configs.AlterConfigsResponse

    def _config_changes(self, one: Any) -> dict[str, str | None]:
        topic = self.node.state.topics.get(one.resource_name)
        shared = {each.name for each in SHARED.values()}
        known = topic.overrides if topic else ()
        reset: dict[str, str | None] = {name: None for name in known if name in shared}
        return reset | to_native((each.name, each.value) for each in one.configs)
