"""Write docs/reference/settings.md: ``python -m tools.settings_document``."""

from __future__ import annotations

from streambus_broker import BrokerConfig, TopicSettings
from streambus_broker.config.table import SettingSpec, settings_of
from tools import ROOT

DOCUMENT = ROOT / "docs/reference/settings.md"

INTRODUCTION = """# Settings

Generated from the declarations in `streambus_broker.config`; do not edit by hand.

Flags (`--data-dir` for `data_dir`) override environment variables (`STREAMBUS_<SETTING>`), which
override the top-level keys of a TOML file (`streambus serve --config FILE`). Set topic settings
with `streambus topic create --config NAME=VALUE`.

Durations are in milliseconds and sizes in bytes, unless they have a
[unit](command-line.md#accepted-forms), as in `1h30m` and `1.5GiB`.

## Broker
"""

TOPIC = """
## Topics

Unset values come from `default_<setting>`.
"""


def _range(facts: SettingSpec) -> str:
    if facts.choices:
        return ", ".join(f"`{choice}`" for choice in facts.choices)
    if facts.minimum is None:
        return ""
    high = "" if facts.maximum == 2**63 - 1 else f" to {facts.maximum:,}"
    return f"{facts.minimum:,}{high or ' or more'}" + ("; -1: no limit" if facts.unlimited else "")


def _default(value: object) -> str:
    if isinstance(value, bool):
        return f"`{str(value).lower()}`"
    if isinstance(value, int):
        return f"{value:,}"
    return f"`{value}`" if value else "empty"


def _table(model: type) -> list[str]:
    lines = ["| setting | default | range | meaning |", "|---|---|---|---|"]
    for name, (_, default, facts) in settings_of(model).items():
        meaning = facts.help.replace("|", "\\|")
        lines.append(f"| `{name}` | {_default(default)} | {_range(facts)} | {meaning} |")
    return lines


def render() -> str:
    """The whole document."""
    parts = [INTRODUCTION, *_table(BrokerConfig), TOPIC, *_table(TopicSettings)]
    return "\n".join(parts) + "\n"


if __name__ == "__main__":
    DOCUMENT.write_text(render(), encoding="utf-8")
