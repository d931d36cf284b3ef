"""Cluster-wide settings, which override each broker's own and can change at run time.

If the cluster has no value for a setting, each broker uses its own. Topic defaults then follow the
rules of `topic_defaults`.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from streambus_broker.config.broker import BrokerConfig
from streambus_broker.config.features import Feature
from streambus_broker.config.table import (
    check_settings,
    parse_setting,
    setting,
    settings_of,
    unknown_key_error,
)
from streambus_broker.controller.topic_defaults import BUILT_IN, PREFIX, SETTING_NAMES
from streambus_broker.errors import RefusedError, SettingError
from streambus_protocol import ClusterSetting, ErrorCode

if TYPE_CHECKING:
    from collections.abc import Mapping

REPLICATION_FACTOR_MAX = 3
"""The largest default replication factor: three replicas survive the loss of one."""


LEVEL = "level"
"""The cluster level, which is shown and raised like a setting; it is not a broker setting."""


def _broker_setting(key: str) -> Any:
    """Declare a cluster setting with the default and range of the matching broker setting."""
    _, default, spec = settings_of(BrokerConfig)[key]
    return setting(
        default, spec.help, minimum=spec.minimum, maximum=spec.maximum,
        choices=spec.choices, unlimited=spec.unlimited,
    )  # fmt: skip


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterSettings:
    """The settings of a cluster."""

    default_replication_factor: int = _broker_setting("default_replication_factor")
    default_partitions: int = _broker_setting("default_partitions")
    replication_throttle_bytes_per_s: int = _broker_setting("replication_throttle_bytes_per_s")
    finalize_upgrade_after_ms: int = _broker_setting("finalize_upgrade_after_ms")
    default_retention_ms: int = _broker_setting("default_retention_ms")
    default_retention_bytes: int = _broker_setting("default_retention_bytes")
    default_max_message_bytes: int = _broker_setting("default_max_message_bytes")
    default_compression: str = _broker_setting("default_compression")
    default_message_timestamp_type: str = _broker_setting("default_message_timestamp_type")
    default_min_insync_replicas: int = _broker_setting("default_min_insync_replicas")
    default_cleanup_policy: str = _broker_setting("default_cleanup_policy")
    default_delete_retention_ms: int = _broker_setting("default_delete_retention_ms")
    default_min_compaction_lag_ms: int = _broker_setting("default_min_compaction_lag_ms")
    default_max_compaction_lag_ms: int = _broker_setting("default_max_compaction_lag_ms")
    group_retention_ms: int = _broker_setting("group_retention_ms")

    def __post_init__(self) -> None:
        check_settings(self)


_REPORTED_SETTINGS = frozenset({"group_retention_ms", *(PREFIX + key for key in BUILT_IN)})


def check_defaults(values: Mapping[str, Any]) -> None:
    """Validate the setting defaults that a broker reports or the cluster has adopted.

    See `topic_defaults`.

    Raises:
        ValueError, SettingError: A key or a value is invalid.
    """
    if unknown := values.keys() - SETTING_NAMES.keys():
        raise ValueError(f"unknown defaults: {sorted(unknown)}")
    ClusterSettings(**{SETTING_NAMES[key]: value for key, value in values.items()})


def parse_cluster_settings(
    values: Mapping[str, str | None],
) -> tuple[tuple[str, int | str | None], ...]:
    """Parse cluster settings from text into typed values, for `SetClusterSettings`.

    Raises:
        RefusedError: A setting is unknown, or its value is invalid.
    """
    parsed: list[tuple[str, int | str | None]] = []
    try:
        for key, value in values.items():
            if key not in settings_of(ClusterSettings):
                raise unknown_key_error(key, settings_of(ClusterSettings))
            typed = None if value is None else parse_setting(ClusterSettings, key, value)
            parsed.append((key, typed))
    except SettingError as problem:
        raise RefusedError(ErrorCode.INVALID_CONFIG, str(problem)) from problem
    return tuple(parsed)


def level_of_setting(key: str) -> int:
    """The lowest cluster level at which all brokers apply this setting."""
    return Feature.AGREED_DEFAULTS.level if key in _REPORTED_SETTINGS else 1


def parse_level(value: str | None) -> int:
    """Parse a requested cluster level.

    Raises:
        RefusedError: The value is not an integer.
    """
    if value is None or not value.isdecimal() or len(value) > 9:
        raise RefusedError(
            ErrorCode.INVALID_CONFIG,
            f"level: {value!r:.40} is not a level; `streambus cluster upgrade` lists the levels",
        )
    return int(value)


def effective_value(settings: Mapping[str, int | str], config: BrokerConfig, key: str) -> int:
    """The value of a setting: the cluster's, or else this broker's."""
    return int(settings.get(key, getattr(config, key)))


def list_effective_settings(
    settings: Mapping[str, int | str], config: BrokerConfig, defaults: Mapping[str, int | str]
) -> tuple[ClusterSetting, ...]:
    """All cluster settings, each with its value and its source."""
    decided = {SETTING_NAMES[key]: value for key, value in defaults.items()}
    return tuple(
        ClusterSetting(
            key,
            str(decided[key] if key in decided else effective_value(settings, config, key)),
            "cluster" if key in settings else "broker",
        )
        for key in settings_of(ClusterSettings)
    )
