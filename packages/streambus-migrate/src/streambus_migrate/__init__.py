"""Move from Apache Kafka to StreamBus: topics, groups, ACLs, schemas, configuration."""

from streambus_migrate._version import __version__

__all__ = ["__version__"]
