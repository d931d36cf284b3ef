"""Completes a schema from its subject's latest version and configuration. Pure.

As in Confluent's registry, ``metadata`` and ``ruleSet`` are inherited independently. A field is
inherited if the request omits it, and removed if the request sets it to an empty object. The
configured default is then merged below it, and the override above it. An import inherits nothing.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

from streambus_broker.schemas.config import CONTRACT_FIELDS, effective_config
from streambus_broker.schemas.contents import encode_extra_fields
from streambus_broker.schemas.contracts import VERSION_PROPERTY, merge, properties_of

if TYPE_CHECKING:
    from streambus_broker.controller.schemas import SchemaRecord, Schemas
    from streambus_broker.schemas.contents import SubmittedSchema


def inherit(
    schemas: Schemas, subject: str, sent: SubmittedSchema, *, for_lookup: bool = False
) -> SubmittedSchema:
    """Complete a schema with the metadata and rules that it inherits.

    Args:
        schemas: All schemas.
        subject: The subject's name.
        sent: The schema in the request.
        for_lookup: Leave out an inherited ``confluent:version``, so that any version can match.
            Otherwise that property is set to the number of the new version.

    Raises:
        SchemaError: The request's fields and the inherited fields together exceed the size limit.
    """
    latest, config = _latest(schemas, subject), effective_config(schemas, subject)
    previous = json.loads(latest.more) if latest and latest.more else {}
    if sent.schema_id or not (previous or config or sent.more):
        return sent
    own, fields = json.loads(sent.more or "{}"), {}
    for key, (default, override) in CONTRACT_FIELDS.items():
        specific = (previous if key in sent.omitted else own).get(key)
        fields[key] = merge(merge(config.get(default), specific), config.get(override))
    if VERSION_PROPERTY in (properties := properties_of(fields)):
        if not for_lookup:
            record = schemas.subjects.get(subject)
            properties[VERSION_PROPERTY] = str(
                sent.version or (record.next_version if record else 1)
            )
        elif VERSION_PROPERTY not in properties_of(own):
            del properties[VERSION_PROPERTY]
    return sent._replace(more=encode_extra_fields(fields))


def inherit_text(schemas: Schemas, subject: str, body: dict[str, Any]) -> dict[str, Any]:
    """Add the latest version's schema to a registration that has only metadata or rules."""
    if body.get("schema") or body.get("id") or CONTRACT_FIELDS.keys().isdisjoint(body):
        return body
    if (latest := _latest(schemas, subject)) is None:
        return body
    references = [each._asdict() for each in latest.references]
    return body | {"schema": latest.text, "schemaType": latest.kind, "references": references}


def _latest(schemas: Schemas, subject: str) -> SchemaRecord | None:
    record = schemas.subjects.get(subject)
    versions = record.live_versions if record else ()
    return schemas.records[versions[-1].schema_id] if versions else None
