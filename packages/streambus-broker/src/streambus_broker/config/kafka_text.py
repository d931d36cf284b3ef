"""Validates the settings that are stored as Kafka's text. Pure.

Import this module on first use: it loads the Kafka protocol package.
"""

from __future__ import annotations

from streambus_broker.config.table import KAFKA_PREFIX
from streambus_broker.errors import SettingError
from streambus_protocol.kafka.errors import KafkaSettingError
from streambus_protocol.kafka.settings import DEFINITIONS


def parse_kafka_text(scope: str, key: str, value: object) -> str:
    """Parse a value whose key begins with `KAFKA_PREFIX`.

    Raises:
        SettingError: Kafka has no such setting, or the value is invalid.
    """
    definition = DEFINITIONS[scope].get(key.removeprefix(KAFKA_PREFIX))
    if definition is None:
        raise SettingError(key[:100], None, f"is not a {scope} setting of Kafka", "check its name")
    try:
        text = definition.parse(str(value))
    except KafkaSettingError as error:
        raise SettingError(error.key, error.value, error.problem, error.remedy) from error
    if definition.native and definition.to_kafka(definition.to_native(text)) == text:
        raise SettingError(key, None, "would have no effect", f"set {definition.native}")
    return text
