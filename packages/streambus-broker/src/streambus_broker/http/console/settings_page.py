"""The settings of a topic: their effective values, and where each value comes from."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.config.table import format_setting, settings_of
from streambus_broker.config.topics import TopicSettings
from streambus_broker.http.console.formatting import exact_duration, exact_size, shell_quote
from streambus_broker.http.console.schema_pages import subjects_of_topic
from streambus_protocol import DescribeTopicsRequest, NamedTuple

if TYPE_CHECKING:
    from streambus_broker.http.console.page_request import Context, PageRequest

_KAFKA_ONLY = "stored for Kafka clients to read back; it has no effect"


class SettingRow(NamedTuple):
    """One setting of a topic.

    Attributes:
        name: The setting's name.
        value: Its effective value, as the command line takes it.
        quantity: The value with a unit, such as ``7 d``; empty if it has none.
        source: ``topic``, ``cluster`` or ``default``.
        help: Its meaning.
    """

    name: str
    value: str
    quantity: str
    source: str
    help: str


async def settings_page(page: PageRequest) -> Context:
    """Build the template context."""
    topic = page.topic()
    page.connection.authorize(DescribeTopicsRequest((topic.name,)))
    settings, known = page.broker.node.settings.of_topic(topic), settings_of(TopicSettings)
    rows = []
    for name, (_, default, facts) in known.items():
        value = getattr(settings, name)
        inherited = "default" if value == default else "cluster"
        source = "topic" if name in topic.overrides else inherited
        rows.append(
            SettingRow(name, format_setting(value), _quantity(name, value), source, facts.help)
        )
    rows += [
        SettingRow(name, format_setting(value), "", "topic", _KAFKA_ONLY)
        for name, value in topic.overrides.items()
        if name not in known
    ]
    return {
        "title": f"{topic.name} settings",
        "topic": topic,
        "subjects": subjects_of_topic(page, topic.name),
        "retention": describe_retention(settings),
        "settings": sorted(rows, key=lambda each: each.source != "topic"),
        "command": f"streambus topic describe {shell_quote(topic.name)}",
    }


def describe_retention(settings: TopicSettings) -> str:
    """Summarize the cleanup policy, with the retention limits if they apply."""
    policy = f"cleanup policy {settings.cleanup_policy}"
    if settings.importing:
        return f"{policy}, suspended during the import"
    if "delete" not in settings.cleanup_policy:
        return policy
    limits = [exact_duration(settings.retention_ms)] if settings.retention_ms >= 0 else []
    if settings.retention_bytes >= 0:
        limits.append(f"{exact_size(settings.retention_bytes)} per partition")
    return f"{policy} · retention {' or '.join(limits) or 'unlimited'}"


def _quantity(name: str, value: object) -> str:
    if not isinstance(value, int) or value == 0:
        return ""
    if value < 0:
        return "unlimited" if name.startswith("retention_") else "unset"
    if "_ms" in name:
        return exact_duration(value)
    return exact_size(value) if "_bytes" in name else ""
