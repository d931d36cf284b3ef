"""Finds the settings of this machine's broker, for the commands that work beside ``serve``."""

from __future__ import annotations

import os
from contextlib import suppress
from itertools import pairwise
from typing import TYPE_CHECKING

from streambus_broker.config.broker import BrokerConfig
from streambus_broker.config.loader import ResolvedSettings, resolve_settings
from streambus_broker.config.table import settings_of
from streambus_client.inputs.environment import FALLBACK_PREFIX

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence


def container_command() -> list[str]:
    """Return the command of the container's main process; empty outside the image."""
    if f"{FALLBACK_PREFIX}DATA_DIR" in os.environ:
        with suppress(OSError), open("/proc/1/cmdline", "rb") as file:
            return os.fsdecode(file.read()).split("\0")
    return []


def flags_of(command: Sequence[str]) -> dict[str, str]:
    """Map each long flag of a command line, spelled like a setting, to the value after it."""
    found = {}
    for word, following in pairwise([*command, ""]):
        if word.startswith("--"):
            name, equals, value = word[2:].partition("=")
            found[name.replace("-", "_")] = value if equals else following
    return found


def settings_of_command(command: Sequence[str], environment: Mapping[str, str]) -> ResolvedSettings:
    """Resolve the settings of a ``serve`` command line. Another command's flags are ignored."""
    given = flags_of(command) if "serve" in command else {}
    flags = {
        key: given[key]
        for key, (kind, _, _) in settings_of(BrokerConfig).items()
        if key in given and kind is not bool
    }
    return resolve_settings(given.get("config"), environment, flags)
