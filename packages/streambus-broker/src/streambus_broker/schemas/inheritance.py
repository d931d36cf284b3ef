"""Inheritance of metadata and rules from a subject's latest version. Pure.

As in Confluent's registry, ``metadata`` and ``ruleSet`` are inherited independently. A field is
inherited if the request omits it, and removed if the request sets it to an empty object. An import
inherits nothing. An inherited ``confluent:version`` property is set to the number of the new
version.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

from streambus_broker.schemas.contents import encode_extra_fields

if TYPE_CHECKING:
    from streambus_broker.controller.schemas import Schemas
    from streambus_broker.schemas.contents import SubmittedSchema

_VERSION = "confluent:version"


def inherit(
    schemas: Schemas, subject: str, sent: SubmittedSchema, number: int = 0
) -> SubmittedSchema:
    """Complete a schema with the fields that it inherits.

    Args:
        schemas: All schemas.
        subject: The subject's name.
        sent: The schema in the request.
        number: The version number that the schema will have; 0 for the subject's next version.

    Raises:
        SchemaError: The request's fields and the inherited fields together exceed the size limit.
    """
    record = schemas.subjects.get(subject)
    live_versions = record.live_versions if record else ()
    if record is None or not live_versions or sent.schema_id:
        return sent
    latest = json.loads(schemas.records[live_versions[-1].schema_id].more or "{}")
    inherited = {key: latest[key] for key in sent.omitted if key in latest}
    if not inherited:
        return sent
    if _VERSION in (properties := _properties(inherited)):
        properties[_VERSION] = str(number or sent.version or record.next_version)
    return sent._replace(more=encode_extra_fields(json.loads(sent.more or "{}") | inherited))


def inherited_variants(
    schemas: Schemas, subject: str, sent: SubmittedSchema
) -> list[SubmittedSchema]:
    """List the variants of a schema, with inherited fields, that may already be registered.

    Cost: one encoding for each version, if ``confluent:version`` is inherited.

    Raises:
        SchemaError: The request's fields and the inherited fields together exceed the size limit.
    """
    completed = inherit(schemas, subject, sent)
    if completed == sent:
        return []
    if "metadata" not in sent.omitted or _VERSION not in _properties(json.loads(completed.more)):
        return [completed]
    versions = reversed(schemas.subjects[subject].versions)
    return [inherit(schemas, subject, sent, each.number) for each in versions]


def _properties(fields: dict[str, Any]) -> dict[str, Any]:
    match fields:
        case {"metadata": {"properties": dict() as properties}}:
            return properties
    return {}
