"""Reconciles a user's or role's permissions with the union of its grant resources."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.controller.grants import ROLE, parse_grant
from streambus_broker.errors import RefusedError
from streambus_operator.resources import BLOCKED, Document, Outcome, is_deleted

if TYPE_CHECKING:
    from collections.abc import Collection

    from streambus_client import Admin


def reconcile(admin: Admin, resource: Document, siblings: list[Document]) -> Outcome:
    """Grant and revoke atomically. An invalid permission is skipped, and delays no revocation.

    Args:
        admin: A client of the cluster.
        resource: The grant that was created, changed or deleted.
        siblings: All grant resources of the cluster.

    Raises:
        ClientError: The brokers reject the request, or do not respond.
    """
    holder, held = resource["spec"]["to"], admin.alter_grants()
    wanted = {
        str(parse_grant(right))
        for each in siblings
        if each["spec"]["to"] == holder and not is_deleted(each)
        for right in each["spec"]["rights"]
        if _problem(right, holder, held) is None
    }
    present = set(held.get(holder, ()))
    if wanted != present:
        admin.alter_grants(holder, add=sorted(wanted - present), remove=sorted(present - wanted))
    for right in resource["spec"]["rights"]:
        if problem := _problem(right, holder, held):
            return Outcome(BLOCKED, problem)
    return Outcome()


def _problem(right: str, holder: str, holders: Collection[str]) -> str | None:
    try:
        granted = parse_grant(right).right
    except RefusedError as error:
        return error.detail
    if granted.startswith(ROLE) and holder.startswith(ROLE):
        return "a role can be granted to users only"
    if granted.startswith(ROLE) and granted not in holders:
        return f"{granted} does not exist: create a grant with `to: {granted}`"
    return None
