"""Converts topic settings to the strings that are sent on the wire."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_client._arguments import settings_of

if TYPE_CHECKING:
    from collections.abc import Mapping


def config_text(config: Mapping[str, object] | None) -> dict[str, str]:
    """Write settings as text: booleans as true and false, sequences separated by commas.

    Raises:
        InvalidArgumentError: the settings are not a mapping with string keys.
    """
    return {name: setting_text(value) for name, value in settings_of(config).items()}


def alteration_text(
    config: Mapping[str, object | None] | None, argument: str = "config"
) -> dict[str, str | None]:
    """Like ``config_text``, but keep None, which resets a setting to its default."""
    return {
        name: None if value is None else setting_text(value)
        for name, value in settings_of(config, argument).items()
    }


def setting_text(value: object) -> str:
    """Write one setting as text."""
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, list | tuple):
        return ",".join(setting_text(item) for item in value)
    return str(value)
