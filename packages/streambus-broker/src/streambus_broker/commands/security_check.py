"""Finds security gaps in a running cluster, for ``streambus security check``."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from streambus_broker.config.addresses import join_address
from streambus_broker.security.local_check import CheckResult, check_store
from streambus_client import Admin
from streambus_client.errors import ClientError

if TYPE_CHECKING:
    from collections.abc import Iterator

    from streambus_client import Security

_REQUEST_TIMEOUT_MS = 1_500
_BROAD_GRANTS = {
    "admin": "may do everything, like the user admin",
    "manage *": "may delete every topic",
    "write *": "may write to every topic",
    "read *": "may read every topic",
    "manage group:*": "may delete every group",
    "manage user:*": "may impersonate every user except administrators",
}


def check_cluster(servers: str, security: Security, timeout_s: float) -> Iterator[CheckResult]:
    """Check a cluster for anonymous access, broad grants and security health problems.

    Raises:
        ClientError: No broker responds, or the caller is not an administrator.
    """
    with Admin(servers, security=security, request_timeout_ms=timeout_s * 1000) as admin:
        brokers = admin.cluster().brokers
        grants = admin.alter_grants()
        components = [(each.node_id, one) for each in admin.health() for one in each.components]
        urls = {}
        with suppress(ClientError):  # needs the controller; the other checks do not
            urls["backup"] = admin.backup_status().url
            urls["tiered storage"] = admin.describe_tiering().url
    for purpose, url in urls.items():
        if url.startswith("file://"):
            yield from check_store(purpose, Path(url.removeprefix("file://")))
    for broker in brokers:
        address = join_address(broker.host, broker.port)
        problem = "allows anonymous clients full access: restart it without --security-optional"
        yield CheckResult(
            f"broker {broker.node_id}", "", address, problem if _allows_anonymous(address) else ""
        )
    for broker_id, component in components:
        if component.name == "security" and component.reason:
            yield CheckResult(f"broker {broker_id}", "", "health", component.reason)
    for holder, held in sorted(grants.items()):
        for grant in held:
            if grant in _BROAD_GRANTS:
                remedy = (
                    f"`streambus grant {holder} {grant!r} --remove`, unless the grant is needed"
                )
                yield CheckResult(holder, "", f"grant {grant}", f"{_BROAD_GRANTS[grant]}: {remedy}")


def _allows_anonymous(address: str) -> bool:
    """Whether a broker answers an anonymous client without TLS."""
    try:
        with Admin(address, request_timeout_ms=_REQUEST_TIMEOUT_MS) as anonymous:
            anonymous.list_topics()
    except ClientError:
        return False
    return True
