"""The users on whose behalf the broker writes a queue's dead letters. Pure.

Rules:

- The user who sets ``dead_letter_topic`` becomes the only owner. A user who later enables
  ``dead_letter_copy`` becomes a second one.
- A letter is written only while every owner may read its source and write the dead letter topic.
- An owner's grants at the time of the change also count, so that removing a user stops no queue.
  They do not count against a DENY ACL, or if the owner could then read a revoked topic's records.
- A setting has no owner if it comes from the user ``admin``, a cluster link, an unauthenticated
  client, or a release that stored no owners.

An owner is a group setting: the JSON array ``[topic, user, host, readable patterns]``. Every
release with queues stores unknown keys with Kafka's prefix, so owners need no cluster level. Such a
release may change the dead letter topic and leave the owner, which therefore counts only for the
topic that it names.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

from streambus_broker.config.scoped import GROUP
from streambus_broker.config.table import KAFKA_PREFIX
from streambus_broker.controller.acl_checks import denying_acl, is_allowed
from streambus_broker.controller.grants import ADMIN, Grant, effective_grants
from streambus_broker.errors import RefusedError
from streambus_broker.security.principal import USER, Principal
from streambus_protocol import ErrorCode

if TYPE_CHECKING:
    from collections.abc import Mapping

    from streambus_broker.controller.state import ClusterState

_TOPIC_OWNER = KAFKA_PREFIX + "errors.deadletterqueue.topic.owner"
_COPY_OWNER = KAFKA_PREFIX + "errors.deadletterqueue.copy.owner"
OWNER_KEYS = (_TOPIC_OWNER, _COPY_OWNER)
"""The group's managers can read these settings, but only the broker writes them."""


def target_of(state: ClusterState, group: str, changes: Mapping[str, object]) -> str:
    """The topic to which a change of settings directs letters or their values; empty for none."""
    target = ""
    if changes.get("dead_letter_copy", "false") != "false":
        target = state.scoped_settings.of_group(group).dead_letter_topic
    return str(changes.get("dead_letter_topic", target) or "")


def owner_changes(
    state: ClusterState, caller: Principal | None, group: str, changes: Mapping[str, object]
) -> dict[str, str | None]:
    """The owner settings to store together with a caller's changes."""
    owner, target = None, target_of(state, group, changes)
    if target and caller is not None and caller.kind == USER and caller.name != ADMIN:
        grants = effective_grants(state.grants, caller.name)
        patterns = {e.pattern or "*" for e in grants if e.allows("read", "topic", e.pattern)}
        owner = json.dumps([target, caller.name, caller.host, sorted(patterns)])
    if "dead_letter_topic" in changes:
        return {_TOPIC_OWNER: owner, _COPY_OWNER: None}
    return {_COPY_OWNER: owner} if "dead_letter_copy" in changes else {}


def check_owners(state: ClusterState, group: str, source: str, target: str) -> None:
    """Authorize writing a group's failed records of the topic ``source`` to ``target``.

    Raises:
        RefusedError: An owner lacks a permission, or the dead letter topic has changed.
    """
    stored = state.scoped_settings.get(GROUP, group)
    if target != stored.get("dead_letter_topic"):
        raise RefusedError(ErrorCode.INVALID_CONFIG, "dead_letter_topic has just changed")
    keys = (_TOPIC_OWNER,) if stored.get("dead_letter_copy") == "false" else OWNER_KEYS
    for text in (str(stored[key]) for key in keys if key in stored):
        chosen, user, host, patterns = json.loads(text)
        owner = Principal("", USER, user, host)
        if chosen == target and not _may_copy(state, owner, patterns, source, target):
            detail = (
                f"{user} configured them, and needs read on {source} and write on {target}; allow"
                " that, or set dead_letter_topic again as another user"
            )
            raise RefusedError(ErrorCode.NOT_ALLOWED, detail)


def _may_copy(
    state: ClusterState, owner: Principal, patterns: list[str], source: str, target: str
) -> bool:
    needed = ("read", "topic", source), ("write", "topic", target)
    if any(denying_acl(state, owner, *each) for each in needed):
        return False
    was_granted = any(Grant("read", "topic", each).allows(*needed[0]) for each in patterns)
    may_read, may_write = (is_allowed(state, owner, *each) for each in needed)
    if may_read:
        return may_write or was_granted
    return was_granted and not is_allowed(state, owner, "read", "topic", target)
