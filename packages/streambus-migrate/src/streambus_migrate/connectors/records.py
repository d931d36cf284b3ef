"""What Kafka Connect does to a record between connector and topic: transforms and converters."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from streambus_migrate.config.rules import Disposition, not_supported, table
from streambus_migrate.config.values import items
from streambus_migrate.connectors import patterns
from streambus_migrate.connectors.draft import JSON_CONVERTER, choice

if TYPE_CHECKING:
    from streambus_migrate.connectors.draft import Draft

_CONVERTERS = {
    JSON_CONVERTER: "json",
    "org.apache.kafka.connect.storage.StringConverter": "text",
    "org.apache.kafka.connect.converters.ByteArrayConverter": "bytes",
    "io.confluent.connect.avro.AvroConverter": "registry",
    "io.confluent.connect.json.JsonSchemaConverter": "registry",
    "io.confluent.connect.protobuf.ProtobufConverter": "registry",
}
_TRANSFORMS = {
    "org.apache.kafka.connect.transforms.RegexRouter": "rename",
    "io.debezium.transforms.ExtractNewRecordState": "unwrap",
    "io.debezium.transforms.outbox.EventRouter": "outbox",
}
_DELETES = choice("drop tombstone rewrite rewrite-with-tombstone")


def encoding(draft: Draft, part: str, allowed: str, reason: str) -> str:
    """Read the converter of ``key`` or ``value``, and refuse it unless it is ``allowed``.

    Returns:
        ``json``, ``inline`` (JSON with a schema), ``text``, ``bytes``, ``registry`` or nothing.
    """
    key = f"{part}.converter"
    name = draft.take(key, JSON_CONVERTER)
    found = next((kind for it, kind in _CONVERTERS.items() if f".{it}".endswith(f".{name}")), "")
    if found == "json" and draft.flag(f"{key}.schemas.enable", "true"):
        found = "inline"
    if key not in draft.values:
        problem = "the worker decides; pass --worker, or JSON with inline schemas is assumed"
        if draft.connector.offsets is None and found in allowed.split():
            draft.report(key, Disposition.MISSING, problem)
        else:
            draft.refuse(key, "the worker decides; pass --worker", Disposition.MISSING)
    elif found not in allowed.split():
        draft.refuse(key, reason)
    elif found == "registry":
        draft.report(key, Disposition.CONVERTED, "run `streambus migrate schemas` first")
    return found


@dataclass(slots=True)
class Transforms:
    """The transforms that become settings.

    Attributes:
        renames: Pairs of a pattern and its replacement, in order.
        prefixes: The prefix of the keys of ``unwrap`` or ``outbox``; there is at most one.
    """

    renames: list[list[str]] = field(default_factory=list)
    prefixes: dict[str, str] = field(default_factory=dict)

    def renamed(self, topic: str) -> str:
        """A topic's name after all transforms."""
        for pattern, replacement in self.renames:
            if match := re.fullmatch(pattern, topic):
                topic = match.expand(replacement)
        return topic


def read_transforms(draft: Draft, *supported: str) -> Transforms:
    """Read the chain of transforms, and refuse any that is conditional or not ``supported``."""
    found, aliases = Transforms(), draft.take("transforms", "", items) or []
    for prefix in (f"transforms.{alias}." for alias in aliases):
        kind = _TRANSFORMS.get(draft.take(prefix + "type"), "")
        if draft.take(prefix + "predicate"):
            draft.refuse(prefix + "predicate", "a transform cannot depend on a predicate")
        if kind not in supported or (kind != "rename" and found.prefixes):
            draft.refuse(prefix + "type", "this transform has no setting; see consumer.transform")
            for key in draft.values:
                if key.startswith(prefix) and key != prefix + "type":
                    draft.differ(key, "it belongs to that transform")
        elif kind == "rename":
            draft.require(prefix + "regex", prefix + "replacement")
            found.renames += rename(draft, prefix + "regex", prefix + "replacement")
        else:
            found.prefixes[kind] = prefix
            if kind == "outbox":  # it chooses the topic, whatever the record had before
                found.renames.clear()
    used = tuple(f"transforms.{alias}." for alias in aliases)
    for key in draft.values:
        if key.startswith("transforms.") and not key.startswith(used):
            draft.differ(key, "it is not listed in transforms, so Kafka Connect ignores it too")
    return found


def rename(
    draft: Draft, regex_key: str, replacement_key: str, default: str = ""
) -> list[list[str]]:
    """Read a rule that renames topics; none if it is refused."""
    pattern = draft.take(regex_key, default, patterns.regex) or ""
    replacement = patterns.replacement(draft.raw(replacement_key))
    try:
        if re.fullmatch(r"([\w.-]|\\g<\w+>)+", replacement, re.ASCII):
            re.sub(pattern, replacement, "")
            return [[pattern, replacement]]
    except re.error, IndexError:
        pass
    draft.refuse(replacement_key, "it must be a topic name, with groups of the regular expression")
    return []


def unwrapped_deletes(draft: Draft, prefix: str, *, has_tombstones: bool = True) -> str | None:
    """What ExtractNewRecordState makes of a delete. Its other unread options are refused."""
    key = prefix + "delete.tombstone.handling.mode"
    former = (prefix + "delete.handling.mode", prefix + "drop.tombstones")
    mode: str | None = draft.take(former[0], "drop", choice("drop rewrite", none="tombstone"))
    if not draft.flag(former[1], "true") and has_tombstones:
        mode = "rewrite-with-tombstone" if mode == "rewrite" else "tombstone"
    if key in draft.values or not draft.values.keys() & former:
        mode = draft.take(key, "tombstone", _DELETES)
    if not draft.values.keys() & {key, *former}:
        draft.differ(key, "Debezium 3.7's default is assumed; older versions may drop deletes")
    draft.flag(prefix + "replace.null.with.default")
    reason = "this option of the transform has no setting"
    draft.apply(
        table(
            not_supported(reason, prefix + "add.fields.prefix", ["__"]),
            not_supported(reason, prefix + "*", ["", "false"]),
        )
    )
    return mode
