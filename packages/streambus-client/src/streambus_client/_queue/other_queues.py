"""The checks before a consumer adds its queue to a topic, as a mistyped name does."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from streambus_client._admin.groups import list_groups
from streambus_client._group.description import fetch_description
from streambus_client.errors import ClientError, GroupNotFoundError, error_for
from streambus_protocol import FAILOVER_S, SHARE_KIND, ErrorCode

if TYPE_CHECKING:
    from streambus_client._network.operations import Operation, Session


def warn_of_other_queues(session: Session, name: str, topics: tuple[str, ...]) -> Operation[bool]:
    """Check the topics that a queue does not read yet; call this before joining it.

    Returns:
        False if the queue's coordinator did not respond, so that the check should be repeated.
    """
    try:
        new = set(topics) - (yield from _topics_of(session, name, session.clock() + FAILOVER_S))
    except ClientError as error:
        return not error.retriable
    if not new:
        return True
    deadline = session.clock() + FAILOVER_S
    with suppress(ClientError):  # another coordinator's outage must not stop this queue
        for other in (yield from list_groups(session, deadline)):
            if new and other.kind == SHARE_KIND and other.name != name:
                for topic in sorted(new & (yield from _topics_of(session, other.name, deadline))):
                    new.remove(topic)
                    session.warn(
                        f"queue {name!r} is new on topic {topic!r}, which already has the queue"
                        f" {other.name!r}. Each queue gets every record, so finished jobs may run"
                        " again. Check the names; to avoid this warning, create the queue first"
                    )
    return True


def require_queue(session: Session, name: str, topics: tuple[str, ...]) -> Operation[set[str]]:
    """Check that joining would create no queue, and add no topic to one; return all its topics.

    Raises:
        GroupNotFoundError: The queue does not exist, or does not read one of the topics.
    """
    known = yield from _topics_of(session, name, session.clock() + FAILOVER_S)
    missing = sorted(set(topics) - known)
    if known and not missing:
        return known
    problem = f"does not read {', '.join(missing)}" if known else "does not exist or has no topic"
    options = "".join(f" --queue {each}" for each in missing or ["TOPIC"])
    detail = f"it {problem}; check the names, or run `streambus group create {name}{options}`"
    raise error_for(ErrorCode.UNKNOWN_GROUP, f"queue {name!r}", detail)


def _topics_of(session: Session, name: str, deadline: float) -> Operation[set[str]]:
    try:
        group = yield from fetch_description(session, name, deadline)
    except GroupNotFoundError:
        return set()
    return {each.topic for each in group.partitions}
