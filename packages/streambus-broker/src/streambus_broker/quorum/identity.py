"""The identity of a data directory: its storage id, and the metadata quorum that it is in.

A new directory gets a random identity, which is written into both its metadata tree and its data
tree. So the cluster recognises a broker that comes back with another directory, or with only one of
its two trees.
"""

from __future__ import annotations

import contextlib
from enum import Enum, auto
from typing import TYPE_CHECKING

import msgpack

from streambus_broker.errors import StoredStateError
from streambus_broker.log.keys import ALL_PARTITIONS, KEY, repaired_key
from streambus_protocol import NamedTuple
from streambus_storage import StorageError

if TYPE_CHECKING:
    from random import Random

    from streambus_storage import LSMTree, WriteBatch

FORMAT_VERSION = 1
_META_KEY = b"cluster/identity"
_DATA_KEY = KEY.pack(0, 2**64 - 1)
_DAMAGE_KEY = b"cluster/damage"
_SCRUB_KEY = b"cluster/scrubbed"
_REPAIR_KEY = b"cluster/repaired"
_CLUSTER_KEY = b"cluster/id"
RECOVERING_KEY = b"cluster/recovering"
"""A key that exists in the metadata tree only while `streambus recover` rewrites the directory."""
_LOCAL_PREFIX, _LOCAL_END = b"cluster/", b"cluster0"
FORMAT_KEY = b"format"
"""A key that exists in the metadata tree of a standalone broker's format 1 directory."""
REPLACE_REMEDY = (
    "keep it; if other brokers hold its partitions, start this one with an empty directory, and it"
    " is rebuilt from its peers; otherwise restore a copy or a backup"
)


class Format(Enum):
    """The formats of a data directory; `format_1` handles the two written by release d22ac96."""

    NONE = auto()
    SINGLE_1 = auto()
    MEMBER_1 = auto()
    CURRENT = auto()


class Identity(NamedTuple):
    """The identity stored in a data directory.

    Attributes:
        node_id: The broker that it belongs to.
        storage_id: The directory's random id.
        group: The name of the metadata quorum; empty for a new directory.
        founders: The first voters of the quorum, if this broker was one of them.
    """

    node_id: int
    storage_id: bytes
    group: str = ""
    founders: tuple[int, ...] = ()


def load_identity(
    meta: LSMTree, data: LSMTree, path: str, node_id: int, random: Random, *, repaired: bool = False
) -> Identity:
    """Read the identity, or generate one for a new directory; `store_identity` stores it.

    A directory is new only if both trees are empty. Nothing is written here.

    Args:
        meta: The metadata tree.
        data: The data tree.
        path: The directory, for errors.
        node_id: This broker.
        random: Generates the storage id of a new directory.
        repaired: Whether `storage repair` has changed ``data``, and may have dropped its storage
            id.

    Raises:
        StoredStateError: The directory belongs to another broker, is incomplete, has an unsupported
            format, has data but no identity, or is marked as damaged (see `mark_corrupt`).
    """
    stored = meta.get(_META_KEY)
    if meta.get(RECOVERING_KEY) is not None:
        remedy = f"finish it: `streambus recover {path}`"
        raise StoredStateError(path, "has an interrupted recovery", remedy)
    damage = meta.get(_DAMAGE_KEY)
    if damage is not None:
        problem = f"was found damaged: {damage.decode(errors='replace')}"
        raise StoredStateError(path, problem, REPLACE_REMEDY)
    if stored is None:
        check_no_records(data, path)
        if meta.first() is not None:
            raise StoredStateError(path, "has metadata without an identity", REPLACE_REMEDY)
        return Identity(node_id, random.randbytes(16))
    return _check_storage_id(_decode(stored, path, node_id), data, path, repaired=repaired)


def read_identity(meta: LSMTree, data: LSMTree, path: str, *, repaired: bool) -> Identity | None:
    """Read the identity of any broker's directory, even a damaged one; None if it has none.

    Raises:
        StoredStateError: The identity is invalid, or the metadata and data trees do not belong
            together.
    """
    stored = meta.get(_META_KEY)
    if stored is None:
        return None
    return _check_storage_id(_decode(stored, path, None), data, path, repaired=repaired)


def _check_storage_id(identity: Identity, data: LSMTree, path: str, *, repaired: bool) -> Identity:
    stored_id = data.get(_DATA_KEY)
    if stored_id != identity.storage_id and not (repaired and stored_id is None):
        problem = "has metadata, and its records are gone or another broker's"
        raise StoredStateError(path, problem, REPLACE_REMEDY)
    return identity


def check_no_records(data: LSMTree | None, path: str) -> None:
    """Check that a directory without an identity has no records in its data tree.

    A data tree that contains only the storage id is accepted, because a crash during the first
    startup can leave that state.

    Raises:
        StoredStateError: The data tree holds more than the storage id.
    """
    ends = () if data is None else (data.first(), data.last())
    if any(end is not None and end[0] != _DATA_KEY for end in ends):
        raise StoredStateError(path, "has records, and its metadata is gone", REPLACE_REMEDY)


def stored_format(meta: LSMTree, path: str, node_id: int) -> Format:
    """Identify a directory by its metadata tree, which may be open for reading only.

    Raises:
        StoredStateError: The identity is of a later format, invalid, or another broker's.
    """
    stored = meta.get(_META_KEY)
    if stored is None:
        return Format.NONE if meta.get(FORMAT_KEY) is None else Format.SINGLE_1
    _decode(stored, path, node_id)
    has_initial_voters = len(msgpack.unpackb(stored)) > len(Identity._fields)
    return Format.CURRENT if has_initial_voters or stored_cluster_id(meta) else Format.MEMBER_1


def _decode(stored: bytes, path: str, node_id: int | None) -> Identity:
    try:
        version, *fields = msgpack.unpackb(stored, use_list=False)
        if version != FORMAT_VERSION:
            raise ValueError(f"format version {version}, this broker reads {FORMAT_VERSION}")
        identity = Identity(*fields)
    except (TypeError, ValueError, msgpack.UnpackException) as exc:
        remedy = "nothing was changed; start the release that wrote it, or restore it"
        raise StoredStateError(path, f"has an identity that cannot be read: {exc}", remedy) from exc
    if node_id not in (None, identity.node_id):
        raise StoredStateError(
            path,
            f"belongs to node {identity.node_id}, this is node {node_id}",
            "give each broker a directory of its own",
        )
    return identity


def store_identity(
    meta: LSMTree, data: LSMTree, identity: Identity, group: str, founders: tuple[int, ...]
) -> None:
    """Write the identity to the trees that lack it, in a new directory or after a repair."""
    if data.get(_DATA_KEY) != identity.storage_id:
        data.put(_DATA_KEY, identity.storage_id, sync=True)
    if not identity.group:
        meta.put(*identity_entry(identity._replace(group=group, founders=founders)), sync=True)


def identity_entry(identity: Identity) -> tuple[bytes, bytes]:
    """The key and the value that hold the identity in the metadata tree."""
    return _META_KEY, msgpack.packb([FORMAT_VERSION, *identity])


def replace_identity(
    batch: WriteBatch, identity: Identity, cluster_id: str, damaged: list[str]
) -> None:
    """Add writes to ``batch`` that make the directory a member of a recovered cluster.

    They also clear the corruption marker, because the recovery has taken the damage into account.
    """
    batch.put(*identity_entry(identity))
    batch.put(_CLUSTER_KEY, cluster_id.encode())
    batch.put(_REPAIR_KEY, msgpack.packb(damaged))
    batch.delete(_DAMAGE_KEY)


def store_cluster_id(meta: LSMTree, cluster_id: str) -> None:
    """Store the cluster's id, so that a starting broker knows it before it replays its log.

    Raises:
        StorageError: The id could not be stored.
    """
    meta.put(_CLUSTER_KEY, cluster_id.encode())


def stored_cluster_id(meta: LSMTree) -> str:
    """The stored id of the cluster; empty if the broker has not registered yet."""
    return (meta.get(_CLUSTER_KEY) or b"").decode()


def read_local_entries(meta: LSMTree) -> dict[bytes, bytes]:
    """Read the metadata tree's entries that are not part of the Raft log."""
    return dict(meta.scan(_LOCAL_PREFIX, _LOCAL_END))


def storage_id_entry(storage_id: bytes) -> tuple[bytes, bytes]:
    """The key and the value that hold the storage id in the data tree."""
    return _DATA_KEY, storage_id


def store_scrub_time(meta: LSMTree, time_ms: int) -> None:
    """Store the time of the last complete scrub, in milliseconds since 1970.

    Raises:
        StorageError: The time could not be stored.
    """
    meta.put(_SCRUB_KEY, time_ms.to_bytes(8, "big"))


def last_scrub_ms(meta: LSMTree) -> int | None:
    """The time of the last complete scrub; None if none is stored."""
    stored = meta.get(_SCRUB_KEY)
    return None if stored is None else int.from_bytes(stored, "big")


def record_repair(meta: LSMTree, data: LSMTree, damaged: list[str], scrubbed_ms: int) -> None:
    """Mark all local logs as possibly incomplete, once after each `storage repair`.

    A repair can leave gaps or shorten a log. So the broker leaves every ISR, and replicates its
    logs again (`partitions.repaired`).

    Args:
        meta: The metadata tree.
        data: The data tree.
        damaged: The names of the damaged files that repairs have left in the data tree.
        scrubbed_ms: The value to store as the last scrub time, early enough that a scrub is due.

    Raises:
        StorageError: The trees cannot be read or written.
    """
    if has_new_repair(meta, damaged):
        data.put(repaired_key(ALL_PARTITIONS), b"", sync=True)
        store_scrub_time(meta, scrubbed_ms)
        meta.put(_REPAIR_KEY, msgpack.packb(damaged), sync=True)


def has_new_repair(meta: LSMTree, damaged: list[str]) -> bool:
    """Whether a repair has left damaged files that `record_repair` has not seen."""
    stored = meta.get(_REPAIR_KEY) if damaged else None
    return bool(set(damaged) - set(msgpack.unpackb(stored) if stored else ()))


def is_marked_corrupt(meta: LSMTree) -> bool:
    """Whether the data directory has been marked as corrupt by `mark_corrupt`."""
    return meta.get(_DAMAGE_KEY) is not None


def mark_corrupt(meta: LSMTree, problem: str) -> None:
    """Mark this directory as corrupt, so that the broker refuses to start on it.

    Without the marker, a restarted broker would count as in sync, and could be elected although it
    cannot read its records. If the marker cannot be written, every start detects the corruption
    again.
    """
    with contextlib.suppress(StorageError):
        meta.put(_DAMAGE_KEY, problem.encode(), sync=True)
