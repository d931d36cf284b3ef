"""Which schemas a link copies, and which ids the copying cluster reserves. Pure.

Rules:
    1. A schema has the same id in both clusters, because records carry ids.
    2. The copying cluster gives its own schemas ids far from those of the source. A record whose
       schema has not arrived is then unreadable, but never decoded with another schema.
    3. A version keeps its number, unless the subject uses that number for another schema.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.links.planner import matches
from streambus_broker.schemas.id_ranges import RANGE_IDS, next_local_id
from streambus_broker.schemas.permissions import topic_of

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from streambus_broker.controller.schemas import Schemas, VersionRecord
    from streambus_broker.schemas.contents import SubmittedSchema

    Versions = Mapping[tuple[str, int], SubmittedSchema]
    """Schemas of the source, by subject and version."""

__all__ = [
    "RANGE_IDS",
    "find_local_version",
    "next_local_id",
    "select_versions",
    "to_local_schema",
]


def select_versions(versions: Versions, topics: Sequence[str]) -> list[tuple[str, int]]:
    """Choose the schema versions to copy; referenced versions precede those that use them.

    A subject is copied if it belongs to one of the link's topics, or is not named after any topic.
    """
    waiting = [
        (key, False)
        for key in sorted(versions, reverse=True)
        if (topic := topic_of(key[0])) is None or matches(topic, topics)
    ]
    visited, ordered = set(), []
    while waiting:
        key, is_ready = waiting.pop()
        if is_ready:
            ordered.append(key)
        elif key in versions and key not in visited:
            visited.add(key)
            waiting.append((key, True))
            waiting += [((each.subject, each.version), False) for each in versions[key].references]
    return ordered


def find_local_version(
    schemas: Schemas, subject: str, sent: SubmittedSchema
) -> VersionRecord | None:
    """Return the local schema version that corresponds to a source version; None if missing."""
    known = schemas.subjects.get(subject)
    by_number = {each.number: each for each in known.versions} if known else {}
    same = by_number.get(sent.version)
    if same is None or same.schema_id == sent.schema_id:
        return same
    return next((each for each in by_number.values() if each.schema_id == sent.schema_id), None)


def to_local_schema(
    schemas: Schemas, subject: str, sent: SubmittedSchema, versions: Versions
) -> SubmittedSchema | None:
    """Translate a source schema to local version numbers; None if a reference is missing."""
    references = []
    for each in sent.references:
        target = versions.get((each.subject, each.version))
        local = None if target is None else find_local_version(schemas, each.subject, target)
        if local is None:
            return None
        references.append(each._replace(version=local.number))
    known = schemas.subjects.get(subject)
    is_taken = known is not None and any(each.number == sent.version for each in known.versions)
    return sent._replace(references=tuple(references), version=0 if is_taken else sent.version)
