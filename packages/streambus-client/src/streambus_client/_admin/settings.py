"""Converts topic settings to the strings that are sent on the wire."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_client._arguments import validate_settings

if TYPE_CHECKING:
    from collections.abc import Mapping


def format_config(config: Mapping[str, object] | None) -> dict[str, str]:
    """Write settings as text: booleans as true and false, sequences separated by commas.

    Raises:
        InvalidArgumentError: the settings are not a mapping with string keys.
    """
    return {name: format_setting(value) for name, value in validate_settings(config).items()}


def format_config_changes(
    config: Mapping[str, object | None] | None, argument: str = "config"
) -> dict[str, str | None]:
    """Like ``format_config``, but keep None, which resets a setting to its default."""
    return {
        name: None if value is None else format_setting(value)
        for name, value in validate_settings(config, argument).items()
    }


def format_setting(value: object) -> str:
    """Write one setting as text."""
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, list | tuple):
        return ",".join(format_setting(item) for item in value)
    return str(value)
