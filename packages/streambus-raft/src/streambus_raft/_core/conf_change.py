"""Membership changes, in one step or through joint consensus (paper, section 6).

Rules:

- A leader changes the members only after it has committed an entry of its own term, and makes one
  change at a time. Otherwise two leaders could each remove a different node, and both find a
  majority (the bug of 2015 in single-server changes).
- A joint configuration is ended by exactly one further configuration entry. The leader appends that
  entry once the joint configuration is committed, even if an earlier leader committed it.
- A leader that is being removed keeps leading until the new configuration is committed. Until that
  commit, the leader does not count towards the new majority. Afterwards it transfers leadership.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_raft._core.leader_transfer import step_down
from streambus_raft._core.replication import advance_commit, append_as_leader, broadcast_appends
from streambus_raft._model.entry import Entry, EntryKind
from streambus_raft._model.membership import change_membership, leave_joint, validate_changes
from streambus_raft.errors import MembershipPendingError

if TYPE_CHECKING:
    from collections.abc import Iterable

    from streambus_raft._core.state import Node
    from streambus_raft._model.membership import Change, Membership
    from streambus_raft._types import Index


def is_pending(node: Node) -> bool:
    """Whether a membership change is in progress: its configuration is uncommitted or joint."""
    return node.conf_history.index > node.commit or node.conf_history.current.is_joint


def check_none_pending(node: Node) -> None:
    """Raise ``MembershipPendingError`` unless this leader may start a membership change."""
    if not node.committed_in_term():
        raise MembershipPendingError("this leader has not committed an entry of its term yet")
    if is_pending(node):
        raise MembershipPendingError(f"the change at {node.conf_history.index} is in progress")


def propose_changes(node: Node, changes: Iterable[Change]) -> Index:
    """Append the next configuration and return its index; ``check_none_pending`` must pass.

    Raises:
        MembershipError, InvalidTypeError: the changes are invalid.
    """
    changes = validate_changes(changes)
    after = change_membership(node.conf_history.current, changes)
    changed = {change.node for change in changes}
    # Forget the storage id of a new learner: the node may now use a new disk.
    storages = tuple(
        (member, storage_id)
        for member, storage_id in after.storages
        if member not in changed or after.is_voter(member)
    )
    return _append(node, after._replace(storages=storages))


def _append(node: Node, membership: Membership) -> Index:
    index = node.log.last + 1
    append_as_leader(node, [Entry(index, node.term, EntryKind.MEMBERSHIP, membership.encode())])
    broadcast_appends(node)
    # The new configuration may need fewer voters for entries that are in the log already.
    advance_commit(node)
    return index


def after_commit(node: Node) -> None:
    """After a commit, end a joint configuration, or step down if this leader is not a voter."""
    if not node.committed_in_term() or node.conf_history.index > node.commit:
        return
    current = node.conf_history.current
    if current.is_joint:
        _append(node, leave_joint(current))
    elif not current.is_voter(node.id):
        step_down(node)


def record_storage_ids(node: Node) -> None:
    """Record each member's storage id in the configuration, once the member has responded."""
    if not node.committed_in_term() or is_pending(node):
        return
    current = node.conf_history.current
    found = {
        member: each.storage_id
        for member, each in node.progress.items()
        if each.storage_id and not each.foreign
    }
    found[node.id] = node.storage_id
    updates = {
        member: storage_id
        for member, storage_id in found.items()
        if current.storage_of(member) is None and member in current.members()
    }
    if updates:
        _append(node, current.with_storages(updates))
