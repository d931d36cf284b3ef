"""Keeps other clusters, and copies of this cluster, from deleting objects in its store.

Rules:
    1. The object ``owner`` names the cluster. A copied data directory has the same cluster id.
    2. Before it deletes anything, the controller creates the next numbered *claim*. It commits the
       claim's random token first, so a copy lacks the tokens of all later claims.
    3. A cluster that does not know the last claim's token suspends tiered storage.
    4. Only a broker at a confirmed *location* (host and data directory) claims, uploads, or applies
       local retention. `tier start` confirms one location, and a broker at a confirmed location
       confirms the others. A copy has no such broker, even while the original is down.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import json
import os
import re
import socket
from functools import cached_property
from typing import TYPE_CHECKING, Any

from streambus_broker.controller.commands import ClaimTier, NoteLocation
from streambus_broker.controller.tiering import (
    DIGEST_BYTES,
    is_confirmed_at,
    is_same_location,
    owner_of,
)
from streambus_broker.errors import BackupError
from streambus_broker.objects.key_file import load_key
from streambus_broker.objects.sealing import (
    HEADER_BYTES,
    OWNER,
    DamagedObjectError,
    ObjectBuilder,
    decode_object,
)
from streambus_broker.remote.manifest import FORMAT_VERSION
from streambus_broker.remote.repository import TierRepository
from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from collections.abc import Sequence

    from streambus_broker.controller.records import TierRecord
    from streambus_broker.tiering.context import TierContext

CLAIM_SHIFT = 64
"""Above this bit, the token in an object's name is the claim under which its upload began."""
TAKE_OVER = (
    "if no other copy of this cluster needs the store, run `streambus tier start URL --take-over`"
)
_MOUNT = "mount it on every broker; if it is lost, run `streambus tier start URL --take-over`"
_BOOT_ID = "/proc/sys/kernel/random/boot_id"
_CLAIMS = "claims"
_CLAIM_NAME = re.compile(rf"{_CLAIMS}/[0-9]{{12}}")
_CLAIMS_KEPT = 4
_CLAIM_ATTEMPTS_MAX = 5
_CONTESTED = "has refused each new claim as a conflict", "stop any other cluster that uses it"
_TOKEN_BYTES = 8
_RECHECK_S = 30.0


class Mark(NamedTuple):
    """The remote logs at some moment, from which `deletion` measures its delay.

    Attributes:
        time_ms: The moment.
        claim: `TierRecord.claim` at that moment.
        pointers: Manifest, start offset and end offset, by the partition id in decimal.
    """

    time_ms: int
    claim: int
    pointers: dict[str, Sequence[Any]]


class Claim(NamedTuple):
    """A claim in the store.

    Attributes:
        token: Its random id, in hexadecimal.
        locations: The cluster's confirmed locations, in hexadecimal.
        mark: The latest mark; None after `tier start`.
    """

    token: str
    locations: list[str]
    mark: Mark | None = None


class Ownership:
    """Reads and writes the owner and the claims. Every request may raise `STORE_ERRORS`.

    Attributes:
        claiming: Held from listing the claims until the next is written.
    """

    def __init__(self, context: TierContext) -> None:
        self.claiming = asyncio.Lock()
        self._context = context
        self._node = context.node
        self._checked: TierRepository | None = None
        self._checked_s = 0.0
        self._claims: list[str] = []
        self._known_claim = b"", b""  # its header and its token

    @cached_property
    def location(self) -> bytes:
        """Digests of this broker's host and data directory, which a copy does not share.

        The first survives a reboot, and the second a new container on the same volume.
        """
        facts: list[object] = [self._node.advertised[0]]
        if self._context.environment.file_system is None:
            path = os.path.realpath(self._node.config.data_dir)
            found = os.stat(path)
            facts = [(socket.gethostname(), path, found.st_ino)]
            with contextlib.suppress(OSError), open(_BOOT_ID, "rb") as file:
                facts.append((file.read(), found.st_dev, found.st_ino))
        digests = (hashlib.sha256(ascii(each).encode()).digest() for each in facts)
        return b"".join(each[:DIGEST_BYTES] for each in digests)

    def is_confirmed(self, tier: TierRecord | None) -> bool:
        """Whether this broker is known to belong to the original cluster."""
        return tier is not None and is_confirmed_at(tier, self._node.config.node_id, self.location)

    async def note_location(self) -> None:
        """Record this broker's location, or confirm those of other brokers; needs no store."""
        node_id, tier = self._node.config.node_id, self._context.active_tier
        if tier is None or (node_id, self.location, False) in tier.locations:
            return
        is_current = (node_id, self.location, True) in tier.locations
        if not is_current or not all(each[2] for each in tier.locations):
            with self._context.retried_later():
                await self._context.quorum.propose(NoteLocation(node_id, self.location))

    async def checked_repository(self, *, again: bool = False) -> TierRepository:
        """Return the store, if its owner was recently read with the key that is now in the file.

        A key that is only in memory would be lost in a restart, together with all that it sealed.
        """
        repository, now_s = self._context.repository(), self._node.steady_s()
        key, is_old = load_key(self._node.config.tier_key), now_s > self._checked_s + _RECHECK_S
        if again or is_old or repository is not self._checked or key != repository.key:
            self._checked = None
            if not await self.has_owner(TierRepository(repository.store, key)):
                raise BackupError("the store", f"has no object {OWNER!r}", _MOUNT)
            repository.key, self._checked, self._checked_s = key, repository, now_s
        return repository

    async def holds_claim(self, repository: TierRepository) -> bool:
        """Whether this broker is confirmed, and no other cluster has claimed the store by now."""
        token = await self.last_token(repository)
        tier = self._context.active_tier
        return tier is not None and self.is_confirmed(tier) and token in (None, *tier.tokens)

    async def last_token(self, repository: TierRepository) -> bytes | None:
        """Read the last claim. A listing costs ten reads, so it is skipped while that is known."""
        if names := self._claims:
            try:
                await repository.store.read(_next_claim(names))
            except FileNotFoundError:
                with contextlib.suppress(FileNotFoundError):  # later claims have replaced both
                    return await self._token_of(repository, names[-1])
        names = self._claims = await claim_names(repository)
        return bytes.fromhex((await read_claim(repository, names[-1])).token) if names else None

    async def _token_of(self, repository: TierRepository, name: str) -> bytes:
        """A claim's mark lists every partition, so a known claim is recognized by its digest."""
        header = bytes(await repository.store.read_range(name, 0, HEADER_BYTES))
        if not header or header != self._known_claim[0]:
            self._known_claim = header, bytes.fromhex((await read_claim(repository, name)).token)
        return self._known_claim[1]

    async def fence(self, repository: TierRepository) -> bytes:
        """Write a claim that no other cluster knows; return its token."""
        token = self._node.random.randbytes(_TOKEN_BYTES)
        claim = Claim(token.hex(), [self.location.hex()])
        for _ in range(_CLAIM_ATTEMPTS_MAX):
            with contextlib.suppress(FileExistsError):  # the former cluster has renewed its claim
                await _write_claim(repository, await claim_names(repository), claim)
                return token
        raise BackupError("the store", *_CONTESTED)

    @property
    def _owner(self) -> dict[str, str]:
        return {"tier_of": owner_of(self._node.state)}

    async def has_owner(self, repository: TierRepository) -> bool:
        """Whether a store names this cluster; raises if it names another, or needs another key."""
        try:
            owner = await read_owner(repository)
        except FileNotFoundError:
            return False
        if owner != owner_of(self._node.state):
            remedy = "choose another folder or prefix; if it is lost, see `streambus tier rebuild`"
            raise BackupError("the store", "holds the records of another cluster", remedy)
        return True

    async def acquire(self, url: str, repository: TierRepository, *, take_over: bool) -> bytes:
        """Check a store for `tier start`, and claim it if needed; return the last claim's token."""
        async with self.claiming:
            for _ in range(_CLAIM_ATTEMPTS_MAX):
                with contextlib.suppress(FileExistsError):  # check the claim that came first
                    return await self._acquire(url, repository, take_over=take_over)
        raise BackupError("the store", *_CONTESTED)

    async def _acquire(self, url: str, repository: TierRepository, *, take_over: bool) -> bytes:
        is_new = not await self.has_owner(repository)
        names, tier = await claim_names(repository), self._node.state.tier
        is_in_use = tier is not None and tier.url == url
        # A single claim may have been in flight while the store was unmounted.
        if is_in_use and is_new and len(names) < 2 and not take_over:
            raise BackupError("the store", "is empty, although this cluster has used it", _MOUNT)
        if names and not take_over:
            last = await read_claim(repository, names[-1])
            token = bytes.fromhex(last.token)
            if tier is not None and token in tier.tokens and self.is_confirmed(tier):
                if not (tier.is_suspended or is_new):
                    return token
            elif not any(
                is_same_location(self.location, bytes.fromhex(each)) for each in last.locations
            ):
                problem = "was last used from other hosts or data directories"
                raise BackupError("the store", problem, TAKE_OVER)
        token = self._node.random.randbytes(_TOKEN_BYTES)
        try:
            with contextlib.suppress(FileExistsError):
                await _write(repository, OWNER, self._owner)
                await _write(repository, OWNER, self._owner)
                problem = "overwrites an object despite a create-only write"
                raise BackupError("the store", problem, "use a store with conditional writes")
            if not await self.has_owner(repository):  # raises if another cluster was faster
                raise BackupError("the store", f"has not stored {OWNER!r}", "check its policy")
            await repository.store.delete([f"{_CLAIMS}/permission-check"])
            if is_in_use and (active := self._context.active_tier):  # or `deletion` would suspend
                await self._context.quorum.propose(ClaimTier(active.claim, (token,)))
            await _write_claim(repository, names, Claim(token.hex(), [self.location.hex()]))
        except OSError, BackupError:
            if is_new and not names:
                with contextlib.suppress(OSError):
                    await self._release(repository)
            raise
        return token

    async def _release(self, repository: TierRepository) -> None:
        if await self.has_owner(repository) and not await claim_names(repository):
            await repository.store.delete([OWNER])

    async def renew(
        self, tier: TierRecord, names: list[str], last: Claim, mark_ms: int | None
    ) -> Mark | None:
        """Write the next claim, and return its mark.

        Args:
            tier: The metadata from before ``names`` was listed.
            names: The claims in the store.
            last: The last of them.
            mark_ms: The time for a new mark, which fences the uploads that began before the last
                mark; None keeps that mark.
        """
        repository, mark = self._context.repository(), last.mark
        token = self._node.random.randbytes(_TOKEN_BYTES)
        claim_min = mark.claim if mark and mark_ms is not None else 0
        tokens = bytes.fromhex(last.token), token
        await self._context.quorum.propose(ClaimTier(tier.claim, tokens, claim_min))
        if mark_ms is not None:
            logs = self._node.state.remote_logs
            mark = Mark(mark_ms, tier.claim + 1, {str(each): logs[each][:3] for each in logs})
        locations = [each.hex() for _, each, is_confirmed in tier.locations if is_confirmed]
        await _write_claim(repository, names, Claim(token.hex(), locations, mark))
        with contextlib.suppress(OSError):  # the next claim tries again
            await repository.store.delete(names[:-_CLAIMS_KEPT])
        return mark


async def read_owner(repository: TierRepository) -> str:
    """The id of the cluster that has created a store; raises FileNotFoundError if there is none."""
    try:
        found = await _read(repository, OWNER)
    except DamagedObjectError as exc:
        problem = "holds other data, or needs another tier_key"
        raise BackupError("the store", problem, "give every broker the same key") from exc
    if "tier_of" not in found:
        remedy = "choose another folder or prefix; `streambus restore` reads a backup"
        raise BackupError("the store", "holds a backup", remedy)
    return str(found["tier_of"])


async def claim_names(repository: TierRepository) -> list[str]:
    """List the claims in order."""
    return list(filter(_CLAIM_NAME.fullmatch, await repository.store.names(_CLAIMS)))


async def read_claim(repository: TierRepository, name: str) -> Claim:
    """Read a claim."""
    try:
        found = await _read(repository, name)
    except DamagedObjectError as exc:
        raise BackupError(name, exc.problem, TAKE_OVER) from exc
    return Claim(found["token"], found["locations"], found["mark"] and Mark(*found["mark"]))


async def marked_starts(repository: TierRepository) -> dict[int, int]:
    """The start offsets in the newest readable mark, by partition id."""
    for name in reversed(await claim_names(repository)):
        with contextlib.suppress(BackupError, FileNotFoundError):
            if mark := (await read_claim(repository, name)).mark:
                return {int(key): pointer[1] for key, pointer in mark.pointers.items()}
    return {}


def _next_claim(names: list[str]) -> str:
    number = int(names[-1].partition("/")[2]) + 1 if names else 0
    return f"{_CLAIMS}/{number:012}"


async def _write_claim(repository: TierRepository, names: list[str], claim: Claim) -> None:
    await _write(repository, _next_claim(names), claim._asdict())


async def _read(repository: TierRepository, name: str) -> Any:
    body = decode_object(name, await repository.store.read(name), repository.key)
    found = json.loads(bytes(body))
    if "tier_format" in found and (version := found.pop("tier_format")) != FORMAT_VERSION:
        raise BackupError(name, f"has format version {version}", "use a later release")
    return found


async def _write(repository: TierRepository, name: str, fields: dict[str, Any]) -> None:
    builder = ObjectBuilder(name, repository.key)
    builder.add(json.dumps({"tier_format": FORMAT_VERSION, **fields}).encode())
    await repository.store.create(name, builder.finish())
