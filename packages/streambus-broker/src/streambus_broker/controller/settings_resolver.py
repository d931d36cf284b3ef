"""Resolves topic settings from a broker's configuration and the metadata, without I/O."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.config.topics import restrict_to_level
from streambus_broker.controller import topic_defaults
from streambus_broker.controller.settings import REPLICATION_FACTOR_MAX
from streambus_protocol import COORDINATION_TOPIC

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from streambus_broker.config.broker import BrokerConfig
    from streambus_broker.config.topics import TopicSettings
    from streambus_broker.controller.records import TopicRecord
    from streambus_broker.controller.state import ClusterState


class SettingsResolver:
    """The topic settings and defaults in effect on one broker, as of the last `refresh`.

    Attributes:
        local_defaults: This broker's own defaults for topic settings.
        defaults: The cluster-wide values in effect for the settings in ``local_defaults``.
        topic_defaults: The topic settings among ``defaults``.
        scoped_defaults: The topic defaults among this broker's run-time settings.
        conflicting_defaults: The ``defaults`` on which the brokers have never agreed.
    """

    def __init__(
        self, config: BrokerConfig, state: ClusterState, voter_count: Callable[[], int]
    ) -> None:
        self._node_id = config.node_id
        self._state = state
        self._voter_count = voter_count
        self.topic_defaults = own = config.topic_defaults()
        self.local_defaults = {key: getattr(own, key) for key in topic_defaults.BUILT_IN}
        self.local_defaults |= {key: getattr(config, key) for key in topic_defaults.BROKER_SETTINGS}
        self.defaults: dict[str, topic_defaults.Value] = self.local_defaults
        self.conflicting_defaults: dict[str, topic_defaults.Value] = {}
        self.scoped_defaults: Mapping[str, int | bool | str] = {}

    def refresh(self) -> bool:
        """Take the topic defaults from the metadata; return whether they have changed.

        This broker's own configured defaults are taken into account even before they are committed
        to the metadata. Otherwise a broker restarted with a longer retention would delete records
        under the old retention in the meantime.
        """
        state, node_id = self._state, self._node_id
        defaults = state.topic_defaults
        if node_id in state.brokers:
            report = topic_defaults.DefaultsReport(
                state.brokers[node_id].storage_id, self.local_defaults
            )
            defaults = defaults.with_report(node_id, report, state.brokers)
        before, conflicts_before = self.topic_defaults, self.conflicting_defaults
        self.conflicting_defaults = conflicts = topic_defaults.conflicts(state.settings, defaults)
        scoped_before = self.scoped_defaults
        self.scoped_defaults = state.scoped_settings.topic_defaults(node_id)
        self.defaults = restrict_to_level(
            self.local_defaults
            | conflicts
            | topic_defaults.effective_defaults(state.settings, defaults),
            state.cluster.level,
        )
        self.topic_defaults = before.overridden(topic_defaults.filter_topic_settings(self.defaults))
        return (
            self.topic_defaults != before
            or conflicts != conflicts_before
            or self.scoped_defaults != scoped_before
        )

    def default_partitions(self) -> int:
        """The partition count of a topic that is created without one."""
        return int(self.defaults["default_partitions"])

    def default_replication_factor(self) -> int:
        """The replication factor of a topic that is created without one.

        The initial quorum voters are counted as hosts even before they register, so that a topic
        created while the cluster forms does not end up with only one replica.
        """
        factor = int(self.defaults["default_replication_factor"])
        if factor != -1:
            return factor
        brokers = self._state.brokers
        unregistered = max(0, self._voter_count() - len(brokers))
        return min(REPLICATION_FACTOR_MAX, self._state.host_count(brokers) + unregistered)

    def of_topic(self, topic: TopicRecord) -> TopicSettings:
        """The settings in effect for a topic."""
        scoped = {} if topic.name == COORDINATION_TOPIC else self.scoped_defaults
        return topic_defaults.effective_settings(
            self.topic_defaults, self.conflicting_defaults, {**scoped, **topic.overrides}
        )

    def is_unset(self, topic: str, key: str) -> bool:
        """Whether a topic's setting has its built-in value because none was configured."""
        record = self._state.topics.get(topic)
        return not (
            (record is not None and key in record.overrides)
            or key in self.scoped_defaults
            or topic_defaults.PREFIX + key in self._state.settings
            or self.defaults.get(key) != topic_defaults.BUILT_IN.get(key)
        )

    def creation_settings(self) -> dict[str, int | bool | str]:
        """The defaults that a new topic stores as its own settings."""
        minimum = self.topic_defaults.min_insync_replicas
        key = topic_defaults.CREATION_TIME_SETTING
        return {} if minimum == -1 or key in self.scoped_defaults else {key: minimum}
