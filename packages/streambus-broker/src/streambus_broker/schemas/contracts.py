"""Validates, merges and compares the ``metadata`` and ``ruleSet`` of data contracts. Pure."""

from __future__ import annotations

import json
from typing import Any

VERSION_PROPERTY = "confluent:version"
"""The metadata property that holds a schema's version number."""
_METADATA_TYPES = {"tags": dict, "properties": dict, "sensitive": list}
_RULE_LISTS = ("migrationRules", "domainRules", "encodingRules")


def is_metadata(value: Any) -> bool:
    """Whether a JSON value has the structure of metadata."""
    return isinstance(value, dict) and all(
        each is None or isinstance(each, _METADATA_TYPES.get(key, ()))
        for key, each in value.items()
    )


def is_rule_set(value: Any) -> bool:
    """Whether a JSON value is a rule set whose rules have distinct names."""
    return isinstance(value, dict) and all(
        each is None or key == "enableAt" or (key in _RULE_LISTS and _is_rule_list(each))
        for key, each in value.items()
    )


def _is_rule_list(rules: Any) -> bool:
    return (
        isinstance(rules, list)
        and all(isinstance(each, dict) and isinstance(each.get("name"), str) for each in rules)
        and len(set(map(_name_of, rules))) == len(rules)
    )


def merge(lower: Any, upper: Any) -> Any:
    """Merge two rule sets or two metadata objects; ``upper`` replaces entries of the same name."""
    if not (isinstance(lower, dict) and isinstance(upper, dict)):
        return upper or lower
    merged = dict(lower)
    for key, new in upper.items():
        old = merged.get(key)
        if isinstance(old, dict) and isinstance(new, dict):
            merged[key] = old | new
        elif isinstance(old, list) and isinstance(new, list):
            replaced = set(map(_name_of, new))
            merged[key] = [each for each in old if _name_of(each) not in replaced] + new
        elif new:
            merged[key] = new
    return merged


def _name_of(entry: Any) -> str:
    return str(entry.get("name") if isinstance(entry, dict) else entry)


def properties_of(fields: dict[str, Any]) -> dict[str, Any]:
    """The metadata properties among a schema's fields; not a copy."""
    match fields:
        case {"metadata": {"properties": dict() as properties}}:
            return properties
    return {}


def matches(sent: str, stored: str, number: int) -> bool:
    """Whether a request's metadata and rules are equivalent to those of version ``number``.

    Both are encoded as `SchemaRecord.more`. Either may lack `VERSION_PROPERTY`. Clients differ in
    whether they send unset fields, and in the order of tags.
    """
    wanted, found = json.loads(sent or "{}"), json.loads(stored or "{}")
    version = str(properties_of(found).pop(VERSION_PROPERTY, number))
    is_same_version = str(properties_of(wanted).pop(VERSION_PROPERTY, version)) == version
    return is_same_version and bool(_canonicalize(wanted) == _canonicalize(found))


def _canonicalize(value: Any, depth: int = 5) -> Any:
    """Drop unset fields and sort sets of strings, down to the depth of a rule's tags."""
    if depth and isinstance(value, dict):
        fields = ((key, _canonicalize(each, depth - 1)) for key, each in value.items())
        return {
            key: each for key, each in fields if each is not False and each not in (None, [], {})
        }
    if depth and isinstance(value, list):
        items = [_canonicalize(each, depth - 1) for each in value]
        return sorted(items) if all(isinstance(each, str) for each in items) else items
    return value
