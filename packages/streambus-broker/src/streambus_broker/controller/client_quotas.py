"""Kafka's client quotas, stored as written: validation and precedence. Pure.

`requests.meters` enforces them together with the native quotas; `network.admission` enforces the
connection rates.

Source: KIP-55 (user quotas), KIP-124 (request time), KIP-599 (mutations), KIP-612 (connections).
"""

from __future__ import annotations

import math
from ipaddress import ip_address
from typing import TYPE_CHECKING

from streambus_broker.errors import RefusedError
from streambus_protocol import ErrorCode, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    ClientQuotas = Mapping["Entity", Mapping[str, float]]
    Components = Sequence[tuple[str, str | None]]
    Changes = Sequence[tuple[str, float | None]]

USER, CLIENT_ID, IP = ENTITY_TYPES = ("user", "client-id", "ip")
DEFAULT = ""
"""The stored name of a default entity; no other entity may have an empty name."""
NAME_CHARACTERS_MAX = 1_000
PRODUCER_RATE, CONSUMER_RATE = "producer_byte_rate", "consumer_byte_rate"
REQUEST_PERCENTAGE, MUTATION_RATE = "request_percentage", "controller_mutation_rate"
CONNECTION_RATE = "connection_creation_rate"
_CLIENT_KEYS = (PRODUCER_RATE, CONSUMER_RATE, REQUEST_PERCENTAGE, MUTATION_RATE)
_INTEGER_MAX = {PRODUCER_RATE: 2.0**63, CONSUMER_RATE: 2.0**63, CONNECTION_RATE: 2.0**31 - 1}


class Entity(NamedTuple):
    """The clients that a quota applies to. Each part is a name, `DEFAULT`, or None if absent."""

    user: str | None = None
    client_id: str | None = None
    ip: str | None = None

    def __str__(self) -> str:
        """Format the entity for messages and the audit log."""
        return ", ".join(f"{kind} {name or '<default>'}" for kind, name in self.components.items())

    @property
    def components(self) -> dict[str, str | None]:
        """The entity in Kafka's form: names by entity type, with None for a default."""
        parts = zip(ENTITY_TYPES, self, strict=True)
        return {kind: name or None for kind, name in parts if name is not None}


def parse_alteration(components: Components, changes: Changes) -> Entity:
    """Validate the changes of one entity's quotas, and return the entity.

    Args:
        components: (entity type, name); a name of None selects the default.
        changes: (quota, value); a value of None removes the quota.

    Raises:
        RefusedError: The entity, a key or a value is invalid.
    """
    entity = _parse_entity(components)
    if len(dict(changes)) < len(changes):
        raise _invalid(f"a quota of {entity} is changed twice")
    known = _CLIENT_KEYS if entity.ip is None else (CONNECTION_RATE,)
    for key, value in changes:
        if value is None:
            continue
        if key not in known:
            raise _invalid(f"{key!r:.100} is not a quota of {entity}; use {', '.join(known)}")
        if not 0 < value < math.inf:
            raise _invalid(f"{key} must be a finite number greater than 0")
        if key in _INTEGER_MAX and (value % 1 or value > _INTEGER_MAX[key]):
            raise _invalid(f"{key} must be a whole number of at most {_INTEGER_MAX[key]:.0f}")
    return entity


def _parse_entity(components: Components) -> Entity:
    for kind, name in components:
        if kind not in ENTITY_TYPES:
            raise _invalid(f"{kind!r:.100} is not an entity type; use {', '.join(ENTITY_TYPES)}")
        if name is not None and not 0 < len(name) <= NAME_CHARACTERS_MAX:
            raise _invalid(f"the {kind} must have 1 to {NAME_CHARACTERS_MAX} characters")
    names = {kind: name or DEFAULT for kind, name in components}
    if not names or len(names) < len(components) or (IP in names and len(names) > 1):
        raise _invalid("a quota applies to a user, a client-id, one of each, or an ip")
    if names.get(IP):
        try:
            ip_address(names[IP])
        except ValueError:
            raise _invalid(f"{names[IP]!r:.100} is not an IP address") from None
    return Entity(*map(names.get, ENTITY_TYPES))


def _invalid(detail: str) -> RefusedError:
    return RefusedError(ErrorCode.INVALID_REQUEST, detail)


def altered(
    quotas: ClientQuotas, alterations: Iterable[tuple[Components, Changes]]
) -> ClientQuotas:
    """Return the quotas with the alterations applied; raises as `parse_alteration`."""
    result = dict(quotas)
    for components, changes in alterations:
        entity = parse_alteration(components, changes)
        merged = {**result.pop(entity, {}), **dict(changes)}
        if limits := {key: value for key, value in merged.items() if value is not None}:
            result[entity] = limits
    return result


def to_rows(quotas: ClientQuotas) -> list[tuple[Components, Changes]]:
    """Return the stored form: the alterations that create these quotas."""
    return [(list(each.components.items()), list(quotas[each].items())) for each in quotas]


def from_rows(rows: Iterable[tuple[Components, Changes]]) -> ClientQuotas:
    """Decode the output of `to_rows`.

    Raises:
        ValueError, TypeError: The rows are malformed.
    """
    try:
        return altered({}, rows)
    except RefusedError as error:
        raise ValueError(error.detail) from error


def resolve(
    quotas: ClientQuotas, key: str, user: str, client_id: str
) -> tuple[float, Entity] | None:
    """Find the most specific quota that applies to a client.

    Returns:
        The limit, and the clients that share it. A default is not shared: each user or client id
        gets the whole limit. None if there is no such quota.
    """
    for by_user in (user, DEFAULT, None):
        for by_client in (client_id, DEFAULT, None):
            limit = quotas.get(Entity(by_user, by_client), {}).get(key)
            if limit is not None:
                return limit, Entity(
                    None if by_user is None else user, None if by_client is None else client_id
                )
    return None


def connection_rates(quotas: ClientQuotas) -> dict[str, float]:
    """Return the new connections allowed per second, by normalized address or `DEFAULT`."""
    return {
        entity.ip and str(ip_address(entity.ip)): limits[CONNECTION_RATE]
        for entity, limits in quotas.items()
        if entity.ip is not None
    }
