"""Quotas: rate limits per user, per role and by default. Pure.

A quota applies to the authenticated user, never to the client id; `client_quotas` has Kafka's
quotas. Each broker enforces a quota separately.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from streambus_broker.config.table import INT64_MAX, parse_setting, setting, settings_of
from streambus_broker.controller.client_quotas import altered
from streambus_broker.controller.grants import ADMIN, ROLE, check_grantee
from streambus_broker.controller.state import MetadataDelta
from streambus_broker.errors import RefusedError, SettingError
from streambus_protocol import ErrorCode

if TYPE_CHECKING:
    from collections.abc import Mapping

    from streambus_broker.controller.commands import AlterClientQuotas, AlterQuota
    from streambus_broker.controller.grants import Grants
    from streambus_broker.controller.state import ClusterState

    Quotas = Mapping[str, Mapping[str, int]]

DEFAULT_ENTITY = "*"
"""The name under which the default quota is stored.

The default applies to users without a user or role quota, except ``admin``.
"""
HANDLER = "handler_percent"
NO_LIMIT = -1


@dataclass(frozen=True, slots=True, kw_only=True)
class Quota:
    """The limits of one user on one broker."""

    bytes_in_per_s: int = setting(
        NO_LIMIT, "bytes of requests per second", minimum=1, maximum=INT64_MAX, unlimited=True
    )
    bytes_out_per_s: int = setting(
        NO_LIMIT, "bytes of responses per second", minimum=1, maximum=INT64_MAX, unlimited=True
    )
    handler_percent: int = setting(
        NO_LIMIT, "time in request handlers, in percent of a core", minimum=1, maximum=100,
        unlimited=True,
    )  # fmt: skip
    changes_per_min: int = setting(
        NO_LIMIT, "topics and other resources created, changed or deleted per minute", minimum=6,
        maximum=1_000_000, unlimited=True,
    )  # fmt: skip


def parse_quota(values: Mapping[str, str | None]) -> tuple[tuple[str, int | None], ...]:
    """Parse quota limits from text, for `AlterQuota`; a value of None removes a limit.

    Raises:
        RefusedError: A limit is unknown, or its value is invalid.
    """
    try:
        return tuple(
            (key, None if value is None else int(parse_setting(Quota, key, value)))
            for key, value in values.items()
        )
    except SettingError as problem:
        raise RefusedError(ErrorCode.INVALID_CONFIG, str(problem)) from problem


def alter(state: ClusterState, command: AlterQuota) -> MetadataDelta:
    """Change the quota of a user or a role, or the default quota.

    Raises:
        RefusedError: The holder's name is invalid.
    """
    holder = command.holder
    if holder != DEFAULT_ENTITY:
        check_grantee(holder, state.cluster.level)
    limits = {**state.quotas.get(holder, {})}
    for key, value in command.limits:
        limits.pop(key, None)
        if value is not None:
            limits[key] = value
    quotas = {name: each for name, each in state.quotas.items() if name != holder}
    return MetadataDelta(quotas=quotas | {holder: limits} if limits else quotas)


def alter_client_quotas(state: ClusterState, command: AlterClientQuotas) -> MetadataDelta:
    """Change Kafka's client quotas.

    Raises:
        RefusedError: An entity, a key or a value is invalid.
    """
    return MetadataDelta(client_quotas=altered(state.client_quotas, command.alterations))


def effective_quota(quotas: Quotas, grants: Grants, user: str) -> dict[str, int]:
    """A user's effective limits: its own, else the highest of its roles, else the default."""
    roles = [grant.right for grant in grants.get(user, ()) if grant.right.startswith(ROLE)]
    found: dict[str, int] = {}
    for key in settings_of(Quota):
        own = quotas.get(user, {}).get(key)
        role_limits = [quotas[role][key] for role in roles if key in quotas.get(role, {})]
        if own is not None:
            limit = own
        elif role_limits:
            limit = NO_LIMIT if NO_LIMIT in role_limits else max(role_limits)
        else:
            limit = NO_LIMIT if user == ADMIN else quotas.get(DEFAULT_ENTITY, {}).get(key, NO_LIMIT)
        if limit != NO_LIMIT:
            found[key] = limit
    return found
