"""ACLs, users and quotas of a Kafka cluster."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_migrate.acls import Rule
from streambus_migrate.errors import SourceRefusalError
from streambus_protocol.kafka import KafkaErrorCode
from streambus_protocol.kafka.messages.describe_acls import DescribeAclsRequest
from streambus_protocol.kafka.messages.describe_client_quotas import DescribeClientQuotasRequest
from streambus_protocol.kafka.messages.describe_user_scram_credentials import (
    DescribeUserScramCredentialsRequest,
)

if TYPE_CHECKING:
    from streambus_migrate.source.cluster import KafkaCluster

_ANY = 1
_QUOTAS = {
    "producer_byte_rate": ("bytes_in_per_s", 1),
    "consumer_byte_rate": ("bytes_out_per_s", 1),
    "request_percentage": ("handler_percent", 1),
    "controller_mutation_rate": ("changes_per_min", 60),
}
"""Maps each Kafka user quota to its StreamBus name and unit conversion factor."""
_MECHANISMS = {1: "SCRAM-SHA-256", 2: "SCRAM-SHA-512"}


async def read_acls(source: KafkaCluster) -> list[Rule]:
    """Return all ACLs; none if the cluster has no authorizer.

    Raises:
        SourceError: The cluster does not respond, or the caller lacks permission.
    """
    response = await source.request(DescribeAclsRequest(_ANY, None, _ANY, None, None, _ANY, _ANY))
    if response.error_code == KafkaErrorCode.SECURITY_DISABLED:
        return []
    if response.error_code:
        raise SourceRefusalError("of the source", "ACLs", response.error_code)
    return [
        Rule(
            one.principal, one.host, one.operation, one.permission_type,
            resource.resource_type, resource.resource_name, resource.pattern_type,
        )
        for resource in response.resources
        for one in resource.acls
    ]  # fmt: skip


async def read_users(source: KafkaCluster) -> dict[str, str]:
    """Return the SCRAM users and their mechanisms. Kafka does not export credentials.

    Raises:
        SourceError: The cluster does not respond, or the caller lacks permission.
    """
    response = await source.request(DescribeUserScramCredentialsRequest(None))
    if response.error_code:
        raise SourceRefusalError("of the source", "users", response.error_code)
    return {
        one.user: ", ".join(_MECHANISMS.get(each.mechanism, "?") for each in one.credential_infos)
        for one in response.results
    }


async def read_quotas(source: KafkaCluster) -> list[str]:
    """List the users' quotas, one line each, with the equivalent StreamBus command.

    Raises:
        SourceError: The cluster does not respond, or the caller lacks permission.
    """
    response = await source.request(DescribeClientQuotasRequest())
    if response.error_code:
        raise SourceRefusalError("of the source", "quotas", response.error_code)
    lines = []
    for entry in response.entries or ():
        limits = {value.key: value.value for value in entry.values}
        entity = {each.entity_type: each.entity_name for each in entry.entity}
        entity_name = " ".join(
            f"{kind} {name or '(default)'}" for kind, name in sorted(entity.items())
        )
        if entity.keys() != {"user"} or limits.keys() - _QUOTAS.keys():
            lines.append(f"quota of {entity_name}: review manually, only users have quotas here")
            continue
        arguments = " ".join(
            f"{name}={limits[key] * factor:.0f}"
            for key, (name, factor) in _QUOTAS.items()
            if key in limits
        )
        user = entity["user"] or "'*'"
        lines.append(f"quota of {entity_name}: streambus quota {user} {arguments}")
    return lines
