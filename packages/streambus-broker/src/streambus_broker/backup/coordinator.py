"""The controller's part of a backup: collect end offsets, request saves, write manifests.

Its jobs run on every broker, and are active only on the controller of a cluster with a backup. All
their state is in the bucket: a new controller reads the last manifests and continues.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from copy import copy
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from streambus_broker.backup.backlog import WINDOW_S
from streambus_broker.backup.expiry import BackupExpirer
from streambus_broker.backup.fencing import WriterFence
from streambus_broker.backup.format import HORIZONS, STANDING_EVERY, VOLUMES, manifest_name
from streambus_broker.backup.guard import DeletionStoppedError, GuardedStore
from streambus_broker.backup.ledger import BackupState, Leader
from streambus_broker.backup.repository import opener
from streambus_broker.backup.restore_test import (
    CHECK_INTERVAL_S,
    RestoreTester,
    delete_scratch_folder,
)
from streambus_broker.backup.retention import merge_into_volumes
from streambus_broker.backup.upload import REMOTE_READ_S, Uploader
from streambus_broker.config.features import Feature
from streambus_broker.errors import BackupError
from streambus_broker.network.calls import TimeSlice
from streambus_broker.network.peers import PeerError
from streambus_broker.objects.damage import MARKERS_MAX, marker_of
from streambus_broker.objects.sealing import OWNER, DamagedObjectError
from streambus_broker.tiering.policy import Evidence
from streambus_protocol import (
    COORDINATION_TOPIC,
    BackupCheckRequest,
    BackupCheckResponse,
    BackupEndsRequest,
    BackupEndsResponse,
    BackupPauseRequest,
    BackupPauseResponse,
    BackupSaveRequest,
    BackupSaveResponse,
    BackupSpan,
    SavedObject,
)

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Mapping

    from streambus_broker.backup.repository import Repository
    from streambus_broker.coordinators.commit_pause import CommitGate
    from streambus_broker.environment import ObjectStore
    from streambus_broker.jobs import Jobs
    from streambus_broker.partitions.node import Node
    from streambus_broker.quorum.metadata import MetadataQuorum

NOTE_S = 1.0
SAVE_S = 3.0
"""The longest time between two runs of the upload job; a run uploads only if that is due."""
CHECK_S = 60.0
RETENTION_INTERVAL_S = 120.0
OBJECT_BYTES_MAX = 8 * 1024 * 1024
_REQUEST_TIMEOUT_S = 0.8
_PAUSE_MS = 500
"""The longest time that transaction commits are paused for a restore point."""
_INEXACT_GRACE_S = 3.0
"""How long restore points that may contain partial transactions are skipped.

After this time they are recorded anyway, and flagged as inexact.
"""
_END_OFFSETS_PER_STEP = 200
_PROBE_S = 30.0
"""The interval and timeout of the probes of a broker that is uploading or reading back."""
_TRANSFER_S_MAX = 3600.0
_FULL_REPORT_TOKEN = 0
"""The token that makes a leader report all end offsets, instead of only the changed ones."""
_VERIFY_HINT = "`streambus backup verify` lists all damaged objects"
_DELETION_HINT = (
    "nothing is deleted until you put the object back, or accept the damage by repeating"
    " `streambus backup start` with its options"
)
_EXPIRED = "expired records"
_SAMPLE_SIZE = 2
"""How many of the newest backup objects are read back and verified in each check."""


class BackupCoordinator:
    """Coordinates the backup while this broker is the controller.

    Args:
        node: This broker.
        quorum: Identifies the controller, and connects to the other brokers.
        commits: Pauses and resumes this broker's transaction commits.
        open_store: Opens a folder or bucket; None for the default implementation.

    Attributes:
        open_repository: Opens the backup at a URL.
        uploader: Uploads the partitions that this broker leads.
        ledger: The state of the backup; None until loaded, or if this broker is not the controller.
        last_ms: The latest restore point with all history known to this broker; -1 for none.
        partial_ms: The latest restore point if it lacks history; otherwise -1.
        exact_ms: The time of the latest restore point without partial transactions, or of the first
            restore point if all may have some; -1 for none.
        verified_ms: The latest restore point that was verified by sampling; -1 for none.
    """

    def __init__(
        self,
        node: Node,
        quorum: MetadataQuorum,
        commits: CommitGate,
        open_store: Callable[[str], ObjectStore] | None = None,
    ) -> None:
        self.ledger: BackupState | None = None
        self._problem: str | None = None
        self.last_ms = self.partial_ms = self.exact_ms = self.verified_ms = -1
        self._node = node
        self._quorum = quorum
        self.open_repository = opener(node.config.backup_key, open_store)
        self.uploader = Uploader(node, commits, self.open_repository)
        self._writer = WriterFence(node, quorum)
        self._repository: Repository | None = None
        self._tokens: dict[int, int] = {}
        self._tier_problems: dict[int, str | None] = {}  # by leader
        self._leaders: dict[int, Leader] = {}
        self._state = self._restored_state = b""
        self._history_since_s = math.inf  # since when remote records have been unsaved
        self._backlog_review_s = -math.inf  # when the next is due
        self._index = -1
        self._inexact_since_s: float | None = None  # since when restore points have been inexact
        self._url = ""
        self._unchecked: list[SavedObject] = []
        self._failed: dict[SavedObject, str] = {}  # checked again until they pass
        self._accepted_damage: set[str] = set()  # object names
        self._unreadable: str | None = None
        self._is_started = False  # an operator has started the backup since the last round
        self._restore_tests = RestoreTester(node, "")
        self._interval_s = node.config.backup_interval_ms / 1000
        self._runs_per_upload = math.ceil(self._interval_s / SAVE_S)
        self._run_interval_s = self._interval_s / self._runs_per_upload
        self._runs_to_skip = 0
        self._kept: dict[str, str] = {}  # why each kind of object is not deleted
        self._is_real = open_store is None  # no other process can open a simulated store
        self._expiry = BackupExpirer(node, lambda: quorum.is_controller, is_real=self._is_real)

    @property
    def problem(self) -> str | None:
        """Why the backup is blocked, or why its last check failed; None if all is well."""
        if self._node.state.backup is None or not self._quorum.is_controller:
            return None
        damage = self._unreadable or next(iter(self._damage().values()), None)
        if self._has_new_damage() and self._node.state.backup.keep_ms >= 0:
            damage = f"{damage}; {_DELETION_HINT}"
        damage = damage or next(filter(None, self._tier_problems.values()), None)
        kept = next(iter(self._kept.values()), None)
        return self._problem or damage or self._restore_tests.problem or kept

    @property
    def restored_ms(self) -> int:
        """The latest restore point that passed a restore test on this broker; -1 for none."""
        return self._restore_tests.restored_ms

    @property
    def history_records(self) -> int:
        """The older records that are still to be copied."""
        return self.ledger.count_history() if self.ledger else 0

    def _damage(self) -> dict[str, str]:
        """The objects that failed their last read, each with the reason."""
        return {each.name: reason for each, reason in self._failed.items()} | self._expiry.damage

    def _has_new_damage(self) -> bool:
        return not self._accepted_damage.issuperset(self._damage())

    def _is_active(self) -> bool:
        """Whether this broker is the controller of a cluster with a backup."""
        backup = self._node.state.backup
        if backup is None or not self._quorum.is_controller:
            self._reset()
            self._problem, self._url = None, self._url if backup else ""
            return False
        if self._url != backup.url:
            self._reset()
            self._problem = None
            self._url = backup.url
            self._reset_checks()
        return True

    def _reset_checks(self) -> None:
        """Reset the timestamps and check results of a discontinued backup."""
        self._unchecked, self._failed, self._unreadable = [], {}, None
        self._expiry.damage, self._accepted_damage, self._kept = {}, set(), {}
        self.last_ms = self.partial_ms = self.exact_ms = self.verified_ms = -1
        self._restore_tests = RestoreTester(self._node, self._url)

    def mark_started(self) -> None:
        """Record that an operator started the backup, which accepts its known damage."""
        self._is_started, self._runs_to_skip, self._kept = True, 0, {}
        self._accepted_damage = set(self._damage())

    def _reset(self) -> None:
        """Drop the backup's state: the next step reloads it from the bucket."""
        self.ledger = self._repository = None
        self._runs_to_skip, self._backlog_review_s = 0, -math.inf
        self._tokens.clear()
        self._index, self._inexact_since_s = -1, None

    def schedule_jobs(self, jobs: Jobs) -> None:
        """Schedule the backup jobs."""
        jobs.every(NOTE_S, "backup_moments", self.take_restore_point)
        jobs.every(self._run_interval_s, "backup", self.save)
        jobs.every(CHECK_S, "backup_check", self.check)
        jobs.every(RETENTION_INTERVAL_S, "backup_tidy", self.merge_manifests)
        jobs.every(RETENTION_INTERVAL_S, "backup_expiry", self.expire)
        self._expiry.delete_scratch_file()
        interval_ms = self._node.config.backup_rehearsal_ms
        if self._is_real:
            jobs.spawn(delete_scratch_folder(self._node))
        if self._is_real and interval_ms >= 0:
            jobs.every(
                min(CHECK_INTERVAL_S, interval_ms / 1000), "backup_rehearsal", self.run_restore_test
            )

    # --- restore points --------------------------------------------------------------------------

    async def take_restore_point(self) -> None:
        """Pause commits, collect end offsets, and record a restore point; runs every second."""
        ledger, loop = self.ledger, self._node.loop
        if not self._is_active() or ledger is None:
            return
        # A leader that did not respond last time must not make commits wait again.
        all_responded = self._refresh_leaders() <= self._tokens.keys()
        is_known = all_responded and ledger.has_reliable_watermarks(self._leaders)
        if not (is_known or await self._fetch_all_end_offsets(ledger)):
            return
        # Only a broker that knew of its election before the pause has paused all its coordinators.
        leaders, deadline_s = self._leaders, loop.time() + _PAUSE_MS / 1000
        is_exact = ledger.has_reliable_watermarks(leaders)
        paused = self._coordinators() if is_exact else set()
        is_exact = await self._pause(paused, _PAUSE_MS) and is_exact
        if await self._fetch_all_end_offsets(ledger) and self.ledger is ledger:
            is_exact = is_exact and loop.time() < deadline_s and self._leaders_unchanged(leaders)
            self._record_restore_point(ledger, is_exact=is_exact)
        await self._pause(paused, 0)

    def _leaders_unchanged(self, leaders: Mapping[int, Leader]) -> bool:
        """Whether ``leaders`` is still current: no leader changed and no coordinator was added."""
        topic = self._node.state.topics.get(COORDINATION_TOPIC)
        has_all = topic is None or all(each.partition_id in leaders for each in topic.partitions)
        return has_all and all(leaders.get(key, now) == now for key, now in self._leaders.items())

    def _record_restore_point(self, ledger: BackupState, *, is_exact: bool) -> None:
        """Record the end offsets as a restore point.

        A point that may contain partial transactions is skipped if a consistent point may follow
        soon.
        """
        now_s, now_ms = self._node.loop.time(), self._node.time.next_in_series_ms(ledger.last_ms)
        if is_exact:
            self._inexact_since_s = None
        elif self._inexact_since_s is None:
            self._inexact_since_s = now_s
        in_grace_period = (
            self._inexact_since_s is not None and now_s < self._inexact_since_s + _INEXACT_GRACE_S
        )
        is_offline = any(each.broker_id < 0 for each in self._leaders.values())
        if now_ms is None or (in_grace_period and not is_offline):
            return
        if not ledger.add_restore_point(now_ms, self._state, self._leaders, is_exact=is_exact):
            self._tokens.clear()

    def _refresh_leaders(self) -> set[int]:
        """Refresh the cached metadata; return the brokers that lead partitions."""
        state = self._node.state
        if state.changed_index != self._index:
            self._index = state.changed_index
            # Each upload to tiered storage changes the metadata, but a restore discards that part.
            saved = replace(state, remote_logs={})
            restored = replace(saved, index=0, stamps={}, tier=None).encode()
            if restored != self._restored_state:
                self._state, self._restored_state = saved.encode(), restored
            self._leaders = {
                record.partition_id: Leader(record.leader, record.leader_epoch)
                for topic in state.topics.values()
                for record in topic.partitions
            }
        return {each.broker_id for each in self._leaders.values() if each.broker_id >= 0}

    def _coordinators(self) -> set[int]:
        """The brokers that may act as transaction coordinators."""
        topic = self._node.state.topics.get(COORDINATION_TOPIC)
        return {each.leader for each in topic.partitions if each.leader >= 0} if topic else set()

    async def _pause(self, brokers: set[int], duration_ms: int) -> bool:
        """Pause or resume transaction commits on these brokers; return whether all succeeded."""
        request = BackupPauseRequest(self._node.config.node_id, duration_ms)

        async def ask(broker_id: int) -> bool:
            try:
                return not (
                    await self._quorum.transport.request(
                        broker_id,
                        request,
                        BackupPauseResponse,
                        _REQUEST_TIMEOUT_S,
                        self.uploader.pause,
                    )
                ).error
            except PeerError, TimeoutError:
                return False

        return all(await asyncio.gather(*map(ask, brokers)))

    async def _fetch_all_end_offsets(self, ledger: BackupState) -> bool:
        """Request end offsets from every leader; return whether all responded."""
        brokers = self._refresh_leaders()
        self._tier_problems = {each: self._tier_problems.get(each) for each in brokers}
        return all(
            await asyncio.gather(*(self._fetch_end_offsets(ledger, each) for each in brokers))
        )

    async def _fetch_end_offsets(self, ledger: BackupState, broker_id: int) -> bool:
        """Request end offsets from one leader; return whether it responded."""
        turn = TimeSlice(self._node.server, self._node.steady_s)
        request = BackupEndsRequest(
            self._node.config.node_id,
            self._tokens.pop(broker_id, _FULL_REPORT_TOKEN),
            saves_tails=self._saves_tails(),
        )
        try:
            response = await self._quorum.transport.request(
                broker_id,
                request,
                BackupEndsResponse,
                _REQUEST_TIMEOUT_S,
                self.uploader.report_end_offsets,
            )
        except PeerError, TimeoutError:
            return False
        if response.error or self.ledger is not ledger:
            return False
        self._tokens[broker_id] = response.token
        self._tier_problems[broker_id] = response.detail
        for start in range(0, len(response.ends), _END_OFFSETS_PER_STEP):
            if start:
                await turn.yield_if_expired()
            ledger.update_end_offsets(response.ends[start : start + _END_OFFSETS_PER_STEP])
        for topic in self._node.state.topics.values():
            for drop in topic.copy.all_drops if topic.copy else ():
                ledger.handle_dropped_records(
                    topic.partitions[drop.partition].partition_id, drop.first_epoch
                )
        return True

    async def _request_transfer(
        self, broker_id: int, request: Any, response: type[Any], serve: Callable[[Any], Any]
    ) -> Any:
        """Send a request that uses the store, and wait while the broker answers probes.

        The broker itself times out a silent store, and responds with the reason.

        Raises:
            PeerError: The broker is unreachable or silent.
        """
        link = self._quorum.transport.link(broker_id)  # there is none to this broker
        if link is None:
            return await self._quorum.transport.request(
                broker_id, request, response, _PROBE_S, serve
            )
        reply = asyncio.create_task(link.request(request, response, _TRANSFER_S_MAX))
        try:
            while not (await asyncio.wait([reply], timeout=_PROBE_S))[0]:
                await link.probe(_PROBE_S)
            return reply.result()
        finally:
            if not reply.get_loop().is_closed():
                reply.cancel()

    # --- saving --------------------------------------------------------------------------------

    async def save(self) -> None:
        """Make the leaders upload all records not yet backed up, once per `backup_interval_ms`.

        Raises:
            BackupError: The backup is blocked; the next run retries.
        """
        if self._is_active() and self._runs_to_skip:
            self._runs_to_skip -= 1
            return
        try:
            while self._is_active() and await self._upload_round():
                pass
        except BackupError as error:
            self._problem = str(error)
            self._reset()
            raise
        except DamagedObjectError as error:
            self._reset()
            backup = self._node.state.backup
            self._problem = f"{error}; run `streambus backup start` with a new URL"
            raise BackupError(
                backup.url if backup else "", str(error), "start a new backup"
            ) from error
        except OSError as error:
            repository = self._repository
            self._reset()
            self._problem = str(error) if repository is None else str(repository.wrap_error(error))
            raise

    async def _upload_round(self) -> bool:
        """Upload at most one object per leader; return whether the next round is due at once."""
        backup = self._node.state.backup
        assert backup is not None
        is_started, self._is_started = self._is_started, False
        if self._repository is not None and self._repository.has_stale_key():
            self._reset()
        if self.ledger is None:
            self._repository = self._open_guarded(backup.url)
            await self._repository.check_owner(self._node.state.cluster.cluster_id)
            loaded = await read_ledger(self._repository)
            await self._writer.check(backup.url, loaded)
            if loaded.last_ms < max(self.last_ms, self.partial_ms):
                self._reset_checks()  # the store has lost the objects that were checked
            self.ledger = loaded
            self._cache_timestamps(loaded)
            if not self._node.state.remote_logs:
                return False  # the next run will have the partitions' end offsets
            await asyncio.sleep(NOTE_S)  # a long copy starts as soon as they are known
            return True
        ledger, repository = self.ledger, self._repository
        assert repository is not None
        loop = asyncio.get_running_loop()
        began_s, bytes_max = loop.time(), OBJECT_BYTES_MAX
        if not await self._can_continue(repository, ledger, is_started=is_started):
            return False
        if backup.throttle_bytes_per_s >= 0:
            bytes_max = min(bytes_max, int(backup.throttle_bytes_per_s * self._run_interval_s))
        spans: dict[int, list[BackupSpan]] = {}
        self._review_backlog(ledger, began_s)
        wanted = ledger.wanted_ranges()
        if ledger.history_left():
            self._history_since_s = min(self._history_since_s, began_s)
        for partition_id, span in wanted.items():
            leader = self._leaders.get(abs(partition_id))
            if leader is not None and leader.broker_id >= 0:
                spans.setdefault(leader.broker_id, []).append(BackupSpan(partition_id, *span))
        requested = [
            self._request_upload(broker_id, backup.url, spans[broker_id], bytes_max)
            for broker_id in spans
        ]
        responses = await asyncio.gather(*requested)
        if self.ledger is not ledger:
            return False
        objects = tuple(saved for response in responses if response for saved in response.objects)
        manifest = ledger.build_manifest(objects)
        if manifest is not None:
            manifest = manifest._replace(writer=await self._writer.id_for(backup.url, ledger))
            try:
                digest = await repository.create_manifest(manifest)
            except FileExistsError:  # written by another controller, or by an unanswered attempt
                self._reset()
                return False
            await repository.create_head(manifest)
            if self.ledger is ledger:
                ledger.on_manifest_stored(manifest, digest)
                self._cache_timestamps(ledger)
                self._unchecked = [*self._unchecked, *objects][-_SAMPLE_SIZE:]
        problems = [response.detail for response in responses if response and response.error]
        self._problem = problems[0] if problems else None
        if manifest is not None and not problems and self.ledger is ledger:
            self._runs_to_skip = self._runs_per_upload - 1
        has_changed = self._track_history(ledger, has_failed=bool(problems))
        # Records that arrived during a quick round wait for the next interval.
        is_slow = loop.time() - began_s > self._interval_s / 3
        is_behind = bool(objects) and any(
            is_slow or (key in wanted and start < wanted[key][1])
            for key, (start, _) in ledger.wanted_ranges().items()
        )
        if is_behind and backup.throttle_bytes_per_s > 0:
            due_s = max(each.size_bytes for each in objects) / backup.throttle_bytes_per_s
            await asyncio.sleep(began_s + min(due_s, SAVE_S) - loop.time())
        if has_changed and not is_behind:
            await asyncio.sleep(NOTE_S)  # for the first restore point in the new state
        return is_behind or has_changed

    def _review_backlog(self, ledger: BackupState, now_s: float) -> None:
        """Let new records pass a long backlog, until the first exact restore point."""
        is_due = now_s >= self._backlog_review_s
        if is_due and ledger.ends and ledger.exact_ms < 0 and self._saves_tails():
            self._backlog_review_s, node = now_s + WINDOW_S, self._node
            topics = (
                each
                for each in node.state.topics.values()
                if each.name == COORDINATION_TOPIC or node.settings.of_topic(each).compacts
            )
            ledger.review_backlog({e.partition_id for topic in topics for e in topic.partitions})

    def _track_history(self, ledger: BackupState, *, has_failed: bool) -> bool:
        """Start tails if remote reads are slow or fail; return whether tails began or all ended."""
        if not ledger.history_left():
            since_s, self._history_since_s = self._history_since_s, math.inf
            return since_s < math.inf
        self._runs_to_skip = 0
        is_slow = self._node.loop.time() >= self._history_since_s + REMOTE_READ_S
        return (is_slow or has_failed) and self._saves_tails() and ledger.start_tails()

    def _saves_tails(self) -> bool:
        """Whether the cluster can no longer return to a release that would delete tails."""
        return self._node.state.cluster.level >= Feature.BACKUP_TAILS.level

    async def _can_continue(
        self, repository: Repository, ledger: BackupState, *, is_started: bool
    ) -> bool:
        """Whether the store still has the last manifest: nothing after a gap can be restored.

        Raises:
            BackupError: The repository is empty, or belongs to another cluster.
            OSError: The store fails.
        """
        if not ledger.number:
            return True
        name = manifest_name(ledger.number - 1)
        try:
            await repository.store.read(name)
        except FileNotFoundError:
            await repository.check_owner(self._node.state.cluster.cluster_id)
            if is_started:
                self._reset()
            else:
                self._problem = (
                    f"{repository.url} has lost {name}, so nothing is saved; put it"
                    " back, or continue"
                    " from the objects that are left:"
                    f" `streambus backup start {repository.quoted_url}`"
                )
            return False
        return self.ledger is ledger

    def _cache_timestamps(self, ledger: BackupState) -> None:
        """Cache the restore point timestamps, so metrics have them while the backup is blocked."""
        first_ms, self.last_ms, exact_ms, self.partial_ms = ledger.reported_times()
        self.exact_ms = exact_ms if exact_ms >= 0 else first_ms

    async def _request_upload(
        self, broker_id: int, url: str, spans: list[BackupSpan], bytes_max: int
    ) -> BackupSaveResponse | None:
        request = BackupSaveRequest(self._node.config.node_id, url, tuple(spans), bytes_max)
        try:
            response: BackupSaveResponse = await self._request_transfer(
                broker_id, request, BackupSaveResponse, self.uploader.save
            )
        except PeerError, TimeoutError:
            return None  # no manifest will list an object that the broker has stored
        return response

    async def merge_manifests(self) -> None:
        """Periodically merge individual manifests into larger objects (volumes).

        Raises:
            BrokerError, OSError: The merge failed; the next run retries.
        """
        if self._is_active() and self._repository is not None and self.ledger is not None:
            async with self._deleting(self._repository, "merged manifests") as repository:
                await merge_into_volumes(repository)

    async def expire(self) -> None:
        """Periodically remove the data that is past its retention.

        Raises:
            BrokerError, OSError: The cleanup failed; the next run retries.
        """
        backup, repository, ledger = self._node.state.backup, self._repository, self.ledger
        if not self._is_active() or backup is None or repository is None or ledger is None:
            return
        now_ms = self._node.time.earliest_ms()
        if backup.keep_ms < 0 or now_ms is None:
            await self._expiry.recheck_damage(repository, self._accepted_damage)
            self._kept.pop(_EXPIRED, None)
            if markers := await self._load_damage(repository):
                with contextlib.suppress(DeletionStoppedError, PermissionError):  # append-only
                    await repository.store.delete(markers)
            return
        async with self._deleting(repository, _EXPIRED):
            markers = await self._review_damage(repository)
            await repository.store.delete([])  # a new horizon already gives up restore points
            await repository.delete(markers)
            first_ms = await self._expiry.delete(repository, now_ms - backup.keep_ms)
            ledger.first_ms = max(ledger.first_ms, first_ms)
            await self._expiry.repack_if_due(repository, now_ms)
            if not await repository.delete(list(repository.undeleted)):
                raise copy(next(iter(repository.undeleted.values())))

    async def _review_damage(self, repository: Repository) -> list[str]:
        """Keep known damage in the store for the next controller; return the earlier markers."""
        accepted = self._accepted_damage
        await self._expiry.recheck_damage(repository, accepted)
        markers = await self._load_damage(repository)
        for name in sorted(self._damage().keys() - accepted)[:MARKERS_MAX]:
            if (marker := marker_of(name)) not in markers:
                with contextlib.suppress(FileExistsError):  # `backup verify` marks damage too
                    await repository.create(marker, b"")
        return markers

    async def _load_damage(self, repository: Repository) -> list[str]:
        known = self._accepted_damage | self._damage().keys()
        return await self._expiry.load_damage(repository, known)

    def _open_guarded(self, url: str) -> Repository:
        """Open the backup so that each deletion is checked."""
        repository = self.open_repository(url)

        async def check_owner() -> None:
            await repository.check_owner(self._node.state.cluster.cluster_id)
            try:
                if self.ledger and self.ledger.number:  # the store may be an older copy
                    await repository.read_manifest(self.ledger.number - 1)
                await self._load_damage(repository)
            except OSError as error:
                raise repository.wrap_error(error) from error

        def evidence() -> Evidence:
            is_writer = self._is_active() and self._url == url and self.ledger is not None
            return Evidence(is_writer, is_damaged=self._has_new_damage())

        repository.store = GuardedStore(repository.store, check_owner, evidence)
        return repository

    @contextlib.asynccontextmanager
    async def _deleting(self, repository: Repository, subject: str) -> AsyncIterator[Repository]:
        """Check the owner before a job deletes objects, and make the job's failure a problem."""
        try:
            await repository.check_owner(self._node.state.cluster.cluster_id)
            yield repository
        except DeletionStoppedError:
            return
        except (BackupError, DamagedObjectError, OSError) as error:
            is_lasting = isinstance(error, (DamagedObjectError, FileNotFoundError, PermissionError))
            is_lasting |= isinstance(error, BackupError) and not isinstance(
                error.__cause__, OSError
            )
            if is_lasting or repository.undeleted:  # the uploads report an outage
                self._kept[subject] = f"{subject} are not deleted: {error}"
            raise
        self._kept.pop(subject, None)

    # --- testing -------------------------------------------------------------------------------

    async def run_restore_test(self) -> None:
        """Run a restore test if one is due.

        Raises:
            BackupError, OSError: The restore test failed.
        """
        if self._is_active() and self.last_ms >= 0 and self.partial_ms < 0:
            await self._restore_tests.test_restore_if_due()

    async def check(self) -> None:
        """Periodically have leaders read back some recent objects and compare them with the logs.

        Raises:
            BackupError: A saved object is missing, or differs from the log.
        """
        ledger, repository, backup = self.ledger, self._repository, self._node.state.backup
        if not self._is_active() or ledger is None or repository is None or backup is None:
            return
        await self._check_readable(repository, ledger)
        if not self._unchecked:
            return
        last_ms, failed = self.last_ms, self._failed
        accepted = self._accepted_damage  # it comes last, or it would hide new damage
        for saved in sorted((*failed, *self._unchecked), key=lambda each: each.name in accepted):
            leaders = {self._leaders.get(abs(piece.partition_id)) for piece in saved.pieces}
            for leader in leaders - {None}:
                assert leader is not None
                request = BackupCheckRequest(self._node.config.node_id, backup.url, saved)
                try:
                    response = await self._request_transfer(
                        leader.broker_id, request, BackupCheckResponse, self.uploader.check
                    )
                except PeerError, TimeoutError:
                    return  # retry in the next round
                if response.error:
                    failed[saved] = str(response.detail)
                    raise BackupError(backup.url, failed[saved], _VERIFY_HINT)
            failed.pop(saved, None)
        self.verified_ms = last_ms

    async def _check_readable(self, repository: Repository, ledger: BackupState) -> None:
        """Check that the newest manifest and the oldest data object are readable.

        A bucket's lifecycle rule would delete the oldest object first.

        Raises:
            BackupError: One of them cannot be read.
        """
        try:
            await repository.read(OWNER)
            if ledger.number:
                await repository.read_manifest(ledger.number - 1)
        except (DamagedObjectError, OSError) as error:
            is_missing = isinstance(error, FileNotFoundError)
            self._unreadable = f"{error}{': does the store expire objects?' if is_missing else ''}"
            raise BackupError(repository.url, self._unreadable, _VERIFY_HINT) from error
        self._unreadable = None


async def read_ledger(repository: Repository) -> BackupState:
    """Load a backup's state, starting at the last checkpoint.

    Raises:
        DamagedObjectError: A manifest is corrupt or missing.
        OSError: The store fails.
    """
    ledger = BackupState()
    volumes, horizons = (
        await repository.list_latest(VOLUMES),
        await repository.list_latest(HORIZONS),
    )
    numbers = await repository.manifest_numbers(volumes[-1].number if volumes else 0)
    count = numbers[-1] + 1 if numbers else 0
    first = (count - 1) // STANDING_EVERY * STANDING_EVERY if count else 0
    for number in range(first, count):
        manifest, digest = await repository.read_manifest(number)
        if number > first and manifest.before != ledger.digest:
            raise DamagedObjectError(f"manifest {number}", "does not follow the one before it")
        ledger.take(manifest, digest)
    if horizons:
        ledger.first_ms = max(ledger.first_ms, horizons[-1].time_ms)
    return ledger


def lag_by_topic(ledger: BackupState, partitions: Mapping[int, str]) -> dict[str, int]:
    """Count the committed records of each topic that are not saved yet.

    A topic's count is -1 until the leaders of all its partitions have reported their end offsets.

    Args:
        ledger: The state of the backup.
        partitions: The topic of each partition, by its id.
    """
    lags = dict.fromkeys(partitions.values(), 0)
    for partition_id, (start, end) in ledger.unsaved_ranges().items():
        if partition_id in partitions:
            lags[partitions[partition_id]] += end - start
    unknown = {topic for each, topic in partitions.items() if each not in ledger.ends}
    return lags | dict.fromkeys(unknown, -1)
