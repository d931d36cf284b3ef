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
from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from streambus_broker.http.console.page_request import PageRequest

_PREFIX = "streambus."


class Origin(NamedTuple):
    """What a dead letter's headers say about the failed record. Any producer can write them.

    Attributes:
        topic: The failed record's topic.
        partition: Its partition.
        offset: Its offset.
        group: The group whose handler failed; empty in letters of older releases.
        error: The beginning of the handler's error.
        is_pointer: Whether the letter omits the value, which was too large.
    """

    topic: str
    partition: int
    offset: int
    group: str
    error: str
    is_pointer: bool


def origin_of(headers: Sequence[tuple[str, bytes | None]]) -> Origin | None:
    """Read a dead letter's headers; None if the record is not a dead letter."""
    details: dict[str, bytes] = {}
    for name, value in headers:
        if name == f"{_PREFIX}topic":  # the failed record may have been a dead letter itself
            details.clear()
        if name.startswith(_PREFIX) and value is not None:
            details[name.removeprefix(_PREFIX)] = value
    try:
        return Origin(
            preview(details["topic"]).text,
            int(details["partition"]),
            int(details["offset"]),
            details.get("group", b"").decode(),
            preview(details.get("error", b"")).text,
            "pointer" in details,
        )
    except (KeyError, ValueError):
        return None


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
