"""Copy schemas with their ids and versions, so that stored records can still be read.

A record names its schema by the id. So a schema whose id means another one in the target stops
everything before anything is written.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from streambus_migrate.errors import RegistryError

if TYPE_CHECKING:
    from collections.abc import Iterable

    from streambus_migrate.schemas.registry import Registry


class SchemaVersion(NamedTuple):
    """One version of a subject.

    Attributes:
        subject: Its name.
        version: Its number within the subject.
        id: The schema id in records; equal schemas share it across subjects.
        kind: ``AVRO``, ``PROTOBUF`` or ``JSON``.
        schema: The text.
        references: ``(name, subject, version)`` of others that it uses.
        deleted: Whether it is hidden from lists of versions, but still found by its id.
    """

    subject: str
    version: int
    id: int
    kind: str
    schema: str
    references: tuple[tuple[str, str, int], ...]
    deleted: bool


def read_versions(registry: Registry) -> list[SchemaVersion]:
    """Read every version of every subject, deleted ones included.

    Raises:
        RegistryError: The registry does not answer.
    """
    found = []
    for subject in registry.find("subjects", deleted="true") or ():
        living = set(registry.find("subjects", subject, "versions") or ())
        for version in registry.find("subjects", subject, "versions", deleted="true") or ():
            one = registry.find("subjects", subject, "versions", version, deleted="true")
            references = tuple(
                (each["name"], each["subject"], each["version"])
                for each in one.get("references") or ()
            )
            kind = one.get("schemaType") or "AVRO"
            found.append(
                SchemaVersion(
                    subject, version, one["id"], kind, one["schema"], references,
                    version not in living,
                )
            )  # fmt: skip
    return found


def in_order(versions: Iterable[SchemaVersion]) -> list[SchemaVersion]:
    """Order each version after its references and after its earlier versions. Pure."""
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
        RegistryError: A version or an id means another schema there; ``name`` is the target's.
    """
    places = {(one.subject, one.version): one for one in ours}
    texts = {one.id: one.schema for one in ours}
    missing = []
    for one in theirs:
        there = places.get((one.subject, one.version))
        if there is not None and there[:6] != one[:6]:
            problem = f"has another schema as version {one.version} of {one.subject}"
            raise RegistryError(name, f"{problem}: nothing was written")
        if texts.get(one.id, one.schema) != one.schema:
            raise RegistryError(name, f"has another schema with id {one.id}: nothing was written")
        if there is None:
            missing.append(one)
    return missing


def copy_schemas(source: Registry, target: Registry) -> tuple[int, int]:
    """Copy what the target does not have yet, then compare both.

    Returns:
        How many versions were copied, and how many there are.

    Raises:
        RegistryError: One of them refuses, or the target has something else.
    """
    theirs = read_versions(source)
    ours = read_versions(target)
    missing = in_order(missing_versions(theirs, ours, target.name))
    subjects = list(dict.fromkeys(one.subject for one in missing))
    try:
        for subject in subjects:
            target.change("PUT", "mode", subject, body={"mode": "IMPORT"}, force="true")
        for one in missing:
            target.change("POST", "subjects", one.subject, "versions", body=_body(one))
    finally:
        for subject in subjects:
            target.change("PUT", "mode", subject, body={"mode": "READWRITE"}, force="true")
    known = {(one.subject, one.version): one.deleted for one in ours}
    for one in reversed(in_order(theirs)):
        if one.deleted and not known.get((one.subject, one.version), False):
            target.change("DELETE", "subjects", one.subject, "versions", one.version)
    _copy_compatibility(source, target, {one.subject for one in theirs})
    left = set(theirs) - set(read_versions(target))
    if left:
        first = min(left)
        problem = f"has version {first.version} of {first.subject} otherwise than it was sent"
        raise RegistryError(target.name, problem)
    return len(missing), len(theirs)


def _body(one: SchemaVersion) -> dict[str, Any]:
    references = [
        {"name": name, "subject": subject, "version": version}
        for name, subject, version in one.references
    ]
    body = {"schema": one.schema, "id": one.id, "version": one.version, "references": references}
    return body | ({"schemaType": one.kind} if one.kind != "AVRO" else {})


def _copy_compatibility(source: Registry, target: Registry, subjects: Iterable[str]) -> None:
    """Copy the compatibility rules of the registry and of each subject."""
    for path in (("config",), *(("config", subject) for subject in sorted(subjects))):
        found = source.find(*path)
        if found is not None and found != target.find(*path):
            body = {"compatibility": found["compatibilityLevel"]}
            target.change("PUT", *path, body=body)
