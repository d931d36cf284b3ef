"""The format of a metadata snapshot: a msgpack array of its version and `_SECTIONS`. Pure.

A new section is appended to the table. A snapshot of an earlier release ends before it, and the
attribute then has its default.
"""

from __future__ import annotations

from operator import attrgetter
from typing import TYPE_CHECKING, Any

import msgpack

from streambus_broker.controller import client_quotas
from streambus_broker.controller.acls import Acl, Acls
from streambus_broker.controller.brokers import BrokerRecord
from streambus_broker.controller.grants import Grant
from streambus_broker.controller.link_records import Checkpoint, LinkRecord
from streambus_broker.controller.records import (
    BackupRecord,
    ClusterRecord,
    JoinToken,
    RemoteLog,
    TierRecord,
    TopicRecord,
)
from streambus_broker.controller.schemas import Schemas
from streambus_broker.controller.scoped_settings import ScopedSettings
from streambus_broker.controller.topic_defaults import TopicDefaults
from streambus_broker.controller.truncations import Truncation
from streambus_broker.controller.users import Users
from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable

SNAPSHOT_VERSION = 1
_SECTIONS_READ_MIN = 7  # those of the first release
_SECTIONS_WRITTEN_MIN = 21  # later ones are omitted while empty, as in the releases without them


class _Section(NamedTuple):
    """An attribute of `ClusterState`, and its conversions from and to the values of msgpack."""

    name: str
    decode: Callable[[Any], Any] = lambda row: row
    encode: Callable[[Any], Any] = lambda value: value


def _dict_of(decode: Callable[[Any], Any]) -> Callable[[Any], Any]:
    return lambda rows: {key: decode(row) for key, row in rows.items()}


def _tuple_of(decode: Callable[[Any], Any]) -> Callable[[Any], Any]:
    return lambda rows: tuple(map(decode, rows))


def _decode_cluster(row: list[Any]) -> ClusterRecord:
    skipped_ids = tuple((first, last) for first, last in row[4:])
    cluster = ClusterRecord(*row[:4])._replace(skipped_ids=skipped_ids)
    return cluster._replace(level=0) if len(row) == 2 else cluster  # see `format_1`


_SECTIONS = (
    _Section("index"),
    _Section("cluster", _decode_cluster, lambda cluster: [*cluster[:4], *cluster.skipped_ids]),
    _Section(
        "brokers",
        lambda rows: {each.broker_id: each for each in map(BrokerRecord.from_row, rows)},
        lambda brokers: [each.row() for each in brokers.values()],
    ),
    _Section(
        "topics",
        lambda rows: {each.name: each for each in map(TopicRecord.decode, rows)},
        lambda topics: [each.encode() for each in topics.values()],
    ),
    _Section("next_producer_id"),
    _Section("settings", dict),
    _Section("removed", dict),
    _Section("grants", _dict_of(_tuple_of(Grant._make))),
    _Section("audited", _dict_of(lambda row: (row[0], row[1]))),
    _Section("quotas"),
    _Section("users", Users.from_row, Users.row),
    _Section("revoked"),
    _Section("join_tokens", _dict_of(JoinToken._make)),
    _Section("schemas", Schemas.from_row, Schemas.row),
    _Section("backup", lambda row: None if row is None else BackupRecord._make(row)),
    _Section("links", _dict_of(LinkRecord.from_row)),
    _Section("stamps", dict),
    _Section("backup_writers", _dict_of(tuple)),
    _Section("topic_defaults", TopicDefaults.from_row),
    _Section("acls", _tuple_of(Acl._make), list),
    _Section("truncations", _dict_of(_tuple_of(Truncation._make))),
    _Section("checkpoints", _dict_of(Checkpoint.from_row)),
    _Section("client_quotas", client_quotas.from_rows, client_quotas.to_rows),
    _Section("scoped_settings", ScopedSettings, ScopedSettings.rows),
    _Section("acls.topic_wide", _tuple_of(Acl._make), sorted),
    _Section("tier", lambda row: None if row is None else TierRecord.from_row(row)),
    _Section("remote_logs", _dict_of(RemoteLog._make)),
    _Section("rebuilt_ends", dict),
    _Section("tier_owner"),
)


def encode_snapshot(state: object) -> bytes:
    """Encode the attributes of a `ClusterState`."""
    rows = [each.encode(attrgetter(each.name)(state)) for each in _SECTIONS]
    while len(rows) > _SECTIONS_WRITTEN_MIN and not rows[-1]:
        rows.pop()
    packed: bytes = msgpack.packb([SNAPSHOT_VERSION, *rows])
    return packed


def decode_snapshot(data: bytes) -> dict[str, Any]:
    """Decode the attributes that a snapshot contains.

    Raises:
        ValueError: The data is from a later release, or is not a snapshot.
    """
    try:
        version, *rows = msgpack.unpackb(data, strict_map_key=False)
        if version != SNAPSHOT_VERSION:
            raise ValueError(f"version {version}, this broker reads {SNAPSHOT_VERSION}")
        if len(rows) < _SECTIONS_READ_MIN:
            raise ValueError(f"it has only {len(rows)} sections")
        found = {each.name: each.decode(row) for each, row in zip(_SECTIONS, rows, strict=False)}
        found["acls"] = Acls(found.get("acls", ()), found.pop("acls.topic_wide", ()))
    except (TypeError, ValueError, LookupError, AttributeError, msgpack.UnpackException) as exc:
        raise ValueError(f"not a snapshot of the metadata: {exc}") from exc
    return found
