"""Warns when a consumer adds a second queue to a topic, as a mistyped name does."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from streambus_client._admin.groups import fetch_description, list_groups
from streambus_client._backoff import FAILOVER_S
from streambus_client.errors import ClientError, GroupNotFoundError
from streambus_protocol import SHARE_KIND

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


def _topics_of(session: Session, name: str, deadline: float) -> Operation[set[str]]:
    try:
        group = yield from fetch_description(session, name, deadline)
    except GroupNotFoundError:
        return set()
    return {each.topic for each in group.partitions}
