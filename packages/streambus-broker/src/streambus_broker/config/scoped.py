"""Settings of single brokers and groups, which change at run time and are stored in the metadata.

A new setting needs a field here and a cluster level; `kafka_definitions` gives it a Kafka name.
"""

from __future__ import annotations

from dataclasses import dataclass

from streambus_broker.config.table import (
    INT64_MAX,
    KAFKA_PREFIX,
    MINUTE_MS,
    SECOND_MS,
    check_settings,
    parse_setting,
    setting,
    settings_of,
    unknown_key_error,
)
from streambus_broker.config.topics import (
    SINGLE_TOPIC_SETTINGS,
    TopicSettings,
    parse_topic_setting,
)
from streambus_broker.errors import ConfigError, SettingError

BROKER, GROUP = "broker", "group"
ALL_BROKERS = ""
"""The name under which the settings that apply to every broker are stored."""
DEFAULT_PREFIX = "default_"
"""A broker setting with this prefix is the default of a topic setting."""
DEFAULT_MIN_IN_SYNC = DEFAULT_PREFIX + "min_insync_replicas"
"""Elections depend on this default, so it can be set only for all brokers."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BrokerSettings:
    """The run-time settings of one broker, apart from topic defaults."""

    leader_throttle_bytes_per_s: int = setting(
        -1, "bytes per second sent for the replicas in a topic's leader_throttled_replicas",
        minimum=0, maximum=INT64_MAX, unlimited=True,
    )  # fmt: skip
    follower_throttle_bytes_per_s: int = setting(
        -1, "bytes per second fetched for the replicas in a topic's follower_throttled_replicas",
        minimum=0, maximum=INT64_MAX, unlimited=True,
    )  # fmt: skip

    def __post_init__(self) -> None:
        check_settings(self)


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupSettings:
    """The settings of one group. Members of Kafka's classic protocol bring their own timeouts."""

    session_timeout_ms: int = setting(
        -1,
        "time in ms without a heartbeat after which a member is removed; -1 means 10 s for native "
        "members and 45 s for Kafka's",
        minimum=6 * SECOND_MS, maximum=30 * MINUTE_MS, unlimited=True,
    )  # fmt: skip
    heartbeat_interval_ms: int = setting(
        -1,
        "time in ms between a member's heartbeats; -1 means 1 s for Kafka's members; native "
        "members wait for at most 3 s, or a third of the session timeout",
        minimum=100, maximum=15 * SECOND_MS, unlimited=True,
    )  # fmt: skip
    assignment_interval_ms: int = setting(
        0, "minimum time in ms between rebalances, unless a timeout expires",
        minimum=0, maximum=15 * SECOND_MS,
    )  # fmt: skip

    def __post_init__(self) -> None:
        check_settings(self)
        if 0 <= self.session_timeout_ms <= (interval_ms := self.heartbeat_interval_ms):
            problem = f"is not below the session timeout, {self.session_timeout_ms}"
            error = SettingError("heartbeat_interval_ms", interval_ms, problem, "lower it")
            raise ConfigError([error])


TABLES: dict[str, type] = {BROKER: BrokerSettings, GROUP: GroupSettings}
DEFAULT_GROUP_SETTINGS = GroupSettings()


def check_key(scope: str, key: str) -> None:
    """Check that a broker or a group can have a setting.

    Raises:
        SettingError: It cannot.
    """
    known, prefixes = list(settings_of(TABLES[scope])), [KAFKA_PREFIX]
    if scope == BROKER:
        defaults = (
            each for each in settings_of(TopicSettings) if each not in SINGLE_TOPIC_SETTINGS
        )
        known += [DEFAULT_PREFIX + each for each in defaults]
        prefixes.append(DEFAULT_PREFIX + KAFKA_PREFIX)
    if key not in known and not key.startswith(tuple(prefixes)):
        raise unknown_key_error(key[:100], known)


def parse_scoped_setting(scope: str, key: str, value: str | None) -> int | bool | str | None:
    """Parse a setting of a broker or a group; None, which resets it, stays None.

    Raises:
        SettingError: The key is unknown, or the value is invalid.
    """
    from streambus_broker.config.kafka_definitions import parse_kafka_text

    check_key(scope, key)
    if value is None:
        return None
    if key.startswith(DEFAULT_PREFIX):
        return parse_topic_setting(key.removeprefix(DEFAULT_PREFIX), value)
    if key.startswith(KAFKA_PREFIX):
        return parse_kafka_text(scope, key, value)
    return parse_setting(TABLES[scope], key, value)
