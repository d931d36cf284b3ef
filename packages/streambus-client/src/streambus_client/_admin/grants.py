"""Operations on grants (ACLs), quotas and certificate revocations."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from streambus_client._admin.settings import format_config_changes
from streambus_client._arguments import validate_int, validate_str, validate_strs
from streambus_client._network.controller import request_controller
from streambus_client.errors import InvalidArgumentError
from streambus_protocol import (
    AclBinding,
    AlterAclsRequest,
    AlterClientQuotasRequest,
    AlterGrantsRequest,
    AlterQuotaRequest,
    ClientQuota,
    RevokeCertificatesRequest,
)

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from streambus_client._network.operations import Operation, Session


def alter_grants(
    session: Session, user: str, add: Sequence[str], remove: Sequence[str], deadline: float
) -> Operation[dict[str, tuple[str, ...]]]:
    """Change a user's grants, and return the grants of all users."""
    request = AlterGrantsRequest(
        validate_str("user", user), validate_strs("add", add), validate_strs("remove", remove)
    )
    response = yield from request_controller(session, request, "grants", _error_of, deadline)
    return dict(response.grants)


def alter_quota(
    session: Session, holder: str, limits: Mapping[str, object | None] | None, deadline: float
) -> Operation[dict[str, dict[str, int]]]:
    """Change the quota of a user, a role or the default; return all quotas."""
    request = AlterQuotaRequest(
        validate_str("holder", holder), format_config_changes(limits, "limits")
    )
    response = yield from request_controller(session, request, "quotas", _error_of, deadline)
    return {name: dict(each) for name, each in response.quotas.items()}


def alter_acls(
    session: Session, add: Sequence[AclBinding], remove: Sequence[AclBinding], deadline: float
) -> Operation[list[AclBinding]]:
    """Add and remove Kafka ACLs; return all stored ACLs."""
    request = AlterAclsRequest(_validate_acls("add", add), _validate_acls("remove", remove))
    response = yield from request_controller(session, request, "ACLs", _error_of, deadline)
    return list(response.acls)


def alter_client_quotas(
    session: Session, changes: Sequence[ClientQuota], deadline: float
) -> Operation[list[ClientQuota]]:
    """Change Kafka's client quotas; return all of them."""
    _check_items("changes", changes, ClientQuota)
    request = AlterClientQuotasRequest(
        tuple(
            ClientQuota(
                format_config_changes(entity, "entity"), format_config_changes(limits, "limits")
            )
            for entity, limits in changes
        )
    )
    response = yield from request_controller(session, request, "quotas", _error_of, deadline)
    return list(response.quotas)


def _check_items(name: str, items: object, kind: type) -> None:
    if not isinstance(items, list | tuple) or not all(isinstance(each, kind) for each in items):
        raise InvalidArgumentError(name, f"must be a list of {kind.__name__}")


def _validate_acls(name: str, acls: Sequence[AclBinding]) -> tuple[AclBinding, ...]:
    _check_items(name, acls, AclBinding)
    for acl in acls:
        for field in ("resource_name", "principal", "host"):
            validate_str(field, getattr(acl, field))
        for field in ("resource_type", "pattern_type", "operation", "permission_type"):
            validate_int(field, getattr(acl, field), 0, 127)
    return tuple(acls)


def revoke_certificates(session: Session, name: str, kind: str, deadline: float) -> Operation[None]:
    """Revoke all current certificates of a user or broker."""
    if kind not in ("user", "broker"):
        raise InvalidArgumentError("kind", f'is {kind!r}; use "user" or "broker"')
    request = RevokeCertificatesRequest(kind, validate_str("name", name))
    yield from request_controller(session, request, "certificates", _error_of, deadline)


def _error_of(response: Any) -> tuple[int, str | None]:
    return response.error, response.detail
