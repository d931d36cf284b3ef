"""Move from Apache Kafka to StreamBus: topics, groups, access rules, schemas, configuration."""

from streambus_migrate._version import __version__

__all__ = ["__version__"]
