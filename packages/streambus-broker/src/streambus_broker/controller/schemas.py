"""The schema registry's state in the cluster metadata. Pure.

Rules:

- A schema id is never reused, even after a deletion: records carry ids, and are read years later.
- The brokers' registry (`streambus_broker.schemas`) interprets a request and proposes the change.
  The change carries the registry revision on which it is based. If the revision is outdated, the
  change has no effect, and the registry evaluates the request again.
- So every broker applies the same changes, whichever release decided them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from collections.abc import Sequence

    from streambus_broker.controller.commands import ChangeSchemas

BACKWARD = "BACKWARD"
READWRITE = "READWRITE"
ID_MAX = 2**31 - 1
"""The highest schema id: records store the id as a signed 32-bit integer."""
_REFERENCE_BYTES = 100
"""The memory overhead of a reference, in addition to its two names."""


class Reference(NamedTuple):
    """A schema's reference to another schema.

    Attributes:
        name: The name used in the schema: a type, a file to import or an address.
        subject: The subject of the referenced schema.
        version: The version of the referenced schema.
    """

    name: str
    subject: str
    version: int


class SchemaRecord(NamedTuple):
    """The schema that an id stands for.

    Attributes:
        schema_id: The id.
        kind: ``AVRO``, ``JSON`` or ``PROTOBUF``.
        digest: Hash of its normal form: equal schemas have the same digest, however they are
            written.
        text: The schema as it was registered; empty once it is deleted permanently.
        references: Other schemas that it uses.
        more: Fields that are stored only for clients, such as ``metadata`` and ``ruleSet``, as a
            JSON object; empty if there are none.
    """

    schema_id: int
    kind: str
    digest: bytes
    text: str
    references: tuple[Reference, ...] = ()
    more: str = ""

    @property
    def size_bytes(self) -> int:
        """The approximate memory size of the text, references and extra fields."""
        size = len(self.text) + len(self.more)
        for each in self.references:
            size += len(each.name) + len(each.subject) + _REFERENCE_BYTES
        return size


class VersionRecord(NamedTuple):
    """One version of a subject.

    Attributes:
        number: Its number, from 1.
        schema_id: The schema's id.
        deleted: Whether the version is soft-deleted. Records with its schema id can still be
            decoded.
    """

    number: int
    schema_id: int
    deleted: bool = False


class SubjectRecord(NamedTuple):
    """One subject: the schema versions of a topic's values or keys.

    Attributes:
        versions: Its versions, by number.
        next_version: The next version number; numbers of deleted versions are not reused.
        compatibility: The compatibility level for new versions; empty to use the registry's
            default.
        mode: The subject's write mode; empty to use the registry's mode.
    """

    versions: tuple[VersionRecord, ...] = ()
    next_version: int = 1
    compatibility: str = ""
    mode: str = ""

    @property
    def live_versions(self) -> tuple[VersionRecord, ...]:
        """The versions that are not deleted."""
        return tuple(each for each in self.versions if not each.deleted)


class Schemas:
    """All schemas.

    Attributes:
        revision: Rises with every change.
        next_id: The id of the next new schema.
        compatibility: The compatibility rule of subjects that have none of their own.
        mode: The mode of subjects that have none of their own.
        configs: The other configuration fields as JSON objects, by subject. The empty name holds
            the registry's.
        subjects: Every subject, by name.
        records: Every schema, by id.
        ids: Maps each schema digest to the first id registered for it. Equal schemas can have
            several ids after an import, or if they refer to different subjects.
        subjects_by_id: For each schema id, the subjects that have the schema as a version,
            including soft-deleted versions.
        size_bytes: The total size of all schemas, with their references and client metadata
            (`SchemaRecord.more`), and of `configs`.
    """

    def __init__(self) -> None:
        self.revision = 0
        self.next_id = 1
        self.compatibility = BACKWARD
        self.mode = READWRITE
        self.configs: dict[str, str] = {}
        self.subjects: dict[str, SubjectRecord] = {}
        self.records: dict[int, SchemaRecord] = {}
        self.ids: dict[bytes, int] = {}
        self.subjects_by_id: dict[int, set[str]] = {}
        self.size_bytes = 0

    def put(self, record: SchemaRecord) -> None:
        """Add a schema, or change its record."""
        before = self.records.get(record.schema_id)
        if before is not None:
            self.size_bytes -= before.size_bytes
        self.size_bytes += record.size_bytes
        self.records[record.schema_id] = record
        self.ids.setdefault(record.digest, record.schema_id)

    def put_subject(self, name: str, subject: SubjectRecord | None) -> None:
        """Add or change a subject; None removes it."""
        before = self.subjects.pop(name, None)
        for each in before.versions if before else ():
            self.subjects_by_id.get(each.schema_id, set()).discard(name)
        if subject is not None:
            self.subjects[name] = subject
            for each in subject.versions:
                self.subjects_by_id.setdefault(each.schema_id, set()).add(name)

    def put_config(self, name: str, config: str) -> None:
        """Replace an entry of `configs`; an empty string removes it."""
        self.size_bytes += len(config) - len(self.configs.pop(name, ""))
        if config:
            self.configs[name] = config

    def adopt(self, change: ChangeSchemas) -> None:
        """Apply a validated change."""
        self.revision += 1
        self.next_id = max(self.next_id, change.next_id)
        self.compatibility = change.compatibility or self.compatibility
        self.mode = change.mode or self.mode
        for name, config in change.configs:
            self.put_config(name, config)
        for row in change.records:
            self.put(schema_from_row(row))
        for name, subject in change.subjects.items():
            self.put_subject(name, None if subject is None else subject_from_row(subject))

    def row(self) -> list[object]:
        """The stored form, as a list for msgpack."""
        rules = [self.revision, self.next_id, self.compatibility, self.mode]
        later = [self.configs] if self.configs else []  # since cluster level 5
        return [*rules, list(self.records.values()), self.subjects, *later]

    @classmethod
    def from_row(cls, row: Sequence[Any]) -> Schemas:
        """Decode the output of `row`."""
        schemas = cls()
        (
            schemas.revision,
            schemas.next_id,
            schemas.compatibility,
            schemas.mode,
            records,
            subjects,
        ) = row[:6]
        for each in records:
            schemas.put(schema_from_row(each))
        for name, subject in subjects.items():
            schemas.put_subject(name, subject_from_row(subject))
        for name, config in dict(*row[6:7]).items():
            schemas.put_config(name, config)
        return schemas


def schema_from_row(row: Sequence[Any]) -> SchemaRecord:
    """Read a schema's record; fields that a later release has added are ignored."""
    schema_id, kind, digest, text, references, more = row[:6]
    return SchemaRecord(
        schema_id, kind, digest, text, tuple(map(Reference._make, references)), more
    )


def subject_from_row(row: Sequence[Any]) -> SubjectRecord:
    """Read a subject's record; fields that a later release has added are ignored."""
    versions, next_version, compatibility, mode = row[:4]
    return SubjectRecord(
        tuple(map(VersionRecord._make, versions)), next_version, compatibility, mode
    )
