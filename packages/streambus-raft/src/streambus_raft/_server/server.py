"""The server: a running node of a replicated state machine.

    arguments = (1, (1, 2, 3), state_machine, storage, transport)
    async with RaftServer(*arguments, bootstrap=True) as server:  # the first time; then without
        result = await server.propose(b"command")
        value = await server.read("query")

The ``engine`` module runs the server's background tasks.
"""

from __future__ import annotations

import os
from contextlib import aclosing, asynccontextmanager
from dataclasses import replace
from functools import partial
from random import SystemRandom
from typing import TYPE_CHECKING, Any, Self

import anyio

from streambus_raft._arguments import (
    BytesLike,
    check_implements,
    check_setting,
    validate_command,
    validate_commands,
    validate_int,
    validate_node_id,
)
from streambus_raft._core.config import Config
from streambus_raft._event_loop import run_blocking
from streambus_raft._model.envelope import OPEN_SESSION, SessionRequest, validate_request
from streambus_raft._model.membership import (
    Change,
    ChangeKind,
    Membership,
    new_membership,
    validate_changes,
)
from streambus_raft._model.storage import LogStorage
from streambus_raft._server.bootstrap import initialize_log
from streambus_raft._server.client_session import ClientSession, propose_with_retries
from streambus_raft._server.engine import Engine
from streambus_raft._server.metrics import Leadership, ServerMetrics
from streambus_raft._server.pending_reads import PendingRead
from streambus_raft._server.proposals import ResultCollector
from streambus_raft._server.reconfiguration import Reconfiguration
from streambus_raft._server.sessions import EXPIRE_AFTER_ENTRIES_DEFAULT
from streambus_raft._server.state_machine import StateMachine
from streambus_raft._server.watch import LeadershipWatch
from streambus_raft._transport.interface import Transport
from streambus_raft._types import NodeId, Role
from streambus_raft.errors import (
    ConfigError,
    InvalidTypeError,
    MembershipError,
    ProposalTooLargeError,
    RaftError,
    RestoringError,
    StoppedError,
)

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable
    from random import Random
    from types import TracebackType

    from streambus_raft._event_loop import Waiter
    from streambus_raft._model.storage import SnapshotMeta

ENVELOPE_BYTES = 128
"""The maximum overhead in bytes of encoding a command as a log entry."""

_inherited: list[RaftServer] = []
"""Keeps a forked child from finalizing its parent's tasks."""


class RaftServer:
    """A node of a replicated state machine; an async context manager.

    Leaving the context stops the node and closes the storage. A server runs once. If one task
    enters several servers, it must leave them in the reverse order, as with any task groups.
    Otherwise give each server its own task.

    Args:
        node_id: This node's number, from 1.
        peers: The initial voters, including this node; must be identical on all of them.
            Has no effect once the storage has a log. Empty with ``join``.
        state_machine: The state to replicate. Pass an empty state machine; the server rebuilds its
            state from the snapshot and the log.
        storage: The log of this node, new or from an earlier run.
        transport: The network to the other nodes.
        config: The core's settings; by default ``Config(node_id=node_id)``. Sizes above the
            transport's message limit are lowered to fit.
        bootstrap: Bootstrap a cluster of ``peers`` if the storage is empty. Pass True only at the
            first start. Otherwise a node that has lost its disk may bootstrap a second cluster, and
            a sole initial voter always will.
        join: If the storage is empty, wait until a leader adds this node. Use it for a new node, or
            for a node that has lost its disk.
        forward: Whether this node forwards proposals to the leader when it is not the leader.
        snapshot_log_bytes: Bytes of applied entries after which the server takes a snapshot; 0
            for never. A leader postpones the snapshot while a member receives the previous one.
        keep_entries: Entries before a snapshot that stay in the log, for slow followers.
        patience_ticks: The timeout for forwarded proposals, reads without a leader, and
            membership changes that cannot start. Four times ``config.election_ticks`` by default.
        clock: The clock used for leases, in seconds. It must be monotonic, and should continue
            while the machine sleeps. The event loop's by default.
        random: Chooses election timeouts. Seed it to repeat a run under virtual time.
        replay_yields: Whether other tasks run while the node replays its log after a start. They
            then see past states. If False, the replay blocks the event loop.

    Raises:
        ConfigError: an argument is out of range, two arguments contradict each other, or an
            object lacks a method of its protocol.
        StorageEmptyError: on entering, if the storage is empty and neither ``bootstrap`` nor
            ``join`` is True.
    """

    def __init__(
        self,
        node_id: int,
        peers: Iterable[int],
        state_machine: StateMachine,
        storage: LogStorage,
        transport: Transport,
        *,
        config: Config | None = None,
        bootstrap: bool = False,
        join: bool = False,
        forward: bool = False,
        snapshot_log_bytes: int = 64 << 20,
        keep_entries: int = 1024,
        patience_ticks: int | None = None,
        clock: Callable[[], float] | None = None,
        random: Random | None = None,
        replay_yields: bool = True,
    ) -> None:
        peers = tuple(peers)
        check_implements("state_machine", state_machine, StateMachine)
        check_implements("storage", storage, LogStorage)
        check_implements("transport", transport, Transport)
        check_setting("snapshot_log_bytes", snapshot_log_bytes, 0)
        check_setting("keep_entries", keep_entries, 0)
        check_setting("patience_ticks", patience_ticks or 1, 1)
        self.config = config or Config(node_id=NodeId(node_id))
        if self.config.node_id != node_id:
            raise ConfigError(f"node_id is {node_id}, but config.node_id is {self.config.node_id}")
        if join and (peers or bootstrap):
            raise ConfigError("join=True cannot be combined with peers or bootstrap=True")
        if not join and node_id not in peers:
            raise ConfigError(f"node {node_id} is not among its peers {peers}")
        try:
            initial_membership = new_membership(peers) if peers else Membership()
        except (MembershipError, InvalidTypeError) as exc:
            raise ConfigError(str(exc)) from exc
        self.node_id = node_id
        self._initialize_log = partial(
            initialize_log,
            storage,
            self.config.node_id,
            initial_membership,
            bootstrap=bootstrap,
            join=join,
        )
        self._watch = LeadershipWatch()
        self._timeout_ticks = patience_ticks or 4 * self.config.election_ticks
        fitted = _fit_to_transport(self.config, transport)
        self._make_engine = partial(
            Engine,
            fitted,
            state_machine,
            storage,
            transport,
            self._watch,
            random or SystemRandom(),
            forward=forward,
            snapshot_log_bytes=snapshot_log_bytes,
            keep_entries=keep_entries,
            patience_ticks=self._timeout_ticks,
            clock=clock,
            replay_yields=replay_yields,
        )
        self._storage = storage
        self._transport = transport
        self._command_bytes_max = fitted.command_bytes_max - ENVELOPE_BYTES
        self._stop_reason: str | None = "it was not started"
        self._run_context = self._running()
        self._engine: Engine  # set when the server starts
        self._has_engine = False
        self._pid: int | None = None  # of the process that started the server

    # --- running ---

    async def __aenter__(self) -> Self:
        if self._stop_reason != "it was not started":
            raise StoppedError("a server runs once; create a new server with the same storage")
        self._stop_reason = "it could not be started"
        self._pid = os.getpid()
        await self._run_context.__aenter__()
        self._stop_reason = None
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._stop_reason = "it was stopped"
        if self._pid != os.getpid():  # the parent keeps its tasks, sockets and log
            _inherited.append(self)
            return
        # Do not pass the exception in: the task groups would wrap it in an ExceptionGroup.
        await self._run_context.__aexit__(None, None, None)

    @asynccontextmanager
    async def _running(self) -> AsyncIterator[None]:
        """Initialize the log and run the background tasks; close the storage on exit."""
        try:
            await run_blocking(self._initialize_log)
            self._engine = self._make_engine()
            self._has_engine = True
            async with self._engine.running():
                yield
        finally:
            self._storage.close()

    def _check_running(self) -> None:
        if self._stop_reason is not None:
            raise StoppedError(self._stop_reason)
        if self._pid != os.getpid():
            raise StoppedError("it was started before the fork, and runs only in the parent")
        failure = self._engine.driver.failure
        if failure is not None:
            raise StoppedError(str(failure)) from failure

    # --- proposals ---

    async def propose(self, command: BytesLike, *, request: SessionRequest | None = None) -> Any:
        """Replicate ``command``, and return its result once this node has applied it.

        The proposals of one turn of the event loop share a log entry and a sync. Concurrent
        proposals therefore cost little more than one. Cancelling the call does not withdraw the
        proposal, which may still be applied.

        Args:
            command: The bytes for ``StateMachine.apply``; at most ``config.command_bytes_max``
                minus 128.
            request: The client session and sequence number, used to deduplicate retries. A session
                from :meth:`open_session` supplies them automatically.

        Raises:
            InvalidTypeError, InvalidArgumentError: the command is not bytes-like, or the request
                is malformed. Not proposed.
            NotLeaderError: this node is not the leader, and either does not forward or found no
                leader in time. Not proposed.
            BusyError: too many proposed bytes are already pending. Not proposed.
            ProposalTooLargeError: the command exceeds the limit. Not proposed.
            ProposalDroppedError: the leader changed. Certainly not applied.
            ProposalUnknownError: the command may or may not be applied.
            SessionError: the session has expired, or no longer has the request's result.
            StoppedError: the server is not running, or has failed. Not proposed.
        """
        is_stopped = self._stop_reason is not None or self._pid != os.getpid()
        if is_stopped or self._engine.driver.failure is not None:
            self._check_running()
        if type(command) is not bytes:
            command = validate_command(command)
        if request is not None:
            request = validate_request(request)
        if len(command) > self._command_bytes_max:
            raise ProposalTooLargeError(len(command), self._command_bytes_max)
        waiter = self._engine.loop.create_waiter()
        self._engine.proposals.add(command, request, waiter)
        self._engine.signal.set()
        return await waiter

    async def propose_in_term(self, command: BytesLike, term: int) -> Any:
        """Propose a command only if this node is the leader of ``term``; never forward it.

        Use this method for a command that a leader change could invalidate. Once appended, the
        command may still be applied under a later leader, but before that leader serves its first
        read.

        Raises:
            RaftError: as :meth:`propose`; NotLeaderError if the term is over. Not proposed.
        """
        self._check_running()
        command, term = validate_command(command), validate_int("term", term, 0)
        if len(command) > self._command_bytes_max:
            raise ProposalTooLargeError(len(command), self._command_bytes_max)
        waiter = self._engine.loop.create_waiter()
        self._engine.driver.propose_in_term(command, term, waiter)
        return await waiter

    async def propose_many(self, commands: Iterable[BytesLike]) -> list[Any]:
        """Propose several commands in order, and return their results.

        The commands are not atomic: other commands may come between them. A command is applied only
        after all earlier ones, so after an error the first commands may have been applied. A result
        that is an exception does not stop the later commands. A follower forwards about 256 KiB per
        round trip, so large calls are faster on the leader.

        Raises:
            RaftError: as :meth:`propose`, for the first command that failed.
        """
        self._check_running()
        validated = validate_commands(commands)
        if not validated:
            return []
        largest = max(map(len, validated))
        if largest > self._command_bytes_max:
            raise ProposalTooLargeError(largest, self._command_bytes_max)
        waiter: Waiter[list[Any]] = self._engine.loop.create_waiter()
        slots = ResultCollector(waiter, len(validated)).slots()
        self._engine.proposals.add_ordered(validated, slots)
        self._engine.signal.set()
        return await waiter

    async def open_session(
        self, expire_after_entries: int = EXPIRE_AFTER_ENTRIES_DEFAULT
    ) -> ClientSession:
        """Open a client session, whose commands are applied exactly once, even if retried.

        This keeps trying while there is no leader. Use a cancel scope to set a timeout.

        Args:
            expire_after_entries: The session expires after this many log entries without a request.

        Raises:
            InvalidTypeError, InvalidArgumentError: ``expire_after_entries`` is not 1 or more.
            StoppedError: the server is not running, or has failed.
        """
        entries = validate_int("expire_after_entries", expire_after_entries, 1)
        request = SessionRequest(OPEN_SESSION, entries, 0)
        number = await propose_with_retries(self, b"", request)
        return ClientSession(self, number)

    # --- reads ---

    async def read(self, query: Any, *, lease: bool = False) -> Any:
        """Serve a query from a state that includes everything acknowledged before the call.

        Any node can serve the read, and nothing is written to the log. The leader confirms its
        leadership with a majority once for all reads of an event-loop turn. A follower first
        requests a read index from the leader.

        Args:
            query: The argument for ``StateMachine.query``.
            lease: Skip the quorum round trip while the leader's lease is valid. This relies
                on clocks that run at about the same speed (``config.clock_drift_max``).

        Raises:
            NotLeaderError: no leader confirmed the read in time.
            BusyError: too many reads are already pending.
            StoppedError: the server is not running, or has failed.
            Exception: any exception that ``StateMachine.query`` raises.
        """
        self._check_running()
        driver = self._engine.driver
        if lease:
            index = driver.core.read_lease(self._engine.clock())
            if index is not None and index <= driver.applied_index and not driver.is_restoring:
                return self._engine.replica.query(query)
        waiter = self._engine.loop.create_waiter()
        driver.catch_up_ticks()
        driver.reading.add(PendingRead(query, waiter, driver.ticks + self._timeout_ticks))
        self._engine.signal.set()
        return await waiter

    def read_local(self, query: Any) -> Any:
        """Serve a query from this node's current state, which may be behind the leader's.

        Raises:
            RestoringError: the state machine is restoring a snapshot.
            StoppedError: the server is not running, or has failed.
        """
        self._check_running()
        if self._engine.driver.is_restoring:
            raise RestoringError
        return self._engine.replica.query(query)

    def confirmed_at(self, term: int) -> float | None:
        """Return the last time at which this node was confirmed as leader in ``term``.

        Use this time as the start of an application-level lease. A majority has acknowledged the
        heartbeats that this node sent at that time, so no other node was elected before it. The
        call sends no message. If this node is the only voter, the result is the current time.

        Returns:
            A time on the server's ``clock``, in seconds. None if this node is not the leader in
            ``term``, or has not yet committed an entry in that term.

        Raises:
            StoppedError: the server is not running, or has failed.
        """
        self._check_running()
        term = validate_int("term", term, 0)
        return self._engine.driver.core.confirmed_at(term, self._engine.clock())

    # --- membership and leadership ---

    async def change_membership(self, changes: Iterable[Change]) -> Membership:
        """Add, promote, demote or remove members, and return the new configuration.

        It returns once the new configuration is committed. Several changes take effect together.
        The call waits while another change or a leadership transfer is in progress, or until a new
        leader has committed its first entry. Call this method on the leader.

        A change of voters also waits until a majority of the new voters, and each promoted learner,
        respond and have caught up. If that majority needs nodes that are not members, they become
        learners first. They stay learners if the call is cancelled or the leader changes. A leader
        gives up its own vote only if the remaining voters are connected to each other.

        Raises:
            MemberNotReadyError: a needed node made no progress for ``patience_ticks``, and at least
                three seconds. The change was not made.
            NotLeaderError: this node is not the leader.
            MembershipPendingError: the change could not start within ``patience_ticks``.
            MembershipError, InvalidTypeError: the changes are invalid.
            ProposalDroppedError: the leader changed. The change was certainly not made.
            ProposalUnknownError: the server stopped, or found no leader. The outcome is unknown.
            StoppedError: the server is not running, or has failed.
        """
        changes = validate_changes(changes)
        self._check_running()
        return await Reconfiguration(
            self._engine, self._check_running, self.config.tick_seconds, self._timeout_ticks
        ).run(changes)

    async def add_learner(self, node: int) -> Membership:
        """Add a node that receives the log and has no vote. Raises as :meth:`change_membership`."""
        return await self.change_membership([Change(ChangeKind.LEARNER, NodeId(node))])

    async def promote(self, node: int) -> Membership:
        """Give a learner a vote once it has caught up; raises as :meth:`change_membership`.

        The node must already be a member. Otherwise a mistyped id could add a nonexistent voter.
        """
        changes = validate_changes([Change(ChangeKind.VOTER, NodeId(node))])
        self._check_running()
        status = self._engine.driver.core.status()
        if status.role == Role.LEADER and node not in status.membership.members():
            raise MembershipError(f"node {node} is not a member: add it with add_learner() first")
        return await self.change_membership(changes)

    async def remove(self, node: int) -> Membership:
        """Remove a node. Raises as :meth:`change_membership`."""
        return await self.change_membership([Change(ChangeKind.REMOVE, NodeId(node))])

    async def transfer_leadership(self, target: int) -> None:
        """Transfer leadership to another voter, and wait for the transfer to complete.

        Proposals and membership changes are refused meanwhile; reads continue. The transfer times
        out after ``config.election_ticks``. A call with another target redirects the transfer. A
        call with this node's own id cancels the transfer. In both cases, the earlier call raises
        ``TransferError``.

        Raises:
            NotLeaderError: this node is not the leader.
            TransferError: the target is not a voter, is quarantined, is not connected to a
                majority, or did not take over.
            InvalidTypeError, InvalidArgumentError: the target is not a node id.
            StoppedError: the server is not running, or has failed.
        """
        self._check_running()
        await self._engine.transfer_leadership(validate_node_id(target))

    def leader_gone(self, leader: int) -> None:
        """Report that a node's process has exited; if it was leader, an election starts at once.

        Call it at every node whose operating system reports the exit, for example by a refused
        connection. Has no effect if that node is not the leader, or this server does not run. A
        false report deposes a live leader, whose lease reads (:meth:`read`) may then briefly return
        stale data.
        """
        leader = validate_node_id(leader)
        if self._stop_reason is None and self._pid == os.getpid():
            self._engine.driver.leader_gone(leader)

    @property
    def leadership(self) -> Leadership:
        """The leader, as far as this node knows."""
        return self._watch.leadership

    @property
    def membership(self) -> Membership:
        """The newest configuration in this node's log; empty before the server has started."""
        return self._engine.driver.core.membership() if self._has_engine else Membership()

    async def watch_leadership(self) -> AsyncGenerator[Leadership]:
        """Yield the current leadership and each change; a slow reader skips to the latest.

        If you leave the loop early, close the generator (``contextlib.aclosing``).

        Raises:
            StoppedError: the server is not running, or has failed.
        """
        self._check_running()
        with self._watch.watcher(self._engine.loop) as watcher:
            seen = None
            while True:
                if self._watch.leadership != seen:
                    seen = self._watch.leadership
                    yield seen
                else:
                    await watcher.wait()
                    self._check_running()

    async def wait_for_leader(self) -> int:
        """Wait until this node knows a leader, and return the leader's node id.

        After a restart, the call also waits while the node replays its log.

        Raises:
            StoppedError: the server is not running, or has failed.
        """
        async with aclosing(self.watch_leadership()) as watch:
            async for _ in watch:
                while self._engine.driver.is_replaying:
                    await self._engine.loop.checkpoint()
                    self._check_running()
                if (leader := self.leadership.leader) is not None:
                    return leader
        raise StoppedError("it was stopped")

    # --- snapshots and monitoring ---

    async def take_snapshot(self) -> SnapshotMeta:
        """Write a snapshot of the current state, and drop the log that it replaces.

        A leader first waits while a member is receiving the previous snapshot, and keeps the
        entries that this member still needs.

        Raises:
            StorageError: the disk failed. The node continues without the snapshot.
            RestoringError: the state machine is restoring a leader's snapshot.
            StateMachineError: the state machine raised. The node continues without the snapshot.
            StoppedError: the server is not running, or has failed.
        """
        self._check_running()
        while self._engine.driver.core.is_snapshot_in_use():
            await anyio.sleep(self.config.tick_seconds)
            self._check_running()
        return await self._engine.snapshotter.save()

    async def wait_failed(self) -> RaftError:
        """Wait until this node fails or stops, and return the reason; for supervisors.

        The reason is a ``StoppedError`` after an orderly stop, and before the start.
        """
        failure = await self._engine.wait_stopped() if self._has_engine else None
        return failure or StoppedError(self._stop_reason or "it was stopped")

    @property
    def full(self) -> str | None:
        """The storage-full error that has paused this node, or None."""
        engine = getattr(self, "_engine", None)
        return str(engine.driver.full) if engine and engine.driver.full else None

    def metrics(self) -> ServerMetrics:
        """Return this node's current metrics. Cost: a copy of the core's state.

        Raises:
            StoppedError: the server was never started, or is reading its log.
        """
        if not self._has_engine:
            raise StoppedError(self._stop_reason or "it was not started")
        driver = self._engine.driver
        return ServerMetrics(
            status=driver.core.status(),
            applied_index=driver.applied_index,
            commands_applied=driver.applied_count,
            proposals_pending=self._engine.proposals.group_count,
            reads_pending=driver.reading.pending_count,
            sessions=len(self._engine.replica.sessions),
            snapshots_saved=self._engine.snapshotter.saved_count,
            snapshots_failed=self._engine.snapshotter.failed_count,
            snapshots_restored=self._engine.snapshotter.restored_count,
            messages_rejected=driver.rejected_messages,
            entries_unreadable=driver.unreadable_entries,
            failure=str(driver.failure) if driver.failure else None,
            full=str(driver.full) if driver.full else None,
            transport=getattr(self._transport, "metrics", None),
        )


def _fit_to_transport(config: Config, transport: Transport) -> Config:
    """Lower the size limits to the transport's: an entry that cannot be sent blocks the log."""
    limit: int | None = getattr(transport, "payload_bytes_max", None)
    if limit is None:
        return config
    if limit <= ENVELOPE_BYTES:
        raise ConfigError("the transport's message size limit leaves no room for a command")
    return replace(
        config,
        command_bytes_max=min(config.command_bytes_max, limit),
        # The other half is for the entries' terms, or the snapshot's membership.
        append_bytes_max=min(config.append_bytes_max, limit // 2),
        snapshot_chunk_bytes=min(config.snapshot_chunk_bytes, limit // 2),
    )
