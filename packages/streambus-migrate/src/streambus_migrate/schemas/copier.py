"""Copy schemas with their ids and versions, so that stored records can still be read.

Records refer to schemas by id. If an id belongs to a different schema in the target, the copy stops
before writing anything.
"""

from __future__ import annotations

import json
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any, NamedTuple

from streambus_migrate.errors import RegistryError

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from streambus_migrate.schemas.registry import Registry

_NAMED = frozenset({"subject", "version", "id", "schemaType", "schema", "references", "deleted"})
"""The JSON fields of a schema version that map to attributes of `SchemaVersion`."""
_ASSIGNED = frozenset({"guid", "ts"})
"""Fields that each registry assigns itself: they are neither copied nor compared."""


class SchemaVersion(NamedTuple):
    """One version of a subject.

    Attributes:
        subject: The subject name.
        version: Its number within the subject.
        id: The schema id in records; equal schemas share it across subjects.
        kind: ``AVRO``, ``PROTOBUF`` or ``JSON``.
        schema: The text.
        references: ``(name, subject, version)`` of each referenced schema.
        deleted: Whether the version is soft-deleted: unlisted, but still readable by id.
        more: All other fields, such as ``ruleSet`` and ``metadata``, as a canonical JSON object.
    """

    subject: str
    version: int
    id: int
    kind: str
    schema: str
    references: tuple[tuple[str, str, int], ...]
    deleted: bool
    more: str = "{}"


def read_versions(registry: Registry) -> list[SchemaVersion]:
    """Read every version of every subject, deleted ones included.

    Raises:
        RegistryError: The registry does not respond, or is not a schema registry.
    """
    found = []
    for subject in registry.get_list("subjects", deleted="true"):
        path = ("subjects", subject, "versions")
        alive = set(registry.get_list(*path) if registry.find(*path) else ())
        for version in registry.get_list(*path, deleted="true"):
            one = registry.get(*path, version, deleted="true")
            try:
                found.append(_parse(subject, version, one, deleted=version not in alive))
            except (AttributeError, KeyError, TypeError) as error:
                problem = f"sent a malformed response for version {version} of {subject}"
                raise RegistryError(registry.name, problem) from error
    return found


def _parse(subject: str, version: int, one: Mapping[str, Any], *, deleted: bool) -> SchemaVersion:
    references = tuple(
        (each["name"], each["subject"], each["version"]) for each in one.get("references") or ()
    )
    more = {
        key: value
        for key, value in one.items()
        if key not in _NAMED | _ASSIGNED and value not in (None, {}, [])
    }
    kind, encoded = one.get("schemaType") or "AVRO", json.dumps(more, sort_keys=True)
    return SchemaVersion(
        subject, version, one["id"], kind, one["schema"], references, deleted, encoded
    )


def _differing(one: SchemaVersion, other: SchemaVersion, *, ignored: Iterable[str] = ()) -> str:
    """Name the fields in which two versions differ; empty if there are none."""
    first, second = (_body(each) | {"deleted": each.deleted} for each in (one, other))
    keys = (first.keys() | second.keys()).difference(ignored)
    return ", ".join(sorted(key for key in keys if first.get(key) != second.get(key)))


def in_order(versions: Iterable[SchemaVersion]) -> list[SchemaVersion]:
    """Sort schema versions so that each follows its references and earlier versions. Pure."""
    needs: dict[SchemaVersion, set[tuple[str, int]]] = {}
    before: dict[str, int] = {}
    for one in sorted(versions, key=lambda one: (one.subject, one.version)):
        needs[one] = {(subject, number) for _, subject, number in one.references}
        if one.subject in before:
            needs[one].add((one.subject, before[one.subject]))
        before[one.subject] = one.version
    done: dict[tuple[str, int], SchemaVersion] = {}
    while needs:
        ready = [one for one, places in needs.items() if places <= done.keys()]
        # A dangling reference: the target will report it.
        for one in ready or [next(iter(needs))]:
            done[one.subject, one.version] = one
            del needs[one]
    return list(done.values())


def missing_versions(
    theirs: Iterable[SchemaVersion], ours: Iterable[SchemaVersion], name: str
) -> list[SchemaVersion]:
    """List the versions that the target lacks. Pure.

    Raises:
        RegistryError: A version or an id has a different schema in the target registry. The error
            identifies that registry by ``name``.
    """
    places = {(one.subject, one.version): one for one in ours}
    ids = {one.id: one for one in places.values()}
    missing = []
    for one in theirs:
        there = places.get((one.subject, one.version))
        if fields := _differing(one, there or one, ignored=("deleted",)):
            problem = f"has a different schema as version {one.version} of {one.subject}"
            raise RegistryError(name, f"{problem}: nothing was written (differences: {fields})")
        if fields := _differing(one, ids.get(one.id, one), ignored=("deleted", "version")):
            problem = f"has a different schema with id {one.id}"
            raise RegistryError(name, f"{problem}: nothing was written (differences: {fields})")
        if there is None:
            missing.append(one)
    return missing


def copy_schemas(source: Registry, target: Registry) -> tuple[int, int]:
    """Copy the missing schema versions, then compare both registries.

    Returns:
        How many versions were copied, and how many the source has in total.

    Raises:
        RegistryError: A registry rejects a request, or the target has conflicting schemas.
    """
    theirs = read_versions(source)
    ours = read_versions(target)
    missing = in_order(missing_versions(theirs, ours, target.name))
    hidden = {(one.subject, one.version) for one in ours if one.deleted}
    to_delete = [
        one
        for one in reversed(in_order(theirs))
        if one.deleted and (one.subject, one.version) not in hidden
    ]
    with ExitStack() as modes:
        for subject in dict.fromkeys(one.subject for one in (*missing, *to_delete)):
            before = target.find("mode", subject)
            target.change("PUT", "mode", subject, body={"mode": "IMPORT"}, force="true")
            modes.callback(_restore_mode, target, subject, before)
        for one in missing:
            target.change("POST", "subjects", one.subject, "versions", body=_body(one))
        for one in to_delete:
            target.change("DELETE", "subjects", one.subject, "versions", one.version)
    problems = _copy_configs(source, target, {one.subject for one in theirs})
    _verify(theirs, target)
    if problems:
        problem = f"has all {len(theirs)} versions, but not all configuration"
        raise RegistryError(target.name, f"{problem}: {'; '.join(problems)}")
    return len(missing), len(theirs)


def _restore_mode(target: Registry, subject: str, before: Any) -> None:
    """Restore a subject's previous mode, unless that mode was ``IMPORT``.

    A previous mode of ``IMPORT`` was left by an interrupted run, and is cleared instead.
    """
    if before in (None, {"mode": "IMPORT"}):
        target.reset_mode(subject)
    else:
        target.change("PUT", "mode", subject, body=before, force="true")


def _verify(theirs: Iterable[SchemaVersion], target: Registry) -> None:
    """Read the target again, and compare every field of every version.

    Raises:
        RegistryError: A version is missing or differs.
    """
    copies = {(one.subject, one.version): one for one in read_versions(target)}
    for one in theirs:
        copy, which = copies.get((one.subject, one.version)), f"{one.version} of {one.subject}"
        if copy is None:
            raise RegistryError(target.name, f"did not store version {which}")
        if fields := _differing(one, copy):
            problem = f"has version {which} with unexpected content (differences: {fields})"
            raise RegistryError(target.name, problem)


def _body(one: SchemaVersion) -> dict[str, Any]:
    references = [
        {"name": name, "subject": subject, "version": version}
        for name, subject, version in one.references
    ]
    body: dict[str, Any] = json.loads(one.more)
    body |= {"schema": one.schema, "id": one.id, "version": one.version, "references": references}
    return body | ({"schemaType": one.kind} if one.kind != "AVRO" else {})


def _copy_configs(source: Registry, target: Registry, subjects: Iterable[str]) -> list[str]:
    """Copy the configuration of the registry and of each subject; describe what was not stored.

    Raises:
        RegistryError: A registry does not respond, or refuses a compatibility level.
    """
    problems = []
    for path in (("config",), *(("config", subject) for subject in sorted(subjects))):
        wanted = source.find(*path)
        lacking = _lacking(wanted, target.find(*path)) if wanted else {}
        if not lacking:
            continue
        # Set the compatibility level in a separate, first request, so that it is copied even if the
        # target rejects the other fields.
        others = {key: value for key, value in wanted.items() if key != "compatibilityLevel"}
        level = wanted.get("compatibilityLevel")
        body = {"compatibility": level} if level else {}
        if "compatibilityLevel" in lacking:
            target.change("PUT", *path, body=body)
        reason = ""
        if lacking.keys() & others.keys():
            try:
                target.change("PUT", *path, body=body | others)
            except RegistryError as error:
                if error.exit_code != 1:
                    raise
                reason = f" ({error.problem})"
        if lacking := _lacking(wanted, target.find(*path)):
            problems.append(f"/{'/'.join(path)} lacks {', '.join(sorted(lacking))}{reason}")
    return problems


def _lacking(wanted: Mapping[str, Any], found: Mapping[str, Any] | None) -> dict[str, Any]:
    """Return the fields of ``wanted`` that differ in ``found``; false or empty counts as unset."""
    found = found or {}
    return {
        key: value for key, value in wanted.items() if (value or None) != (found.get(key) or None)
    }
