"""Ports that are reserved before a server starts and stay reserved after it dies."""

from __future__ import annotations

from streambus_broker.demo.cluster import local_addresses


def free_ports(count: int) -> list[int]:
    """Return unused ports."""
    return [int(address.rpartition(":")[2]) for address in local_addresses(count)]
