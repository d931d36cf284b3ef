"""Creates the admin client that the commands use."""

from __future__ import annotations

from streambus_client import Admin
from streambus_client._cli._profile import profile


def open_admin(brokers: str, timeout_s: float) -> Admin:
    """Create a command's admin client, which the caller must close."""
    return Admin(
        brokers,
        request_timeout_ms=timeout_s * 1000,
        client_id="streambus-cli",
        security=profile(),
    )
