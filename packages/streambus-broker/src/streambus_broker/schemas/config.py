"""The fields of ``/config`` other than the compatibility level. Pure.

A subject inherits each field that it does not set from the registry. An update changes only the
fields that it names, and null removes a field. An unsupported field refuses the whole update.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

from streambus_broker.errors import SchemaError
from streambus_broker.schemas import contracts
from streambus_broker.schemas.contents import TEXT_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from streambus_broker.controller.schemas import Schemas

INVALID_CONFIG = 42203
CONTRACT_FIELDS = {
    "metadata": ("defaultMetadata", "overrideMetadata"),
    "ruleSet": ("defaultRuleSet", "overrideRuleSet"),
}
"""The fields that are merged below and above each field of a new schema."""
FIELDS: dict[str, Callable[[Any], bool]] = {
    "normalize": lambda value: isinstance(value, bool),
    "validateNewSchemas": lambda value: isinstance(value, bool),
    "compatibilityGroup": lambda value: isinstance(value, str),
    **dict.fromkeys(CONTRACT_FIELDS["metadata"], contracts.is_metadata),
    **dict.fromkeys(CONTRACT_FIELDS["ruleSet"], contracts.is_rule_set),
}
"""The supported fields, with the check of each one's value."""
_LEVEL_FIELDS = ("compatibility", "compatibilityLevel")  # clients echo the latter from a response


def own_config(schemas: Schemas, subject: str | None) -> dict[str, Any]:
    """The fields that a subject sets itself, or the registry's for None."""
    text = schemas.configs.get(subject or "")
    return json.loads(text) if text else {}


def effective_config(schemas: Schemas, subject: str | None) -> dict[str, Any]:
    """The fields that apply to a subject."""
    return own_config(schemas, None) | own_config(schemas, subject)


def has_contract_fields(config: Mapping[str, Any]) -> bool:
    """Whether a configuration adds metadata or rules to new schemas."""
    return any(key in config for pair in CONTRACT_FIELDS.values() for key in pair)


def parse_update(body: Mapping[str, Any]) -> dict[str, Any]:
    """Extract the supported fields of a request; others must be false or empty.

    Raises:
        SchemaError: A field is unsupported, or has an invalid value.
    """
    known = (*_LEVEL_FIELDS, *FIELDS)
    if refused := sorted(key for key, value in body.items() if value and key not in known):
        detail = f"{', '.join(refused):.300}: not supported; use compatibility, {', '.join(FIELDS)}"
        raise SchemaError(INVALID_CONFIG, detail)
    update = {key: body[key] for key in FIELDS if key in body}
    for key, value in update.items():
        if value is not None and not FIELDS[key](value):
            raise SchemaError(INVALID_CONFIG, f"{value!r:.200} is not a valid {key}")
    return update


def encode_updated(schemas: Schemas, subject: str | None, update: Mapping[str, Any]) -> str:
    """Apply an update; return the entry for `Schemas.configs`, which is empty without fields.

    Raises:
        SchemaError: The fields exceed the size limit.
    """
    merged = {**own_config(schemas, subject), **update}
    kept = {key: value for key, value in merged.items() if value not in (None, "")}
    text = json.dumps(kept, sort_keys=True) if kept else ""
    if len(text) > TEXT_BYTES_MAX:
        raise SchemaError(42209, f"the configuration has more than {TEXT_BYTES_MAX:,} bytes")
    return text
