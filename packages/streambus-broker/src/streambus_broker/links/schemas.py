"""Copies the schemas of a link's source with their ids; `schema_plan` decides which and how.

It reads the source's registry as any client does. So it works with every release that has links,
and sees the subjects that the link's user may read.
"""

from __future__ import annotations

import asyncio
import json
from dataclasses import replace
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

from streambus_broker.config.features import Feature
from streambus_broker.controller.commands import ChangeSchemas
from streambus_broker.errors import RefusedError, SchemaError
from streambus_broker.links.schema_plan import (
    find_local_version,
    next_local_id,
    select_versions,
    to_local_schema,
)
from streambus_broker.links.source import TIMEOUT_S
from streambus_broker.schemas import changes, config
from streambus_broker.schemas.contents import parse_schema_request
from streambus_protocol import ErrorCode, SchemasRequest, SchemasResponse

if TYPE_CHECKING:
    from collections.abc import Collection

    from streambus_broker.controller.link_records import LinkRecord
    from streambus_broker.links.schema_plan import Versions
    from streambus_broker.partitions.interfaces import Propose
    from streambus_broker.schemas.contents import SubmittedSchema
    from streambus_broker.schemas.registry import Registry
    from streambus_client import AsyncLinkClient

PROBLEM_PREFIX = "schemas: "
"""The prefix of every schema problem message."""
_PAGE = 250
_PAUSE_S_MIN, _PAUSE_S_MAX = 1.0, 60.0
_BYTES_PER_S = 256 * 1024
"""The approximate bandwidth limit for polling the registry; larger ones are polled less often."""
_OK, _NOT_FOUND = 200, 404


class SchemaCopier:
    """Copies the schemas of one link; used on the controller.

    Methods raise one of `source.RETRIABLE_ERRORS` if a later call must retry.

    Args:
        registry: This cluster's registry.

    Attributes:
        problem: Why records of the source cannot be decoded here; None if all schemas are copied.
    """

    def __init__(self, registry: Registry, propose: Propose) -> None:
        self.problem: str | None = None
        self._registry = registry
        self._node = registry.node
        self._propose = propose
        self._lock = asyncio.Lock()
        self._read_bytes = 0

    @property
    def pause_s(self) -> float:
        """How long to wait before the next `copy`."""
        return min(max(_PAUSE_S_MIN, self._read_bytes / _BYTES_PER_S), _PAUSE_S_MAX)

    async def reserve_ids(self, link: LinkRecord, source_ids: Collection[int] = ()) -> None:
        """Make this cluster allocate new schema ids from a range that the source does not use."""
        is_greater = self._node.state.cluster.cluster_id > link.cluster_id
        while True:
            schemas = self._registry.schemas
            next_id = next_local_id(schemas, source_ids, is_greater=is_greater)
            if next_id == schemas.next_id:
                return
            await self._propose(ChangeSchemas(schemas.revision, next_id=next_id))

    async def copy(self, client: AsyncLinkClient, link: LinkRecord) -> None:
        """Copy the source's current schemas, and set `problem`."""
        async with self._lock:
            self._read_bytes = 0
            versions = await self._list(client, deleted=True)
            await self.reserve_ids(link, {each.schema_id for each in versions.values()})
            chosen, problems = select_versions(versions, link.topics), []
            for subject, number in chosen:
                try:
                    await self._add(client, subject, versions[subject, number], versions)
                except SchemaError as error:
                    problems.append(f"version {number} of subject {subject!r}: {error.detail}")
            alive = await self._list(client, deleted=False) if chosen else {}
            for subject, number in chosen:
                if (subject, number) not in alive:
                    await self._soft_delete(client, subject, versions[subject, number])
            more = f" (and {len(problems) - 1} more)" if len(problems) > 1 else ""
            self.problem = f"{PROBLEM_PREFIX}cannot copy {problems[0]}{more}" if problems else None

    async def _add(
        self, client: AsyncLinkClient, subject: str, sent: SubmittedSchema, versions: Versions
    ) -> None:
        """Add a source schema version to the local registry, unless it already exists.

        Raises:
            SchemaError: A different local schema has the same id, or the registry rejects the
                version.
        """
        while True:
            schemas = self._registry.schemas
            revision, record = schemas.revision, schemas.records.get(sent.schema_id)
            exists = find_local_version(schemas, subject, sent) is not None
            own = to_local_schema(schemas, subject, sent, versions)
            if own is None:
                detail = (
                    "a referenced schema was not copied; check that the link's user may read it"
                )
                raise SchemaError(changes.NOT_PERMITTED, detail)
            content = (own.kind, own.text, own.references)
            if exists and record and (record.kind, record.text, record.references) == content:
                return
            digest = (await self._registry.read(own)).digest
            if record is not None and record.digest != digest:
                detail = (
                    f"its id {sent.schema_id} stands for another schema in this cluster, so its"
                    " records would be decoded wrongly here"
                )
                raise SchemaError(changes.NOT_PERMITTED, detail)
            if exists:
                return
            rules = await self._get(client, f"/config/{quote(subject, safe='')}") or {}
            change, _ = changes.register(self._registry.schemas, subject, own, digest, own.text)
            after: Any = change.subjects[subject]
            rule = after.compatibility or rules.get("compatibilityLevel", "")
            subjects = {subject: after._replace(compatibility=rule)}
            change = replace(change, revision=revision, subjects=subjects, next_id=0)
            if (
                self._node.state.cluster.level >= Feature.SCHEMA_CONFIGS.level
                and subject not in schemas.configs
            ):
                fields = config.parse_update({key: rules.get(key) for key in config.FIELDS})
                change = changes.update_config(schemas, change, subject, fields)
            if await self._propose(change):
                return

    async def _soft_delete(
        self, client: AsyncLinkClient, subject: str, sent: SubmittedSchema
    ) -> None:
        """Soft-delete a schema version after confirming that the source has deleted it.

        The confirmation is needed because a paginated listing can miss an entry.
        """
        local = find_local_version(self._registry.schemas, subject, sent)
        if local is None or local.deleted:
            return
        path = f"/subjects/{quote(subject, safe='')}/versions?deletedOnly=true"
        if sent.version in (await self._get(client, path) or ()):
            schemas = self._registry.schemas
            if (known := schemas.subjects.get(subject)) is not None:
                hidden = local._replace(deleted=True)
                versions = tuple(hidden if each == local else each for each in known.versions)
                after = known._replace(versions=versions)
                await self._propose(ChangeSchemas(schemas.revision, (), {subject: after}))

    async def _list(self, client: AsyncLinkClient, *, deleted: bool) -> Versions:
        found: dict[tuple[str, int], SubmittedSchema] = {}
        offset = 0
        while True:
            path = f"/schemas?deleted={json.dumps(deleted)}&offset={offset}&limit={_PAGE}"
            page = await self._get(client, path) or ()
            found |= {
                (each["subject"], each["version"]): parse_schema_request(each) for each in page
            }
            if len(page) < _PAGE:
                return found
            offset += _PAGE

    async def _get(self, client: AsyncLinkClient, path: str) -> Any:
        """Read from the source's registry; None if not found."""
        response = await client.ask(SchemasRequest("GET", path, b""), SchemasResponse, TIMEOUT_S)
        if response.error or response.status not in (_OK, _NOT_FOUND):
            why = response.detail or response.body.decode(errors="replace")
            detail = f"the source's schemas cannot be read: {why:.300}"
            raise RefusedError(ErrorCode.OFFSET_NOT_AVAILABLE, detail)
        self._read_bytes += len(response.body)
        return json.loads(response.body) if response.status == _OK else None
