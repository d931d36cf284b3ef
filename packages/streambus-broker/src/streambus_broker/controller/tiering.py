"""The metadata of tiered storage: the store, the claim on it, and the remote logs. Pure."""

from __future__ import annotations

import hashlib
from dataclasses import replace
from typing import TYPE_CHECKING

from streambus_broker.config.features import Feature
from streambus_broker.config.topics import TIER_SETTINGS
from streambus_broker.controller.records import RECALLED, RemoteLog, TierRecord
from streambus_broker.controller.state import MetadataDelta
from streambus_broker.controller.topic_defaults import BUILT_IN, effective_defaults
from streambus_broker.errors import RefusedError
from streambus_protocol import ErrorCode

if TYPE_CHECKING:
    from streambus_broker.controller import commands as c
    from streambus_broker.controller.records import TopicRecord
    from streambus_broker.controller.state import ClusterState

REPAIR_EPOCH = -1
"""The leader epoch of a change that repairs a remote log."""
_DISABLED = "kafka.remote.storage.enable", "false"
_DELETE_ON_DISABLE = frozenset({_DISABLED, ("kafka.remote.log.delete.on.disable", "true")})
DIGEST_BYTES = 16
"""The size of each digest in a broker's location."""
_TOKENS_MAX = 8
"""How many earlier tokens are kept: a deposed controller may still be writing its owner object."""


def check_tiering(state: ClusterState, topic: TopicRecord) -> None:
    """Check that a topic's new settings allow its local retention and its remote records.

    Raises:
        RefusedError: The topic is internal or compacted, or a local limit exceeds the total one.
    """
    limits = sorted(key for key in TIER_SETTINGS if topic.overrides.get(key, -1) != -1)
    has_remote = _has_remote(state, topic)
    if not (limits or has_remote):
        return
    defaults = {**BUILT_IN, **effective_defaults(state.settings, state.topic_defaults)}
    values = defaults | topic.overrides
    before = defaults | state.topics.get(topic.name, topic).overrides
    if topic.name.startswith("__"):
        raise RefusedError(ErrorCode.INVALID_CONFIG, "internal topics cannot use tiered storage")
    policies = (values,) if has_remote else (values, before)
    if any("compact" in str(each["cleanup_policy"]) for each in policies):
        detail = f"topic {topic.name!r} cannot both be compacted and use tiered storage"
        raise RefusedError(ErrorCode.INVALID_CONFIG, detail)
    if values["cleanup_policy"] == "none" or values.get("importing") or before.get("importing"):
        return  # total retention does not apply, or is the source's
    for key in limits:
        total = key.removeprefix("local_")
        if 0 <= int(values[total]) < int(values[key]):
            detail = f"{key}={values[key]} exceeds {total}={values[total]}, which covers both tiers"
            raise RefusedError(ErrorCode.INVALID_CONFIG, detail)


def without_compaction(state: ClusterState, changes: MetadataDelta) -> MetadataDelta:
    """Keep new topic defaults from compacting tiered topics, whose uploads would stop.

    A broker's flag cannot be refused, so those topics get their present policy as their own.

    Raises:
        RefusedError: A cluster setting would compact them.
    """
    settings = state.settings if changes.settings is None else changes.settings
    before, after = (
        str((BUILT_IN | effective_defaults(*each))["cleanup_policy"])
        for each in (
            (state.settings, state.topic_defaults),
            (settings, changes.topic_defaults or state.topic_defaults),
        )
    )
    begins = "compact" in after and "compact" not in before
    if not begins or state.cluster.level < Feature.TIERED_POLICY.level:
        return changes
    topics = tuple(
        replace(topic, overrides={**topic.overrides, "cleanup_policy": before})
        for _, topic in sorted(state.topics.items())
        if "cleanup_policy" not in topic.overrides
        and (topic.has_local_retention or _has_remote(state, topic))
    )
    if topics and changes.settings is not None:
        raise RefusedError(
            ErrorCode.INVALID_CONFIG,
            f"default_cleanup_policy={after} would compact tiered topics ({len(topics)}); first set"
            f" cleanup_policy={before} on each topic that `streambus tier status` lists",
        )
    return changes._replace(topics=topics)


def _has_remote(state: ClusterState, topic: TopicRecord) -> bool:
    logs = state.remote_logs
    return bool(logs) and any(each.partition_id in logs for each in topic.partitions)


def disabled_logs(
    state: ClusterState, topic: TopicRecord, command: c.AlterTopic
) -> dict[int, RemoteLog | None]:
    """The remote logs that a change of settings deletes (KIP-950: disabling tiered storage).

    Values that were stored before a native client enabled tiering again delete nothing.
    """
    before = state.topics[topic.name]
    was_enabled = before.has_local_retention and _DISABLED in command.overrides.items()
    if (
        (_DELETE_ON_DISABLE.issubset(before.overrides.items()) and not was_enabled)
        or not _DELETE_ON_DISABLE.issubset(topic.overrides.items())
        or topic.has_local_retention
        or command.overrides.get("importing")  # a link copies these settings from its source
    ):
        return {}
    ids = (each.partition_id for each in topic.partitions)
    return {each: None for each in ids if each in state.remote_logs}


def owner_of(state: ClusterState) -> str:
    """The cluster id under which this cluster uses a store; a recovery or a rebuild keeps it."""
    return state.tier.owner if state.tier else state.tier_owner or state.cluster.cluster_id


def manifests_digest(state: ClusterState) -> bytes:
    """Changes whenever a remote log references other objects."""
    names = sorted(each.manifest for each in state.remote_logs.values())
    return hashlib.sha256(" ".join(names).encode()).digest()


def set_tier(state: ClusterState, command: c.SetTier) -> MetadataDelta:
    """Start, resume, move or stop tiered storage.

    Raises:
        RefusedError: The present store would be left while records are only there.
    """
    tier, removed = state.tier, None
    if tier is not None and command.verified:
        if command.verified != manifests_digest(state):
            raise RefusedError(ErrorCode.TOO_BUSY, "the store has changed during the move")
        tier = tier._replace(url=command.url, claim_min=tier.claim + 1)  # fences running uploads
    elif tier is None or tier.url != command.url:
        if tier is not None and (count := _count_only_remote(state)):
            raise RefusedError(
                ErrorCode.INVALID_REQUEST,
                f"{tier.url} holds the only copy of records of tiered partitions ({count}), see"
                " `streambus tier status`; to move it, copy all its objects to the new URL first."
                " To stop, run `streambus tier recall TOPIC`, or let those records expire",
            )
        removed = dict.fromkeys(state.remote_logs)
        if not command.url:
            keeps_owner = state.cluster.level >= Feature.TIER_REBUILDS.level
            owner = tier.owner if tier and keeps_owner else None
            return MetadataDelta(tier=(), tier_owner=owner, remote_logs=removed)
        # The log index exceeds all earlier claims, so uploads to an earlier store are refused.
        first = state.index + (state.cluster.epochs_from if state.rebuilt_ends else 0)
        tier = TierRecord(command.url, claim=first, claim_min=first, owner=owner_of(state))
    tokens = (*tier.tokens[-_TOKENS_MAX:], command.token)
    tier = tier._replace(is_suspended=False, claim=tier.claim + 1, tokens=tokens)
    if command.confirmed is not None and not is_confirmed_at(tier, *command.confirmed):
        tier = tier._replace(locations=((*command.confirmed, True),))
    return MetadataDelta(tier=(tier,), remote_logs=removed)


def _count_only_remote(state: ClusterState) -> int:
    return sum(
        remote.local_epoch != record.leader_epoch
        for topic in state.topics.values()
        for record in topic.partitions
        if (remote := state.remote_logs.get(record.partition_id))
    )


def set_remote_logs(state: ClusterState, command: c.SetRemoteLogs) -> MetadataDelta:
    """Replace the remote logs whose leader epoch and predecessor are current.

    Raises:
        RefusedError: There is no store, or the new objects may have been deleted.
    """
    tier = _tier_of(state)
    if command.claim < tier.claim_min:
        raise RefusedError(ErrorCode.TOO_BUSY, "the upload took longer than tier_delete_delay_ms")
    changed, stale = {}, []
    for name, number, partition_id, epoch, before, after in command.changes:
        records = state.topics[name].partitions[number : number + 1] if name in state.topics else ()
        if (
            records
            and records[0].partition_id == partition_id
            and state.remote_logs.get(partition_id) == before
            and (
                epoch == REPAIR_EPOCH
                or (epoch == records[0].leader_epoch and not tier.is_suspended)
            )
        ):
            changed[partition_id] = None if after is None else RemoteLog(*after)
        else:
            stale.append(partition_id)
    return MetadataDelta(remote_logs=changed, result=stale)


def recall(state: ClusterState, command: c.RecallTopic) -> MetadataDelta:
    """Mark a topic's remote logs for their return to the disks.

    Raises:
        RefusedError: There is no such topic, or no store.
    """
    _tier_of(state)
    ids = (each.partition_id for each in state.topic(command.name).partitions)
    logs = {key: state.remote_logs[key] for key in ids if key in state.remote_logs}
    return MetadataDelta(remote_logs={k: e._replace(local_epoch=RECALLED) for k, e in logs.items()})


def claim(state: ClusterState, command: c.ClaimTier) -> MetadataDelta:
    """Begin the next claim, or suspend tiered storage.

    Raises:
        RefusedError: There is no store, or another claim came first.
    """
    tier = _tier_of(state)
    if command.claim != tier.claim or tier.is_suspended:
        raise RefusedError(ErrorCode.TOO_BUSY, "the store was claimed concurrently")
    earlier = [each for each in tier.tokens if each not in command.tokens]
    tier = tier._replace(
        is_suspended=not command.tokens,
        claim=tier.claim + 1,
        claim_min=max(tier.claim_min, command.claim_min),
        tokens=(*earlier[-_TOKENS_MAX:], *command.tokens),
    )
    return MetadataDelta(tier=(tier,))


def is_same_location(one: bytes, other: bytes) -> bool:
    """Whether two locations share one of their digests."""
    parts = (slice(at, at + DIGEST_BYTES) for at in range(0, len(one), DIGEST_BYTES))
    return any(one[part] == other[part] for part in parts)


def is_confirmed_at(tier: TierRecord, broker_id: int, location: bytes) -> bool:
    """Whether a broker at a location is known to belong to the original cluster."""
    return any(
        each == broker_id and is_confirmed and is_same_location(known, location)
        for each, known, is_confirmed in tier.locations
    )


def note_location(state: ClusterState, command: c.NoteLocation) -> MetadataDelta:
    """Record a broker's location; if it is confirmed already, confirm those of all brokers.

    Raises:
        RefusedError: There is no store.
    """
    tier = _tier_of(state)
    confirms = is_confirmed_at(tier, command.broker_id, command.location)
    others = (
        (broker_id, location, is_confirmed or confirms)
        for broker_id, location, is_confirmed in tier.locations
        if broker_id != command.broker_id and broker_id in state.brokers
    )
    locations = sorted([*others, (command.broker_id, command.location, confirms)])
    return MetadataDelta(tier=(tier._replace(locations=tuple(locations)),))


def _tier_of(state: ClusterState) -> TierRecord:
    if state.tier is None:
        raise RefusedError(ErrorCode.INVALID_REQUEST, "tiered storage is not started")
    return state.tier
