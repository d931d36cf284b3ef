"""Dead letters in the console: where one comes from, and the action that replays it."""

from __future__ import annotations

from typing import TYPE_CHECKING
from urllib.parse import urlencode

from streambus_broker.http.console.delegated_admin import replay_letter
from streambus_broker.http.console.form_fields import (
    Action,
    Field,
    Outcome,
    invalid_request,
    parse_int,
)
from streambus_broker.http.console.formatting import shell_quote
from streambus_broker.http.console.render import preview
from streambus_client import DeadLetterOrigin, Record, dead_letter_origin

if TYPE_CHECKING:
    from collections.abc import Mapping

    from streambus_broker.http.console.page_request import PageRequest


def origin_of(record: Record) -> DeadLetterOrigin | None:
    """A dead letter's origin, with texts shortened for display; None for any other record."""
    origin = dead_letter_origin(record)
    if origin is None:
        return None
    topic, error = (preview(each.encode()).text for each in (origin.topic, origin.error))
    return origin._replace(topic=topic, error=error)


def is_from_queue(record: Record) -> bool:
    """Whether a broker wrote a dead letter for a queue: only then Kafka's header has its group."""
    origin = dead_letter_origin(record)
    if origin is None or not origin.group:
        return False
    return ("__dlq.errors.group", origin.group.encode()) in record.headers


async def _replay(page: PageRequest, form: Mapping[str, str], sure: bool) -> Outcome:
    topic, group = page.topic_of(form["name"]).name, form["group"]
    partition = parse_int(form["partition"], "the partition")
    offset = parse_int(form["offset"], "the offset")
    if not group or min(partition, offset) < 0:
        raise invalid_request("enter the group, and the dead letter's partition and offset")
    result = await replay_letter(page, group, topic, (partition, offset), validate_only=not sure)
    if not result.replayed:
        reason = "; ".join(result.skipped) or "it was replayed or discarded before"
        raise invalid_request(f"the dead letter is not replayed: {reason}")
    [target] = result.replayed
    what = f"the dead letter at offset {offset} of {topic}[{partition}] to {target}"
    if sure:
        page.audit(f"replays {what}")
    command = f"streambus group replay {shell_quote(group)} --from {shell_quote(topic)}"
    return Outcome(
        " ".join((f"Replays {what}.", *result.warnings)),
        f"{command} --letter {partition}:{offset}",
        f"topic?{urlencode({'name': target})}",
    )


REPLAY = Action(
    "Replay a dead letter",
    (
        Field("group", "Group", "the group that failed to process the record"),
        Field("partition", "Partition", "of the dead letter"),
        Field("offset", "Offset", "of the dead letter"),
    ),
    _replay,
)
