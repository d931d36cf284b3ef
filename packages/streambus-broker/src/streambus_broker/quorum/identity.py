"""The identity of a data directory: its storage id, and the metadata quorum that it is in.

A new directory gets a random identity, which is written into both trees. So the cluster recognises
a broker that comes back with another directory, or with half of its own.
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING

import msgpack

from streambus_broker.errors import StoredStateError
from streambus_broker.log.keys import KEY, STAMP_KEY
from streambus_protocol import NamedTuple
from streambus_storage import StorageError

if TYPE_CHECKING:
    from random import Random

    from streambus_broker.partitions.node import Node
    from streambus_storage import LSMTree

FORMAT_VERSION = 1
_META_KEY = b"cluster/identity"
_DATA_KEY = KEY.pack(0, 2**64 - 1)
_DAMAGE_KEY = b"cluster/damage"
_SCRUB_KEY = b"cluster/scrubbed"
_REPAIR_KEY = b"cluster/repaired"
_CLUSTER_KEY = b"cluster/id"
_OWN, _OWN_END = b"cluster/", b"cluster0"


class Identity(NamedTuple):
    """The identity stored in a data directory.

    Attributes:
        node_id: The broker that it belongs to.
        storage_id: Its identity.
        group: The name of the metadata quorum; empty for a new directory.
        founders: The first voters of the quorum, where this broker was one of them.
    """

    node_id: int
    storage_id: bytes
    group: str = ""
    founders: tuple[int, ...] = ()


def load_identity(
    meta: LSMTree, data: LSMTree, path: str, node_id: int, random: Random
) -> Identity:
    """Read the identity; draw one for a new directory, which `keep_group` writes down.

    Raises:
        StoredStateError: The directory is another broker's, only half of one,
            of another format, or damage was found in it (see `note_damage`).
    """
    stored, mark = meta.get(_META_KEY), data.get(_DATA_KEY)
    damage = meta.get(_DAMAGE_KEY)
    if damage is not None:
        raise StoredStateError(
            path,
            f"was found damaged: {damage.decode(errors='replace')}",
            "keep a copy, and empty it: the broker is rebuilt from its peers",
        )
    if stored is None:
        if mark is not None and not _is_all(data, _DATA_KEY):
            raise StoredStateError(
                path,
                "has records, and its metadata is gone",
                "empty it: the broker is rebuilt from its peers",
            )
        return Identity(node_id, random.randbytes(16))
    try:
        version, *fields = msgpack.unpackb(stored, use_list=False)
        if version != FORMAT_VERSION:
            raise ValueError(f"format version {version}, this broker reads {FORMAT_VERSION}")
        identity = Identity(*fields)
    except (TypeError, ValueError, msgpack.UnpackException) as exc:
        raise StoredStateError(
            path, f"has an identity that cannot be read: {exc}", "empty it, or restore it"
        ) from exc
    if identity.node_id != node_id:
        raise StoredStateError(
            path,
            f"belongs to node {identity.node_id}, this is node {node_id}",
            "give each broker a directory of its own",
        )
    if mark != identity.storage_id:
        raise StoredStateError(
            path,
            "has metadata, and its records are gone or another broker's",
            "empty it: the broker is rebuilt from its peers",
        )
    return identity


def keep_group(
    meta: LSMTree, data: LSMTree, identity: Identity, group: str, founders: tuple[int, ...]
) -> None:
    """Store a new directory's identity, before the log of its metadata quorum begins."""
    if not identity.group:
        data.put(_DATA_KEY, identity.storage_id, sync=True)
        whole = identity._replace(group=group, founders=founders)
        meta.put(_META_KEY, msgpack.packb([FORMAT_VERSION, *whole]), sync=True)


def note_cluster_id(meta: LSMTree, cluster_id: str) -> None:
    """Store the cluster's id, so that a starting broker knows it before it replays its log.

    Raises:
        StorageError: The id could not be stored.
    """
    meta.put(_CLUSTER_KEY, cluster_id.encode())


def noted_cluster_id(meta: LSMTree) -> str:
    """The stored id of the cluster; empty if the broker has not registered yet."""
    return (meta.get(_CLUSTER_KEY) or b"").decode()


def read_own(meta: LSMTree) -> dict[bytes, bytes]:
    """Read the entries that the metadata tree holds beside the quorum's log."""
    return dict(meta.scan(_OWN, _OWN_END))


def mark_of(storage_id: bytes) -> tuple[bytes, bytes]:
    """The key and the value that hold the storage id in the data tree."""
    return _DATA_KEY, storage_id


def next_stamp(node: Node, stored: int = 0) -> int:
    """A stamp above the noted and the stored one: the time in ms, unless the clock went back."""
    return max(node.clock_ms(), node.state.stamps.get(node.config.node_id, 0) + 1, stored + 1)


def note_scrub(meta: LSMTree, time_ms: int) -> None:
    """Store the time of the last complete scrub, in milliseconds since 1970.

    Raises:
        StorageError: The time could not be stored.
    """
    meta.put(_SCRUB_KEY, time_ms.to_bytes(8, "big"))


def last_scrub_ms(meta: LSMTree) -> int | None:
    """The time of the last complete scrub; None if none is stored."""
    stored = meta.get(_SCRUB_KEY)
    return None if stored is None else int.from_bytes(stored, "big")


def note_repair(meta: LSMTree, data: LSMTree, damaged: list[str], scrubbed_ms: int) -> None:
    """Distrust the records once after each `storage repair`: it leaves gaps, or a shorter log.

    Without its stamp the directory counts as an older copy, and its broker leaves every in-sync
    set. A scrub fills the gaps from the other replicas.

    Args:
        meta: The metadata tree.
        data: The tree of the records.
        damaged: The names of the damaged files that repairs have left in that tree.
        scrubbed_ms: A time of the last scrub that makes the next one due.

    Raises:
        StorageError: The trees cannot be read or written.
    """
    noted = meta.get(_REPAIR_KEY) if damaged else None
    if set(damaged) - set(msgpack.unpackb(noted) if noted else ()):
        data.delete(STAMP_KEY, sync=True)
        note_scrub(meta, scrubbed_ms)
        meta.put(_REPAIR_KEY, msgpack.packb(damaged), sync=True)


def note_damage(meta: LSMTree, problem: str) -> None:
    """Mark this directory as corrupt, so that every later start refuses it.

    A broker that merely stopped would come back, count as in sync and be elected, with records that
    it cannot read. Where the note cannot be stored either, every start finds the damage again.
    """
    with contextlib.suppress(StorageError):
        meta.put(_DAMAGE_KEY, problem.encode(), sync=True)


def _is_all(tree: LSMTree, key: bytes) -> bool:
    """Whether a tree holds this key alone: a first start was interrupted between two writes."""
    return all(end is not None and end[0] == key for end in (tree.first(), tree.last()))
