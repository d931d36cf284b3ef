"""Normalizes responses, and compares two transcripts. Pure.

Every field is compared, except for the order of lists, the wording of messages, and values that
also differ between two Kafka clusters. Of a result with an error, only the code is compared.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from streambus_protocol.kafka import KafkaErrorCode

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

ABSENT = "<absent>"
_ERRORS = ("error_code", "partition_error_code", "acknowledge_error_code")
_WORDING = {
    "error_message",
    "batch_index_error_message",
    "acknowledge_error_message",
    "documentation",
}
_IDS = {"topic_id", "member_id", "leader", "producer_id"}
_LOCAL = {
    "cluster_id", "port", "log_dir", "total_bytes", "usable_bytes", "partition_size",
    "transaction_start_time_ms", "last_timestamp", "log_append_time_ms",
}  # fmt: skip
"""Fields whose values depend on the machine or the time. Only their presence is compared."""
_KEYS = (
    "name", "topic", "topic_name", "resource_type", "resource_name", "pattern_type", "principal",
    "operation", "permission_type", "group_id", "member_id", "transactional_id", "user", "key",
    "mechanism", "entity", "entity_type", "partition_index", "partition_id", "partition", "source",
)  # fmt: skip
"""The fields that identify an item of a list."""


class Call(NamedTuple):
    """A request and its normalized response."""

    api: str
    version: int
    user: str
    request: dict[str, Any]
    response: Any

    def __str__(self) -> str:
        return f"{self.api} v{self.version} as {self.user}: {self.request}"


class Mismatch(NamedTuple):
    """A field that differs; ``path`` reads like ``Metadata.topics[orders].is_internal``."""

    call: Call
    path: str
    kafka: Any
    streambus: Any

    def __str__(self) -> str:
        return f"{self.path}: Kafka {self.kafka!r}, StreamBus {self.streambus!r}"


def error_codes(value: Any) -> Iterator[int]:
    """Yield the error codes at all levels of a response."""
    if isinstance(value, tuple):
        yield from (getattr(value, name) for name in _ERRORS if hasattr(value, name))
        for each in value:
            yield from error_codes(each)


def normalize(value: Any, aliases: Mapping[Any, str], field: str = "") -> Any:
    """Convert a response to nested dicts whose keys are the segments of a path."""
    if hasattr(value, "_asdict"):
        value = value._asdict()
    if isinstance(value, dict):
        compared = (name for name in value if name not in _WORDING)
        return {f".{name}": normalize(value[name], aliases, name) for name in compared}
    if isinstance(value, tuple):
        return _by_key([normalize(each, aliases) for each in value])
    if field in _ERRORS:
        return KafkaErrorCode(value).name
    if field in _LOCAL:
        return ABSENT if value in (None, "", -1) else "<present>"
    return aliases.get(value, value) if field in _IDS else value


def _by_key(items: list[Any]) -> dict[str, Any]:
    keyed: dict[str, Any] = {}
    for item in items:
        key = str(item)
        if isinstance(item, dict):
            parts = (item.get(f".{name}") for name in _KEYS)
            key = " ".join(str(part) for part in parts if part not in (None, ""))
            key = key or str(item.get(".topic_id", item.get(".producer_id", "")))
        while f"[{key}]" in keyed:
            key += "+"
        keyed[f"[{key}]"] = item
    return dict(sorted(keyed.items()))


def compare(kafka: Call, streambus: Call) -> list[Mismatch]:
    """List the fields in which the responses to one request differ."""
    if kafka.api != streambus.api:
        return [Mismatch(kafka, "the next request", kafka.api, streambus.api)]
    found = _differences(kafka.api, kafka.response, streambus.response)
    return [Mismatch(kafka, *each) for each in found]


def _differences(path: str, kafka: Any, streambus: Any) -> Iterator[tuple[str, Any, Any]]:
    if isinstance(kafka, dict) and isinstance(streambus, dict):
        has_failed = any(each.get(".error_code", "NONE") != "NONE" for each in (kafka, streambus))
        for key in [".error_code"] if has_failed else kafka | streambus:
            yield from _differences(path + key, kafka.get(key, ABSENT), streambus.get(key, ABSENT))
    elif kafka != streambus:
        yield path, kafka, streambus
