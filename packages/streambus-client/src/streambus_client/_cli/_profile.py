"""The security profile that all commands use."""

from __future__ import annotations

from streambus_client import Security

profile = Security.chosen
