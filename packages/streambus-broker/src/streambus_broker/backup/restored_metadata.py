"""Adapts a restore point's metadata to changes made after that point. Pure.

Rules:
    1. The restored cluster reuses no id that was allocated after the restore point, or by another
       cluster restored from the same backup.
    2. Permissions are restored as they were, because a later change may be the reason for the
       restore. The operator is told which revoked access the restore reinstates, and can choose to
       keep it revoked.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from xxhash import xxh3_64_intdigest

from streambus_broker.controller.acls import DENY, Acls
from streambus_broker.controller.grants import ROLE
from streambus_broker.controller.schemas import ID_MAX

if TYPE_CHECKING:
    from streambus_broker.controller.state import ClusterState

_SKIPPED_SHARE = 8
"""A restore skips at most ``1 / _SKIPPED_SHARE`` of the unused schema ids."""
_AGE_S_MAX = 100_000_000
"""Caps a backup's age at three years, so that a wrong clock cannot exhaust 31-bit leader epochs."""


def skip_ids(saved: ClusterState, newest: ClusterState, cluster_id: str, age_s: int) -> None:
    """Advance the id and leader epoch counters, so that the restored cluster reuses no value.

    The controller adds a fixed margin on top.

    Clusters restored from the same backup cannot coordinate their ids, so each starts its schema
    ids at a random value. A later restore gets higher leader epochs, because clients ignore an
    epoch lower than one they have already seen.

    Args:
        saved: The restore point's metadata; modified in place.
        newest: The metadata of the backup's newest restore point.
        cluster_id: The id of the new cluster.
        age_s: The age of the newest restore point.
    """
    saved.index = max(saved.index, newest.index) + min(max(0, age_s), _AGE_S_MAX)
    saved.next_producer_id = max(saved.next_producer_id, newest.next_producer_id)
    first = max(saved.schemas.next_id, newest.schemas.next_id)
    room = max(1, (ID_MAX - first) // _SKIPPED_SHARE)
    saved.schemas.next_id = first + xxh3_64_intdigest(cluster_id.encode()) % room


def describe_reinstated_access(saved: ClusterState, newest: ClusterState) -> list[str]:
    """Describe the permissions and credentials that were revoked but a restore would reinstate."""
    return [
        *sorted(_describe_access(saved) - _describe_access(newest)),
        *(
            f"the earlier password of user {user}"
            for user, keys in sorted(saved.users.passwords.items())
            if keys != newest.users.passwords.get(user, keys)
        ),
        *(
            f"access denied by the later ACL {each}"
            for each in sorted(set(newest.acls) - set(saved.acls))
            if each.permission_type == DENY
        ),
        *(
            f"the revoked certificates of {name}"
            for name, _ in sorted(newest.revoked.items() - saved.revoked.items())
        ),
    ]


def intersect_access(saved: ClusterState, newest: ClusterState) -> list[str]:
    """Keep only the access that both ``saved`` and ``newest`` allow; describe the differences."""
    earlier, later = _describe_access(saved), _describe_access(newest)
    passwords = {
        user: keys for user, keys in newest.users.passwords.items() if user in saved.users.passwords
    }
    notes = [f"not restored, as it was removed later: {each}" for each in sorted(earlier - later)]
    notes += [f"not restored, as it was added later: {each}" for each in sorted(later - earlier)]
    notes += [
        f"user {user} has the password that was set later"
        for user, keys in passwords.items()
        if keys != saved.users.passwords[user]
    ]
    saved.users = saved.users._replace(passwords=passwords)
    common = {
        holder: [each for each in grants if each in newest.grants.get(holder, ())]
        for holder, grants in saved.grants.items()
    }
    saved.grants = {}
    for holder, grants in common.items():  # a role is deleted with its last grant
        kept = [
            each for each in grants if not each.right.startswith(ROLE) or common.get(each.right)
        ]
        if kept:
            saved.grants[holder] = tuple(kept)
    one, other = set(saved.acls), set(newest.acls)
    denying = sorted(each for each in one ^ other if each.permission_type == DENY)
    saved.acls = Acls((*(one & other), *denying), saved.acls.topic_wide & newest.acls.topic_wide)
    saved.revoked = saved.revoked | newest.revoked
    return notes + [f"in force, though it was added or removed later: {each}" for each in denying]


def _describe_access(state: ClusterState) -> set[str]:
    return {
        *(f"user {user}" for user in state.users.passwords),
        *(f"grant {holder} {each}" for holder, grants in state.grants.items() for each in grants),
        *(f"ACL {each}" for each in state.acls if each.permission_type != DENY),
    }
