"""Settings of single brokers and groups, which change at run time and are stored in the metadata.

A new setting needs a field here and a cluster level; `streambus_protocol.kafka.settings` gives it
a Kafka name.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from typing import Any

from streambus_broker.config.features import Feature
from streambus_broker.config.table import (
    DAY_MS,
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
    TIER_SETTINGS,
    TOPIC_DEFAULTS,
    TopicSettings,
    parse_topic_setting,
)
from streambus_broker.errors import ConfigError, SettingError
from streambus_protocol import QUEUE_KIND, SHARE_KIND

BROKER, GROUP = "broker", "group"
ALL_BROKERS = ""
"""The name under which the settings that apply to every broker are stored."""
DEFAULT_PREFIX = "default_"
"""A broker setting with this prefix is the default of a topic setting."""
DEFAULT_MIN_IN_SYNC = DEFAULT_PREFIX + "min_insync_replicas"
"""Elections depend on this default, so it can be set only for all brokers."""
TIER_DEFAULTS = tuple(DEFAULT_PREFIX + key for key in sorted(TIER_SETTINGS))
"""These defaults are copied into new topics, and change no existing topic."""
_QUEUE_DEFAULTS: dict[str, dict[str, Any]] = {
    QUEUE_KIND: {
        "auto_offset_reset": "earliest", "isolation_level": "read_committed",
        "retry_wait_ms": 100, "dead_letter_copy": "true", "locks_max": 10_000,
    },
    SHARE_KIND: {
        "auto_offset_reset": "latest", "isolation_level": "read_uncommitted",
        "retry_wait_ms": 0, "dead_letter_copy": "false", "locks_max": 2_000,
    },
}  # fmt: skip
LOCKS_MAX = 10_000
QUEUE_SETTINGS = (
    "auto_offset_reset", "isolation_level", "order", "lock_duration_ms", "locks_max",
    "attempts_max", "retry_wait_ms", "retry_wait_ms_max", "dead_letter_topic", "dead_letter_copy",
    "results",
)  # fmt: skip
"""The group settings that apply to queues."""
_DURATION = (
    r"by_duration:(?i:P(?=.)(?:(\d{1,9})D)?"
    r"(?:T(?=.)(?:(\d{1,9})H)?(?:(\d{1,9})M)?(?:(\d{1,12}(?:\.\d{0,9})?)S)?)?)"
)


def reset_age_ms(text: str) -> int | None:
    """The duration of a ``by_duration:`` value of ``auto_offset_reset``; None for other text."""
    found = re.fullmatch(_DURATION, text, re.ASCII)
    if found is None:
        return None
    units = zip(found.groups("0"), (DAY_MS, 60 * MINUTE_MS, MINUTE_MS, SECOND_MS), strict=True)
    return int(sum(float(count) * unit_ms for count, unit_ms in units))


def _check_offset_reset(text: str) -> str:
    is_valid = text in ("", "earliest", "latest") or reset_age_ms(text) is not None
    return "" if is_valid else "is not earliest, latest or by_duration:PnDTnHnMnS"


def _check_topic_name(text: str) -> str:
    is_valid = re.fullmatch(r"(?!__|\.\.?$)[a-zA-Z0-9._-]{0,249}", text)
    return "" if is_valid else "is not the name of an ordinary topic"


@dataclass(frozen=True, slots=True, kw_only=True)
class BrokerSettings:
    """The run-time settings of one broker, apart from topic defaults."""

    leader_throttle_bytes_per_s: int = setting(
        -1, "bytes per second sent for the replicas in a topic's leader_throttled_replicas",
        minimum=0, maximum=INT64_MAX, unlimited=True, level=5,
    )  # fmt: skip
    follower_throttle_bytes_per_s: int = setting(
        -1, "bytes per second fetched for the replicas in a topic's follower_throttled_replicas",
        minimum=0, maximum=INT64_MAX, unlimited=True, level=5,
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
        minimum=6 * SECOND_MS, maximum=30 * MINUTE_MS, unlimited=True, level=5,
    )  # fmt: skip
    heartbeat_interval_ms: int = setting(
        -1,
        "time in ms between a member's heartbeats; -1 means 1 s for Kafka's members; native "
        "members wait for at most 3 s, or a third of the session timeout",
        minimum=100, maximum=15 * SECOND_MS, unlimited=True, level=5,
    )  # fmt: skip
    assignment_interval_ms: int = setting(
        0, "minimum time in ms between rebalances, unless a timeout expires",
        minimum=0, maximum=15 * SECOND_MS, level=5,
    )  # fmt: skip
    auto_offset_reset: str = setting(
        "",
        "where a queue starts: earliest, latest, or by_duration:PT1H for an ISO 8601 age; empty "
        "means earliest, or latest if a Kafka client created the group",
        check=_check_offset_reset,
        level=6,
    )
    isolation_level: str = setting(
        "",
        "whether a queue delivers records of open and aborted transactions; empty means "
        "read_committed, or read_uncommitted if a Kafka client created the group",
        choices=("", "read_committed", "read_uncommitted"),
        level=6,
    )
    order: str = setting(
        "none", "'key' makes a queue deliver only the oldest unfinished record of each key",
        choices=("none", "key"), level=6,
    )  # fmt: skip
    lock_duration_ms: int = setting(
        30 * SECOND_MS, "time in ms after which a queue's lock expires unless it is renewed",
        minimum=100, maximum=DAY_MS, level=6,
    )  # fmt: skip
    locks_max: int = setting(
        -1,
        "records of one partition that a queue's members may hold together; -1 means 10,000, or "
        "2,000 if a Kafka client created the group",
        minimum=1, maximum=LOCKS_MAX, unlimited=True, level=6,
    )  # fmt: skip
    attempts_max: int = setting(
        5, "failed attempts after which a queue stops retrying a record; a new native queue "
        "without retry settings gets 15",
        minimum=1, maximum=255, level=6,
    )  # fmt: skip
    retry_wait_ms: int = setting(
        -1,
        "a queue's backoff in ms after the first failure, doubled after each further one; -1 means "
        "100, or 0 if a Kafka client created the group",
        minimum=0, maximum=DAY_MS, unlimited=True, level=6,
    )  # fmt: skip
    retry_wait_ms_max: int = setting(
        30 * SECOND_MS, "backoff in ms at which the doubling stops; a new native queue without "
        "retry settings gets 5 minutes",
        minimum=0, maximum=DAY_MS, level=6,
    )  # fmt: skip
    dead_letter_topic: str = setting(
        "", "topic for a queue's failed records; setting it requires write access to the topic",
        check=_check_topic_name, level=6,
    )  # fmt: skip
    dead_letter_copy: str = setting(
        "",
        "whether a dead letter has the record's key, value and headers; empty means true, or "
        "false if a Kafka client created the group",
        choices=("", "true", "false"),
        level=6,
    )
    results: str = setting(
        "",
        "topic in which a queue's workers store the return value of each job, under the job's key; "
        "setting it requires write access to the topic, and dead letters that have keys",
        check=_check_topic_name,
        level=10,
    )

    def for_queue(self, kind: str) -> GroupSettings:
        """Fill in the defaults that depend on the kind of request that created the queue."""
        defaults = _QUEUE_DEFAULTS[kind].copy()
        if self.results:
            defaults["dead_letter_copy"] = "true"
        return replace(self, **{k: v for k, v in defaults.items() if getattr(self, k) in ("", -1)})

    def __post_init__(self) -> None:
        check_settings(self)
        if 0 <= self.session_timeout_ms <= (interval_ms := self.heartbeat_interval_ms):
            problem = f"is not below the session timeout, {self.session_timeout_ms}"
            error = SettingError("heartbeat_interval_ms", interval_ms, problem, "lower it")
            raise ConfigError([error])
        if self.results and (conflict := self._results_conflict()):
            raise ConfigError([SettingError("results", self.results, *conflict)])

    def _results_conflict(self) -> tuple[str, str] | None:
        """Why a job's outcome could not be found by its key, and the remedy; None if it can."""
        if not self.dead_letter_topic:
            return "needs dead letters, which record the failures", "set dead_letter_topic"
        if self.dead_letter_topic == self.results:
            return "is also the dead letter topic", "choose another topic"
        if self.dead_letter_copy == "false":
            return "needs the job's key in its dead letter", "set dead_letter_copy=true"
        if self.order == "key":
            return "needs a unique key for each job, so order=key has no effect", "set order=none"
        return None


TABLES: dict[str, type] = {BROKER: BrokerSettings, GROUP: GroupSettings}
DEFAULT_GROUP_SETTINGS = GroupSettings()
SETTING_LEVELS = {
    key: spec.level
    for table in (TopicSettings, *TABLES.values())
    for key, (_, _, spec) in settings_of(table).items()
}
"""The cluster level of each setting of topics, brokers and groups."""


def level_of_scoped_key(key: str) -> int:
    """The lowest cluster level at which every broker can store a broker's or group's setting."""
    if key.startswith((KAFKA_PREFIX + "share.", KAFKA_PREFIX + "errors.")):
        return Feature.QUEUES.level
    if key in TIER_DEFAULTS:
        return Feature.TIER_DEFAULTS.level
    return max(
        Feature.EXTENDED_SETTINGS.level, SETTING_LEVELS.get(key.removeprefix(DEFAULT_PREFIX), 1)
    )


def check_key(scope: str, key: str) -> None:
    """Check that a broker or a group can have a setting.

    Raises:
        SettingError: It cannot.
    """
    known, prefixes = list(settings_of(TABLES[scope])), [KAFKA_PREFIX]
    if scope == BROKER:
        known += [*(DEFAULT_PREFIX + each for each in TOPIC_DEFAULTS), *TIER_DEFAULTS]
        prefixes.append(DEFAULT_PREFIX + KAFKA_PREFIX)
    if key not in known and not key.startswith(tuple(prefixes)):
        raise unknown_key_error(key[:100], known)


def parse_scoped_setting(scope: str, key: str, value: str | None) -> int | bool | str | None:
    """Parse a setting of a broker or a group; None, which resets it, stays None.

    Raises:
        SettingError: The key is unknown, or the value is invalid.
    """
    from streambus_broker.config.kafka_text import parse_kafka_text

    check_key(scope, key)
    if value is None:
        return None
    if key.startswith(DEFAULT_PREFIX):
        return parse_topic_setting(key.removeprefix(DEFAULT_PREFIX), value)
    if key.startswith(KAFKA_PREFIX):
        return parse_kafka_text(scope, key, value)
    return parse_setting(TABLES[scope], key, value)
