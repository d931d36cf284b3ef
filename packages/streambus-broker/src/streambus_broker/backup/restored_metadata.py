"""Adapts a restore point's metadata to changes made after that point. Pure.

Permissions are restored as they were, because a later change may be the reason for the restore. The
operator is told which revoked access the restore reinstates, and can choose to keep it revoked.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.controller.acls import DENY, Acls
from streambus_broker.controller.grants import ROLE
from streambus_broker.controller.revocations import describe_revoked

if TYPE_CHECKING:
    from streambus_broker.controller.state import ClusterState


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
            f"the revoked {describe_revoked(name)}"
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
