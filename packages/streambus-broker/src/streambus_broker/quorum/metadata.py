"""The metadata quorum on this broker: its Raft server, and the state machine that it drives.

Every broker applies the same commands in the same order. A refused command returns the reason. The
changes made by an accepted command are passed to the local `Node` immediately, on the event loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from functools import partial
from typing import TYPE_CHECKING, Any

from streambus_broker.config.processes import split_node_id
from streambus_broker.controller import format_1, state_machine, votes
from streambus_broker.controller.cluster_version import check_upgrade
from streambus_broker.controller.commands import (
    LEVEL_MAX,
    FormCluster,
    NoteStamp,
    RegisterBroker,
    RemoveBroker,
    RevokeCertificates,
    SetCheckpoint,
    SetLevel,
    SetVote,
    decode_command,
    encode_command,
)
from streambus_broker.controller.setting_changes import check_level
from streambus_broker.controller.state import ClusterState
from streambus_broker.controller.validation import check_changes, check_command
from streambus_broker.errors import RefusedError, UncertainError
from streambus_broker.network.abandonment import start_change
from streambus_broker.network.peers import PeerError
from streambus_broker.quorum.identity import store_cluster_id, stored_cluster_id
from streambus_broker.quorum.raft_log import TreeLogStorage
from streambus_broker.quorum.raft_transport import RaftTransport
from streambus_broker.quorum.shared_timeout import SharedTimeout
from streambus_broker.quorum.vote_floor import VoteFloor
from streambus_broker.security.principal import BROKER
from streambus_protocol import DescribeClusterRequest, DescribeClusterResponse, ErrorCode
from streambus_raft import Change, ChangeKind, Config, NodeId, RaftServer
from streambus_raft.errors import ProposalUnknownError, RaftError, TransferError
from streambus_storage import StorageError

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Mapping, Sequence

    from streambus_broker.controller.commands import Command
    from streambus_broker.network.calls import Call
    from streambus_broker.network.peers import PeerConnection
    from streambus_broker.partitions.node import Node
    from streambus_broker.quorum.bootstrap import QuorumBootstrap
    from streambus_broker.telemetry.logs import Logger
    from streambus_protocol import RaftMessagesRequest
    from streambus_raft import Membership
    from streambus_storage import LSMTree

TICK_S = 0.05
ELECTION_TICKS = 12
HEARTBEAT_TICKS = 3
QUORUM_TICKS = 48
"""Raft ticks that a controller waits for a majority to respond; its lease expires much earlier."""
STALL_TICKS = 100
"""Raft ticks that a disk sync may take before the controller steps down.

The limit allows for two queued syncs of 2 s each.
"""
SLOW_SYNC_S = 0.5
SNAPSHOT_LOG_BYTES = 4 * 1024 * 1024
_PROMOTE_TICKS = 100  # a broker that has just joined may not have answered the controller yet
_MESSAGE_BYTES = 128 * 1024
"""Heartbeats wait behind a message. At 5 Mbit/s this size takes less than an election timeout."""
_CHANGE_TIMEOUT_S = 4.0
"""How long the controller waits for a change of voters; it fences no broker meanwhile."""
_HANDSHAKE_TIMEOUT_S = 2.0
_BOOTSTRAP_BYTES = 1024 * 1024
"""The bootstrap command lies within this many bytes of the start of the log."""
_RESPONSE_TIMEOUT_S = 10.0
"""The timeout of a metadata proposal.

Without it, an isolated leader would wait for the outcome until it reconnects, possibly forever.
"""
_SHORT_LOG = (
    "this broker's metadata log has lost entries: it votes only for a broker that has them;"
    " start all voters"
)


class MetadataMachine:
    """The Raft state machine that applies metadata commands to `ClusterState`.

    Snapshots are decoded in a worker thread. The state changes only on the event loop, in one step,
    so no task sees a partial state.

    Args:
        state: The state that it changes.
        logger: Logs refusals and warnings.
        offline: Whether one thread makes all calls, without an event loop.

    Attributes:
        before_apply: Called with the index of an entry before it is applied.
        on_change: Called with the changes and the topics that were deleted.
        on_restore: Called on the event loop after a snapshot replaced the state.
        broken: Called with the error if a snapshot cannot be installed.
        replay_end_index: The last index that was in the log when this process began. Entries up to
            there are a replay, so their warnings are not logged again.
    """

    def __init__(self, state: ClusterState, logger: Logger, *, offline: bool = False) -> None:
        self.state = state
        self.before_apply: Callable[[int], None] = lambda _index: None
        self.on_change: Callable[[Any, list[Any]], None] = lambda _changes, _deleted: None
        self.on_restore: Callable[[], None] = lambda: None
        self.broken: Callable[[Exception], None] = lambda _error: None
        self.replay_end_index = 0
        self._pending_snapshot: ClusterState | None = None
        self._logger = logger
        self._loop = None if offline else asyncio.get_running_loop()

    def apply(self, index: int, commands: Sequence[bytes]) -> list[Any]:
        """Apply commands; each result is (error code, detail, value, warnings)."""
        self._install()
        self.before_apply(index)
        return [self._apply(index, command) for command in commands]

    def _apply(self, index: int, data: bytes) -> list[Any]:
        state = self.state
        state.index = index
        try:
            command = decode_command(format_1.convert(state, data))
            check_command(command)
            changes = format_1.evaluate(state, index, command)
            check_changes(changes)
        except RefusedError as error:
            # Warn the operators of the other brokers, too.
            if isinstance(command, RegisterBroker) and index > self.replay_end_index:
                self._logger.warning("register", error.detail, category="cluster", sparse=True)
            return [int(error.code), error.detail, None, []]
        except Exception as error:
            # The command may be valid in a newer release. That is possible only while the cluster
            # is forming, or if the cluster level is higher than this release supports.
            may_be_newer_release = not state.cluster.cluster_id or state.cluster.level > LEVEL_MAX
            if may_be_newer_release or isinstance(error, MemoryError):
                raise
            detail = f"a malformed metadata command was refused: {error!r:.300}"
            self._logger.error("metadata", detail, category="cluster", index=index, sparse=True)
            return [int(ErrorCode.INVALID_REQUEST), detail, None, []]
        deleted = [state.topics[name] for name in changes.deleted]
        state.adopt(changes)
        for warning in changes.warnings if index > self.replay_end_index else ():
            self._logger.error("metadata", warning, category="cluster", index=index)
        if not isinstance(command, NoteStamp | SetCheckpoint):
            state.changed_index = index
            self.on_change(changes, deleted)
        return [0, None, changes.result, list(changes.warnings)]

    def query(self, query: Any) -> Any:
        """Serve as a read barrier only: callers read the state directly afterwards."""
        self._install()
        return query

    def snapshot(self) -> Iterable[bytes]:
        """Capture the state."""
        self._install()
        return (self.state.encode(),)

    def restore(self, chunks: Iterable[bytes]) -> None:
        """Decode a snapshot in a worker thread; the event loop installs it."""
        self._pending_snapshot = ClusterState.decode(b"".join(chunks))
        if self._loop is None:
            self._install()
        else:
            self._loop.call_soon_threadsafe(self._install_soon)

    def _install_soon(self) -> None:
        try:
            self._install()
        except Exception as error:  # noqa: BLE001 - stops the broker, like a failed command
            self.broken(error)

    def _install(self) -> None:
        """Replace the state with the decoded snapshot, if there is one."""
        restored, self._pending_snapshot = self._pending_snapshot, None
        if restored is not None:
            self.state.replace_with(restored)
            self.on_restore()


class MetadataQuorum:
    """This broker's member of the metadata Raft group.

    Args:
        node: This broker, whose metadata is still empty; it receives every change.
        origin: The quorum's name, initial voters and addresses.
        tree: The ``meta`` tree.
        gone: Called with a broker whose connection broke and whose host refuses new ones.
    """

    def __init__(
        self, node: Node, origin: QuorumBootstrap, *, tree: LSMTree, gone: Callable[[int], None]
    ) -> None:
        logger, random, steady_s = node.cluster_logger, node.random, node.steady_s
        state, credentials = node.state, node.server.credentials
        self.node_id = node_id = node.config.node_id
        self.name = origin.group
        self.state = state
        self.machine = MetadataMachine(state, logger)
        self._tree = tree
        self._siblings = node.siblings
        self._is_secured = credentials is not None
        self._stored_cluster_id = stored_cluster_id(tree)
        self.transport = RaftTransport(
            node_id,
            origin.group,
            lambda: self.cluster_id,
            gone,
            may_lead=self._has_bootstrap_of,
            route=node.siblings.route,
            handshake=self._do_handshake,
            complain=lambda peer, problem: logger.info("connect", problem, broker=peer),
            credentials=credentials,
        )
        self.transport.depends_on = lambda peer: (
            node.fetchers.follows(peer) or not {node_id, peer}.isdisjoint(self.membership.voters)
        )
        self._shared_timeout = SharedTimeout(_RESPONSE_TIMEOUT_S)
        self._committed_s = -math.inf  # when a proposal of this broker was last committed
        self._configured_addresses = origin.addresses
        self._dialed_epochs: dict[int, int] = {}  # the registration whose best address was tried
        for member, address in origin.addresses.items():
            self.transport.set_peer(member, address)
        config = Config(
            node_id=NodeId(node_id),
            tick_seconds=TICK_S,
            election_ticks=ELECTION_TICKS,
            heartbeat_ticks=HEARTBEAT_TICKS,
            quorum_ticks=QUORUM_TICKS,
            storage_stall_ticks=STALL_TICKS,
            append_bytes_max=_MESSAGE_BYTES,
            snapshot_chunk_bytes=_MESSAGE_BYTES,
        )
        self.is_founder = bool(origin.founders)  # it has bootstrapped this quorum
        self._is_adding_voter = False  # another voter is about to be added
        self.before_add_voter: Callable[[], None] = lambda: None
        self._storage = storage = TreeLogStorage(tree, random)
        self._logger = logger
        self.slow_sync = ""
        storage.clock, storage.on_sync = steady_s, self._on_sync
        self._loop = asyncio.get_running_loop()
        self.storage_id = storage.state().storage_id
        self.machine.replay_end_index = storage.last_index()
        self.server = RaftServer(
            node_id,
            origin.founders,
            self.machine,
            storage,
            self.transport,
            config=config,
            bootstrap=bool(origin.founders),
            join=not origin.founders,
            forward=True,
            snapshot_log_bytes=SNAPSHOT_LOG_BYTES,
            clock=steady_s,
            random=random,
            replay_yields=False,  # past states have users and grants that were revoked since
        )
        self.vote_floor = floor = VoteFloor(
            node.store.tree, self._storage, lambda: set(self.membership.voters) - {self.node_id}
        )
        self.machine.before_apply = self.transport.before_acknowledge = floor.record_position
        self.transport.should_deliver = floor.should_deliver
        if floor.has_lost_entries:
            logger.warning("start", _SHORT_LOG, category="cluster")
        self.machine.on_change = node.roles.adopt
        self.machine.on_restore = node.roles.apply_all_metadata
        self._clock_ms: Callable[[], int] = lambda: max(node.clock_ms(), node.time.latest_ms())

    @property
    def cluster_id(self) -> str:
        """The cluster's id, also before the log is replayed; empty while it is unknown."""
        return self.state.cluster.cluster_id or self._stored_cluster_id

    def _on_sync(self, took_s: float) -> None:
        """Log a slow sync of the metadata log; called by the thread that syncs."""
        self.slow_sync = ""
        if took_s >= SLOW_SYNC_S:
            self.slow_sync = f"a sync of the metadata log took {took_s:.1f} s"
            event = f"slow disk: {self.slow_sync}; elections and metadata changes wait for it"
            warn = partial(self._logger.warning, "sync", event, category="storage", sparse=True)
            with contextlib.suppress(RuntimeError):  # the event loop has ended
                self._loop.call_soon_threadsafe(warn)

    def store_cluster_id(self) -> None:
        """Store the cluster's id for later starts; after a failure the next call tries again."""
        if not self._stored_cluster_id:
            with contextlib.suppress(StorageError):
                store_cluster_id(self._tree, self.cluster_id)
                self._stored_cluster_id = self.cluster_id

    def _has_bootstrap_of(self, cluster_id: str) -> bool:
        """Whether the log holds the command that formed a cluster, committed or not."""
        first, last = self._storage.first_index(), self._storage.last_index()
        entries = self._storage.entries(first, last + 1, _BOOTSTRAP_BYTES) if first <= last else ()
        return any(cluster_id.encode() in each.data for each in entries)

    @property
    def controller(self) -> int | None:
        """The leader of the Raft group, as far as this broker knows."""
        return self.server.leadership.leader

    @property
    def is_controller(self) -> bool:
        """Whether this broker leads the group."""
        return self.server.leadership.is_leader

    @property
    def is_sole_voter(self) -> bool:
        """Whether this broker is the only voter: nobody else can elect or be elected."""
        return not self._is_adding_voter and self.membership.voters == (self.node_id,)

    @property
    def is_local(self) -> bool:
        """Whether all voters are on this host, so that the quorum needs no other host."""
        voters = () if self._is_adding_voter else self.membership.voters
        return bool(voters) and all(each in self._siblings for each in voters)

    @property
    def is_only_host(self) -> bool:
        """Whether the cluster consists of this broker and its siblings."""
        # Truncated metadata may list no other broker while the Raft membership still does.
        return self.is_local and all(each in self._siblings for each in self.state.brokers)

    @property
    def membership(self) -> Membership:
        """The voters and learners of the group."""
        return self.server.membership

    @property
    def term(self) -> int:
        """The group's term."""
        return self.server.leadership.term

    def no_confirmed_leader_between(self, former: int, term: int) -> bool:
        """Whether no controller was confirmed by a majority between ``former`` and ``term``.

        A confirmed controller has committed an entry of its term, which every later leader has in
        its log. To be called by the controller of the later term.
        """
        return self._storage.term_before(term) <= former

    @property
    def has_quorum(self) -> bool:
        """Whether a controller is known. A controller that loses its majority steps down."""
        return self.controller is not None

    async def catch_up(self, within_s: float) -> bool:
        """Wait until all acknowledged metadata is applied here; return whether it is.

        Args:
            within_s: How long that may take, seconds.
        """
        try:
            async with asyncio.timeout(within_s):
                await self.server.read(None)
        except TimeoutError, RaftError:
            return False
        return True

    def no_quorum_reason(self) -> str:
        """Explain why the metadata quorum is unavailable, as far as this broker knows."""
        if self.vote_floor.has_lost_entries:
            return _SHORT_LOG
        voters = self.membership.voters
        missing = {
            each: problem
            for each, problem in sorted(self.transport.problems.items())
            if each in voters or not voters
        }
        if not missing or 2 * len(missing) < len(voters):  # a majority can be reached
            return "; ".join(
                filter(None, ("no leader of the metadata quorum is known", self.slow_sync))
            )
        reasons = "; ".join(f"broker {each}: {problem}" for each, problem in missing.items())
        return f"no majority of the voters can be reached: {reasons}"

    async def _do_handshake(self, link: PeerConnection) -> None:
        """Check that a peer belongs to this Raft group, while the cluster id is still unknown.

        Raises:
            PeerError: The peer belongs to another group.
        """
        if self.state.cluster.cluster_id:
            return
        found = await link.request(
            DescribeClusterRequest(), DescribeClusterResponse, _HANDSHAKE_TIMEOUT_S
        )
        if found.raft_group != self.name:
            raise PeerError(
                f"broker {link.broker_id} is a member of another cluster, {found.cluster_id!r};"
                " to move this broker there, empty its data directory and start it with --join",
                ErrorCode.WRONG_CLUSTER,
            )

    def rewrite_log(self, others: Mapping[bytes, bytes]) -> None:
        """Rewrite this broker's metadata tree from memory: see `TreeLogStorage.rewrite`."""
        self._storage.rewrite(others)

    @property
    def full(self) -> str | None:
        """The reason why the metadata log has no disk space; None if it has space."""
        return self.server.full

    async def change_member(self, action: str, node_id: int, address: tuple[str, int]) -> None:
        """Change the membership of the group; call it on the controller.

        Raises:
            RaftError: The change is invalid, or not possible now.
            RefusedError: An added member has no address.
        """
        if action == "add":
            if not address[0] or not address[1]:
                raise RefusedError(ErrorCode.INVALID_REQUEST, "a new member needs HOST:PORT")
            await start_change()
            self.transport.set_peer(node_id, address)
            known = self.state.brokers.get(node_id)
            if node_id in self.membership.voters and known is not None and known.vote is None:
                await self.propose(SetVote(node_id, wanted=True))  # the voter has lost its disk
            await self.server.add_learner(node_id)
        elif action == "moved":
            is_unreachable = node_id in self.transport.problems and node_id in self.state.brokers
            if is_unreachable and all(address):
                self.transport.set_peer(node_id, address)
        elif action in ("promote", "demote"):
            await self._request_role(node_id, wanted=action == "promote")
        elif action == "transfer":
            await self._transfer(node_id)
        else:
            await self._remove(node_id)

    async def _transfer(self, node_id: int) -> None:
        """Make a voter the controller; do nothing if it already is."""
        if node_id not in self.membership.voters:
            raise RefusedError(ErrorCode.INVALID_REQUEST, f"broker {node_id} is not a voter")
        if node_id == self.node_id:
            return
        try:
            await self.server.transfer_leadership(node_id)
        except TransferError as exc:  # the target may be lagging or busy, so a retry may succeed
            raise RefusedError(ErrorCode.REQUEST_TIMED_OUT, str(exc)) from exc

    async def _request_role(self, node_id: int, *, wanted: bool) -> None:
        """Request a broker's promotion or demotion; the controller does it (`next_step`)."""
        self.state.broker(node_id)
        change = Change(ChangeKind.VOTER if wanted else ChangeKind.LEARNER, NodeId(node_id))
        for _ in range(_PROMOTE_TICKS if wanted else 0):
            if votes.quorum_risk(self.server.metrics().status, [change]) is None:
                break
            await asyncio.sleep(TICK_S)
        self._check_quorum_risk(change)
        if wanted and node_id not in self.membership.members():
            raise RefusedError(
                ErrorCode.INVALID_REQUEST,
                f"broker {node_id} is not in the metadata quorum; start it with --join",
            )
        await self.propose(SetVote(node_id, wanted))

    def _check_quorum_risk(self, change: Change) -> None:
        """Refuse a change that would leave the group without a reachable majority."""
        status = self.server.metrics().status
        is_voter = change.node in status.membership.voters
        if is_voter == (change.kind == ChangeKind.VOTER):
            return  # nothing would change
        problem = votes.quorum_risk(status, [change])
        if problem is not None:
            raise RefusedError(ErrorCode.INVALID_REQUEST, f"that would stop the cluster: {problem}")

    async def _remove(self, node_id: int) -> None:
        """Remove a broker that holds no replicas from the cluster and from the group.

        Removing a broker twice succeeds: a client that lost the first response asks again.
        """
        if node_id not in self.membership.members() and node_id not in self.state.removed:
            self.state.broker(node_id)
        if node_id in self.state.brokers:
            state_machine.plan(self.state, RemoveBroker(node_id))
        removal = Change(ChangeKind.REMOVE, NodeId(node_id))
        self._check_quorum_risk(removal)
        if node_id == self.node_id:
            raise RefusedError(
                ErrorCode.INVALID_REQUEST,
                f"broker {node_id} is the controller; transfer that role first"
                " (`streambus cluster transfer-leader`)",
            )
        if node_id in self.state.brokers:
            await self.propose(RemoveBroker(node_id))
        if node_id in self.membership.members():
            await start_change()
            await self.server.change_membership([removal])
        self.transport.remove_peer(node_id)
        await self._revoke(node_id)

    async def _revoke(self, node_id: int) -> None:
        """Revoke a departing broker's certificates, once the group no longer needs its vote.

        The processes of a host share a certificate, which is revoked with the last of them.
        """
        if not self._is_secured:
            return
        others = {*self.state.brokers, *self.membership.members()} - {node_id}
        in_use = set(map(self.state.owner, others))
        for each in sorted({node_id, split_node_id(node_id)[0]} - in_use):
            await self.propose(RevokeCertificates(f"{BROKER} {each}", self._clock_ms() // 1000))

    async def reconcile_membership(self, gone: Collection[int]) -> None:
        """As the controller, take the next membership step (`votes`); ignore a failure.

        Args:
            gone: Removed brokers that have been silent long enough to be dropped from the Raft
                group.
        """
        status = self.server.metrics().status
        step = votes.next_step(self.state, status)
        with contextlib.suppress(RefusedError, UncertainError, RaftError, TimeoutError):
            if step.changes:
                await self._change_voters(step.changes)
            elif step.command is not None:
                if isinstance(step.command, RemoveBroker):  # first: no later step would retry it
                    await self._revoke(step.command.broker_id)
                await self.propose(step.command)
            elif step.hand_over_to is not None:
                await self.server.transfer_leadership(step.hand_over_to)
            elif not status.membership_pending:
                for each in votes.stale_members(self.state, status.membership):
                    removal = Change(ChangeKind.REMOVE, each)
                    if (
                        each != self.node_id
                        and each in gone
                        and not votes.quorum_risk(status, [removal])
                    ):
                        await self.server.change_membership([removal])
                        self.transport.remove_peer(each)
                        break

    async def _change_voters(self, changes: Sequence[Change]) -> None:
        """Change the voters. A lone voter first gives up its unlimited lease."""
        if any(change.kind == ChangeKind.VOTER for change in changes):
            self._is_adding_voter = True
            self.before_add_voter()
        try:
            async with asyncio.timeout(_CHANGE_TIMEOUT_S):
                await self.server.change_membership(changes)
        finally:
            self._is_adding_voter = False

    def handle_raft_messages(self, call: Call, request: RaftMessagesRequest) -> None:
        """RAFT_MESSAGES: receive another member's messages; there is no response."""
        del call
        self.transport.deliver(request)

    async def propose(self, command: Command, *, term: int | None = None) -> Any:
        """Propose a command; return its result once this broker has applied it.

        Args:
            command: The command to propose.
            term: Propose only as the controller of this term; None forwards to any controller.

        Raises:
            RefusedError: The command was refused, or definitely not applied (NO_QUORUM).
            UncertainError: The command may still be applied.
        """
        response, _ = await self.propose_with_warnings(command, term=term)
        return response

    async def propose_with_warnings(
        self, command: Command, *, term: int | None = None
    ) -> tuple[Any, list[str]]:
        """Propose a command like `propose`, and return its warnings as well as its result."""
        self._check_level(command)
        await start_change(self.confirm_majority)
        encoded, server = encode_command(command), self.server
        proposed = (
            server.propose(encoded) if term is None else server.propose_in_term(encoded, term)
        )
        try:
            with self._shared_timeout:
                code, detail, response, warnings = await proposed
        except (ProposalUnknownError, TimeoutError) as exc:
            problem = str(exc) or f"timed out after {_RESPONSE_TIMEOUT_S:g} s"
            raise UncertainError(f"the metadata quorum has not responded: {problem}") from exc
        except RaftError as exc:
            raise RefusedError(
                ErrorCode.NO_QUORUM, f"the metadata cannot change now: {exc}"
            ) from exc
        self._committed_s = self._loop.time()
        if code:
            raise RefusedError(ErrorCode(code), detail)
        return response, warnings

    def check_controller(self) -> None:
        """Raise `RefusedError` unless this broker is the controller."""
        if not self.is_controller:
            detail = f"broker {self.controller} is the controller; retry there"
            raise RefusedError(ErrorCode.NOT_CONTROLLER, detail)

    async def confirm_majority(self, within_s: float = _RESPONSE_TIMEOUT_S) -> None:
        """Wait for a majority: without one, a logged command would commit only after the outage.

        Raises:
            RefusedError: No majority has responded.
        """
        is_confirmed = self._loop.time() - self._committed_s < TICK_S
        if not (is_confirmed or await self.catch_up(within_s)):
            detail = f"the metadata cannot change now: {self.no_quorum_reason()}"
            raise RefusedError(ErrorCode.NO_QUORUM, detail)

    def _check_level(self, command: Command) -> None:
        """Refuse a command that an older release in this cluster could not apply.

        Raises:
            RefusedError: The cluster is at a lower level.
        """
        if isinstance(command, SetLevel):
            check_upgrade(self.state, command.level)
        elif not isinstance(command, FormCluster):
            check_level(self.state, command)

    def update_peer_addresses(self) -> None:
        """Connect to every broker at its registered address, and drop removed brokers.

        A broker may have moved since it registered. Until it registers again, failing connection
        attempts rotate through its known addresses.
        """
        for broker in self.state.brokers.values():
            if broker.epoch < self.transport.learned_epoch(broker.broker_id):
                continue  # another broker has reported a later registration
            peer, is_new = broker.broker_id, broker.epoch > self.machine.replay_end_index
            known = broker.peer_addresses(self._configured_addresses.get(peer))
            current = self.transport.address_of(peer)
            if is_new or len(known) == 1:
                self.transport.set_peer(peer, (broker.host, broker.port))
            elif broker.listeners and self._dialed_epochs.get(peer) != broker.epoch:
                self._dialed_epochs[peer] = broker.epoch
                self.transport.set_peer(peer, known[0])
            elif peer in self.transport.problems:
                following = known.index(current) + 1 if current in known else 0
                self.transport.set_peer(peer, known[following % len(known)])
        for removed in votes.departed_brokers(self.state, self.membership):
            self.transport.remove_peer(removed)
        self.transport.probe_dependencies()

    @contextlib.asynccontextmanager
    async def running(self) -> Any:
        """Run this member of the quorum while the context is open."""
        async with self.server:
            yield
