"""One backup: a folder or bucket, its key, and its owning cluster."""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
from itertools import islice
from typing import TYPE_CHECKING

from streambus_broker.backup.format import (
    DATA,
    HEADS,
    MANIFESTS,
    VOLUMES,
    Manifest,
    ManifestPosition,
    decode_manifest,
    decode_volume,
    encode_manifest,
    encode_volume,
    manifest_name,
)
from streambus_broker.errors import BackupError
from streambus_broker.objects.deletion import delete_each
from streambus_broker.objects.key_file import load_key
from streambus_broker.objects.sealing import (
    OWNER,
    DamagedObjectError,
    ObjectBuilder,
    decode_object,
    digest_of,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from streambus_broker.environment import ObjectStore

_THREAD_BYTES = 64 * 1024
"""Smaller objects are hashed inline, which is faster than using a thread."""
_MANIFEST = re.compile(rf"{MANIFESTS}/([0-9]{{12}})")
_HEAD = re.compile(rf"{HEADS}/[0-9]{{12}}-[0-9]{{14}}")


class Repository:
    """Reads and creates the objects of one backup.

    Args:
        url: The URL of the folder or bucket.
        store: The opened folder or bucket.
        key: The key that encrypts its objects; None for no encryption.
        key_file: The file from which a broker has loaded that key.

    Attributes:
        undeleted: Objects that `delete` had to leave, each with its error.
    """

    def __init__(self, url: str, store: ObjectStore, key: bytes | None, key_file: str = "") -> None:
        self.undeleted: dict[str, OSError] = {}
        self._key_file = key_file
        self.url = url
        self.store = store
        self._key = key

    @property
    def quoted_url(self) -> str:
        """The URL as an argument of a shell command."""
        import shlex  # only error messages need it

        return shlex.quote(self.url)

    # --- ownership -------------------------------------------------------------------------------

    async def owner(self) -> str | None:
        """The id of the cluster that owns this backup; None if unclaimed.

        Raises:
            BackupError: The repository is unreadable, or needs another key.
        """
        try:
            body = await self.read(OWNER)
            if "tier_of" in (fields := json.loads(bytes(body))):
                remedy = "`streambus tier rebuild URL` builds a cluster from it"
                raise BackupError(self.url, "is a store of tiered storage, not a backup", remedy)
            return str(fields["cluster_id"])
        except FileNotFoundError:
            return None
        except DamagedObjectError as exc:
            remedy = "use the backup's original key (none if unencrypted), or another URL"
            raise BackupError(self.url, f"cannot be read: {exc}", remedy) from exc
        except (ValueError, KeyError, TypeError) as exc:
            remedy = "choose another URL"
            raise BackupError(self.url, "holds data that is not a backup", remedy) from exc
        except OSError as exc:
            raise self.wrap_error(exc) from exc

    async def claim(self, cluster_id: str) -> None:
        """Claim the backup for a cluster, or check that the cluster owns it.

        Raises:
            BackupError: The repository belongs to another cluster, it is not writable, or the store
                lacks conditional writes.
        """
        body = json.dumps({"cluster_id": cluster_id}).encode()
        if await self.owner() is not None:  # a store that overwrites must not touch it
            await self.check_owner(cluster_id)
        try:
            await self.create(OWNER, body)
            await self.create(OWNER, body)
        except FileExistsError:
            pass
        except OSError as exc:
            raise self.wrap_error(exc) from exc
        else:  # two controllers would overwrite each other's manifests
            problem = "overwrites an object despite a create-only write"
            raise BackupError(self.url, problem, "use a store with conditional writes")
        await self.check_owner(cluster_id)

    async def check_permissions(self, *, deletes: bool) -> None:
        """Check the permissions that `claim` does not use: to list, and optionally to delete.

        Raises:
            BackupError: The store denies one. Other failures are left to the backup's retries.
        """
        with contextlib.suppress(OSError):
            try:
                await self.store.names(MANIFESTS, limit=1)
                await self.store.delete([f"{DATA}/permission-check"] if deletes else [])
            except PermissionError as exc:
                remedy = (
                    "a backup needs permission to read, write and list, and to delete with --keep"
                )
                raise BackupError(self.url, f"cannot be used: {exc}", remedy) from exc

    def has_stale_key(self) -> bool:
        """Whether the key file was replaced, so that the loaded key may exist nowhere else.

        Raises:
            BackupError: The file is unreadable.
        """
        return bool(self._key_file) and load_key(self._key_file) != self._key

    async def check_owner(self, cluster_id: str) -> None:
        """Check that this backup belongs to a cluster.

        Raises:
            BackupError: It belongs to another cluster, or to none.
        """
        owner = await self.owner()
        if owner is None:
            problem = "is empty for this broker, although a backup was started there"
            remedy = (
                "mount the folder on every broker, or use a bucket; if the saved"
                " data is permanently"
                f" lost, start again: `streambus backup start {self.quoted_url}`"
            )
            raise BackupError(self.url, problem, remedy)
        if owner != cluster_id:
            problem = f"holds the backup of another cluster, {owner}"
            raise BackupError(self.url, problem, "choose another folder or prefix")

    def wrap_error(self, error: OSError) -> BackupError:
        """Wrap a storage failure in a `BackupError` with advice for the operator."""
        remedy = "check credentials, permissions, free space and network; a running backup resumes"
        return BackupError(self.url, f"cannot be used: {error}", remedy)

    # --- objects -------------------------------------------------------------------------------

    def begin_object(self, name: str) -> ObjectBuilder:
        """Begin an object that `finish` will store."""
        return ObjectBuilder(name, self._key)

    async def finish(self, builder: ObjectBuilder) -> bytes:
        """Store an object built since `begin_object`; return its digest.

        Raises:
            FileExistsError: An object with this name exists.
            OSError: The store fails.
        """
        sealed = builder.finish()
        await self.store.create(builder.name, sealed)
        return digest_of(sealed)

    async def create(self, name: str, body: bytes) -> bytes:
        """Store an object; return its digest.

        Raises:
            FileExistsError, OSError: As for `finish`.
        """
        builder = self.begin_object(name)
        if len(body) > _THREAD_BYTES:
            await asyncio.to_thread(builder.add, body)
        else:
            builder.add(body)
        return await self.finish(builder)

    async def read(self, name: str, digest: bytes = b"") -> bytes | memoryview:
        """Return an object's body.

        Raises:
            DamagedObjectError: The object is corrupt, or needs another key.
            FileNotFoundError: The object is missing.
            OSError: The store fails.
        """
        sealed = await self.store.read(name)
        if len(sealed) > _THREAD_BYTES:
            return await asyncio.to_thread(decode_object, name, sealed, self._key, digest)
        return decode_object(name, sealed, self._key, digest)

    async def delete(self, names: Sequence[str]) -> bool:
        """Delete objects, skipping those that the store refuses; return whether all are gone.

        Raises:
            OSError: The whole store fails.
        """
        failures = await delete_each(self.store, names)
        for name in names:
            self.undeleted.pop(name, None)
        self.undeleted.update(islice(failures.items(), 1))  # one of each call bounds the memory
        return not failures

    # --- manifests -----------------------------------------------------------------------------

    async def list_latest(self, folder: str) -> list[ManifestPosition]:
        """List the latest version of each object in a folder, ordered by manifest number.

        Raises the same errors as `list_versions`.
        """
        return [each[-1] for each in (await self.list_versions(folder)).values()]

    async def list_versions(self, folder: str) -> dict[int, list[ManifestPosition]]:
        """List all versions of the objects in a folder, grouped and ordered by manifest number.

        Raises:
            DamagedObjectError: The folder contains an object that is not part of a backup.
            OSError: The store fails.
        """
        found: dict[int, list[ManifestPosition]] = {}
        for position in map(ManifestPosition.of, await self.store.names(folder)):
            found.setdefault(position.number, []).append(position)
        return found

    async def manifest_numbers(self, first: int, limit: int | None = None) -> list[int]:
        """List up to ``limit`` numbers of individually stored manifests, starting at ``first``.

        Other names are ignored: file managers and editors leave files in folders.

        Raises:
            OSError: The store fails.
        """
        after = manifest_name(first - 1) if first else ""
        names = await self.store.names(MANIFESTS, after, limit)
        return [int(found[1]) for name in names if (found := _MANIFEST.fullmatch(name))]

    async def read_volume(self, position: ManifestPosition) -> list[tuple[Manifest, bytes]]:
        """Return the manifests of a volume, with their digests.

        Raises:
            DamagedObjectError: The volume is corrupt.
            OSError: The object is missing, or the store fails.
        """
        name = position.name(VOLUMES)
        return await asyncio.to_thread(decode_volume, name, await self.read(name))

    async def create_volume(
        self, position: ManifestPosition, manifests: Sequence[tuple[Manifest, bytes]]
    ) -> None:
        """Store a volume, unless an earlier attempt or another controller has stored it.

        Raises:
            OSError: The store fails.
        """
        with contextlib.suppress(FileExistsError):
            await self.create(
                position.name(VOLUMES), await asyncio.to_thread(encode_volume, manifests)
            )

    async def read_manifest(self, number: int) -> tuple[Manifest, bytes]:
        """Return a manifest and its digest.

        Raises:
            DamagedObjectError: The manifest is corrupt.
            OSError: The object is missing, or the store fails.
        """
        name = manifest_name(number)
        sealed = await self.store.read(name)
        manifest = decode_manifest(name, decode_object(name, sealed, self._key))
        if manifest.number != number:
            raise DamagedObjectError(name, f"is manifest {manifest.number}")
        return manifest, digest_of(sealed)

    async def create_manifest(self, manifest: Manifest) -> bytes:
        """Store the next manifest; return its digest.

        Raises:
            FileExistsError: Another writer has stored a manifest with that number.
            OSError: The store fails; the manifest may be there anyway.
        """
        return await self.create(manifest_name(manifest.number), encode_manifest(manifest))

    async def create_head(self, manifest: Manifest) -> None:
        """Note a stored manifest's newest restore point, so that `verify` can detect its loss."""
        if manifest.moments:
            head = ManifestPosition(manifest.number, manifest.moments[-1].time_ms)
            with contextlib.suppress(OSError):  # a restore needs no head, and the next one follows
                await self.create(head.name(HEADS), b"")

    async def heads(self, first: int, limit: int) -> list[ManifestPosition]:
        """List up to ``limit`` heads from a manifest's number on; raises OSError."""
        names = await self.store.names(HEADS, f"{HEADS}/{first:012}", limit)
        return [ManifestPosition.of(name) for name in names if _HEAD.fullmatch(name)]


def opener(
    key_file: str, open_store: Callable[[str], ObjectStore] | None
) -> Callable[[str], Repository]:
    """Return a function that opens the backup at a URL.

    Args:
        key_file: The file with the key of encrypted backups; empty for unencrypted backups.
        open_store: Opens a folder or bucket; None for the default implementation.
    """

    def open_place(url: str) -> Repository:
        if open_store is None:
            from streambus_broker.objects.store import open_store as open_real  # loads obstore

            return Repository(url, open_real(url), load_key(key_file), key_file)
        return Repository(url, open_store(url), load_key(key_file), key_file)

    return open_place
