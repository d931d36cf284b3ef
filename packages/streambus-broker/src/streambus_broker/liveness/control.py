"""The controller's work: track keepalives, grant leases, fence brokers, balance leaders.

No failure here stops the broker. A failed step is retried in the next round.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING

from streambus_broker.controller import commands as c
from streambus_broker.controller.common_time import TimeRange, clock_sources
from streambus_broker.controller.connectivity import avoided_leaders
from streambus_broker.controller.failure_detector import FailureDetector
from streambus_broker.controller.lease import ControllerLease
from streambus_broker.controller.replication_growth import plan_factor_increases, plan_spreading
from streambus_broker.controller.votes import is_reachable, stale_members
from streambus_broker.errors import BrokerError, RefusedError, UncertainError
from streambus_broker.jobs import on_grid, wait_and_clear
from streambus_broker.liveness.partial_failures import PartialFailures
from streambus_broker.liveness.upgrade_finalizer import UpgradeFinalizer
from streambus_protocol import ErrorCode, KeepaliveRequest, KeepaliveResponse
from streambus_raft.errors import RaftError

if TYPE_CHECKING:
    from streambus_broker.controller.brokers import BrokerRecord
    from streambus_broker.network.calls import Call
    from streambus_broker.partitions.node import Node
    from streambus_broker.quorum.metadata import MetadataQuorum

KEEPALIVE_S = 0.2
"""The longest interval between keepalives; most are sent with Raft's heartbeats, every 0.15 s."""
REQUEST_TIMEOUT_S = 1.0
_CHECK_INTERVAL_S_MIN = 0.05
_CHECK_INTERVAL_S = 0.5
"""The interval of the controller's checks, unless a keepalive deadline comes earlier."""
_IDLE_S = 1.0
"""The check interval on a broker that is not the controller, or is the only broker.

A change of controller triggers a check immediately.
"""
_REMOVAL_GRACE_S = 5.0
"""How long a removed broker must be silent before it is dropped from the Raft group.

A broker that is rejoining responds within this time, and must not be dropped again.
"""
_SUSPECT_S = 0.4
"""The keepalive timeout of a broker that is suspected dead; long enough for two keepalives."""
_REPLICATION_CHANGES_MAX = 16
"""The most topics whose replication factor is raised in one round of the controller.

More would delay the fencing of dead brokers.
"""


class ControllerService:
    """The controller role, active while this broker leads the metadata quorum.

    Args:
        node: This broker.
        quorum: The metadata quorum.

    Attributes:
        failure_detector: When each broker was last heard from, while this broker is the controller.
        leadership: When a majority last confirmed this broker as the controller.
        partial_failures: Handles slow disks and broken routes between brokers.
        elections: The number of preferred leader elections that this broker has made as the
            controller.
    """

    def __init__(self, node: Node, quorum: MetadataQuorum) -> None:
        timeout_s = node.config.broker_timeout_ms / 1000
        self.elections = 0
        self.failure_detector = FailureDetector(timeout_s, min(_SUSPECT_S, timeout_s / 4))
        self.leadership = ControllerLease(timeout_s)
        self.partial_failures = PartialFailures(node, quorum)
        self._upgrade_finalizer = UpgradeFinalizer(node, quorum.propose)
        self.keepalive_s = min(KEEPALIVE_S, timeout_s / 10)
        self._node = node
        self._quorum = quorum
        self._term = 0
        self._elected_s = 0.0  # when this broker became the controller
        self._confirmed_term = 0  # confirmed by a majority, with all earlier entries applied
        self._predecessor: tuple[int | None, int] = (None, 0)
        self._silent_since_s: dict[int, float] = {}
        self._dead_epochs: dict[int, int] = {}  # by broker: the epoch in which it died
        self._clock_sources: tuple[int, list[list[int]]] = (-1, [])  # with their metadata index
        self._wakeup = asyncio.Event()

    def check_now(self) -> None:
        """Check the brokers now: the quorum's leader has changed, or a broker has died."""
        self._wakeup.set()

    @property
    def is_only_broker(self) -> bool:
        """Whether this is the cluster's only broker, so that no keepalives are needed."""
        return self._quorum.is_sole_voter and len(self._node.state.brokers) <= 1

    async def confirm_leadership(self) -> float | None:
        """Return when a majority last confirmed this controller; None without confirmation."""
        quorum = self._quorum
        try:
            term = quorum.term
            confirmed_s = await self._leadership_confirmed_s(term)
        except TimeoutError, RaftError:
            return None
        if not quorum.is_controller or quorum.term != term:
            return None
        self._decide_time()
        self._confirmed_term = term
        self.leadership.confirm(confirmed_s)
        return confirmed_s

    def confirm_by_heartbeats(self) -> float | None:
        """Like `confirm_leadership`, but use only the responses that have already arrived."""
        quorum, confirmed_s = self._quorum, None
        with suppress(RaftError):
            if quorum.is_controller:
                confirmed_s = quorum.server.confirmed_at(self._confirmed_term)
        if confirmed_s is not None:
            self.leadership.confirm(confirmed_s)
        return confirmed_s

    async def _leadership_confirmed_s(self, term: int) -> float:
        """Return the last time at which a majority followed this controller, in this term.

        Usually the responses to Raft's own heartbeats are enough. An explicit confirmation is
        requested if those responses are older than the keepalive interval, or if the term has just
        begun. At the start of a term, the confirmation also ensures that this broker has applied
        all commands committed by earlier controllers.

        Raises:
            TimeoutError, RaftError: No majority has confirmed this controller's leadership.
        """
        now_s, server = self._node.steady_s(), self._quorum.server
        if term == self._confirmed_term:
            heard_s = server.confirmed_at(term)
            if heard_s is not None and now_s - heard_s <= self.keepalive_s:
                return heard_s
        async with asyncio.timeout(REQUEST_TIMEOUT_S):
            await server.read(None)
        return now_s

    def handle_keepalive(self, call: Call, request: KeepaliveRequest) -> KeepaliveResponse:
        """Handle KEEPALIVE: record that a broker is alive, and grant its lease."""
        del call
        node = self._node
        if not self._quorum.is_controller:
            return KeepaliveResponse(
                ErrorCode.NOT_CONTROLLER, f"broker {self._quorum.controller} is the controller"
            )
        try:
            node.state.requesting_broker(
                request.broker_id, request.broker_epoch, request.incarnation
            )
        except RefusedError as error:
            return KeepaliveResponse(error.code, error.detail)
        now_s = node.steady_s()
        report = TimeRange(request.time_ms, request.earliest_ms, request.latest_ms)
        node.time.observe(request.broker_id, report)
        # A broker that is being fenced gets no lease, even before the metadata shows the fencing:
        # other leaders are elected as soon as it does.
        is_alive = self.failure_detector.record_keepalive(request.broker_id, now_s)
        grant_s = self.leadership.grant_duration_s(now_s) if is_alive else 0.0
        if self.partial_failures.has_missed_handover(request.broker_id, request.applied):
            grant_s = 0.0
        self.partial_failures.record(request.broker_id, request.sync_ms, request.unreachable)
        wants_sync = self.partial_failures.wants_syncs
        time = self._decide_time()
        return KeepaliveResponse(0, None, int(grant_s * 1000), time.time_ms, wants_sync, *time[1:])

    def _decide_time(self) -> TimeRange:
        """Decide the cluster's time from the clocks of all hosts."""
        node = self._node
        node.time.observe(node.config.node_id, node.time.report())
        if self._clock_sources[0] != node.state.index:
            self._clock_sources = node.state.index, clock_sources(node.state.brokers.values())
        return node.time.decide(self._clock_sources[1])

    def on_broker_down(self, broker_id: int) -> None:
        """Suspect a broker whose connection broke and whose address refuses connections."""
        record = self._node.state.brokers.get(broker_id)
        if record is not None:
            self._dead_epochs[broker_id] = record.epoch
        self._quorum.server.leader_gone(broker_id)
        if self._quorum.is_controller:
            self.failure_detector.suspect(broker_id, self._node.steady_s())
            self._wakeup.set()

    async def run(self) -> None:
        """Do the controller's work while this broker is the controller, forever."""
        node, quorum = self._node, self._quorum
        balanced_s = stepped_s = node.steady_s()
        while True:
            is_idle = self.is_only_broker or not quorum.is_controller
            pause_s = on_grid(_IDLE_S) if is_idle else _CHECK_INTERVAL_S
            if quorum.is_controller:
                left_s = self.failure_detector.next_deadline_s() - node.steady_s()
                pause_s = min(max(left_s, _CHECK_INTERVAL_S_MIN), pause_s)
            await wait_and_clear(self._wakeup, pause_s)
            now_s = node.steady_s()
            if not quorum.is_controller:
                self._resign()
                if quorum.controller is not None:
                    self._predecessor = (quorum.controller, quorum.term)
                continue
            if self._term != quorum.term:
                self._resign()
            self.failure_detector.set_brokers(node.state.registrations, now_s)
            if not self._term:
                self._term, balanced_s = quorum.term, now_s
                self._elected_s = now_s
                node.cluster_logger.info(
                    "control", "this broker is the controller", term=quorum.term
                )
                self._suspect_on_election(now_s)
            if self.leadership.is_valid(now_s):
                await self._fence_dead(now_s)
                if now_s - stepped_s >= _CHECK_INTERVAL_S:
                    stepped_s = now_s
                    self._watch_removed(now_s)
                    await quorum.reconcile_membership(
                        {
                            each
                            for each, s in self._silent_since_s.items()
                            if now_s - s > _REMOVAL_GRACE_S
                        }
                    )
                    await self._upgrade_finalizer.check(now_s)
                    await self._raise_replication_factors()
                    await self._spread_coordination_log()
            if now_s - balanced_s > node.config.leader_balance_ms / 1000:
                balanced_s = now_s
                await self._elect_preferred_leaders()

    def _resign(self) -> None:
        if self._term:
            event = "this broker is no longer the controller"
            if self._quorum.controller is None:
                self._node.cluster_logger.warning("control", event, category="cluster")
            else:
                self._node.cluster_logger.info("control", event)
            self._term = 0
            self._predecessor = (None, 0)
            self.failure_detector.clear()
            self._upgrade_finalizer.reset()
            self._node.time.on_step_down()
            self.leadership.on_step_down()

    def _suspect_on_election(self, now_s: float) -> None:
        """Shorten the timeout of brokers that are likely dead when this controller starts.

        A broker that this controller has heard from is exempt: it has come back, and has a lease
        from this controller.
        """
        for gone in self._quorum.transport.down_peers:
            record = self._node.state.brokers.get(gone)
            dead = record is not None and record.epoch == self._dead_epochs.get(gone)
            if dead and self.failure_detector.is_uncontacted(
                gone
            ):  # else it has registered again since
                self.failure_detector.suspect(gone, now_s)
        broker_id, former = self._predecessor
        if broker_id is None or not self.failure_detector.is_uncontacted(broker_id):
            return
        if self._quorum.no_confirmed_leader_between(former, self._term):
            # The predecessor was silent for an election timeout, and holds a controller's short
            # lease at most. If another controller had led between the two, that one could have
            # granted the predecessor an ordinary lease, which lasts longer.
            self.failure_detector.suspect(broker_id, now_s, self.leadership.own_lease_s)

    def _watch_removed(self, now_s: float) -> None:
        """Track how long each removed broker has been silent."""
        status = self._quorum.server.metrics().status
        away = {
            each
            for each in stale_members(self._node.state, status.membership)
            if not is_reachable(status, each)
        }
        self._silent_since_s = {each: self._silent_since_s.get(each, now_s) for each in away}

    async def _fence_dead(self, now_s: float) -> None:
        node = self._node
        for broker_id in self.failure_detector.expired_brokers(now_s):
            record = node.state.brokers.get(broker_id)
            if record is None or record.fenced or self._may_have_longer_lease(record, now_s):
                continue
            self.failure_detector.set_brokers(node.state.registrations, node.steady_s())
            if not self.failure_detector.end(broker_id, node.steady_s()):
                continue  # it sent a keepalive or re-registered meanwhile
            if record.leaving:
                event = "a broker has shut down"
                node.cluster_logger.info("fence", event, broker=broker_id, epoch=record.epoch)
            else:
                event = "a broker's registration has expired"
                node.cluster_logger.warning(
                    "fence", event, category="cluster", broker=broker_id, epoch=record.epoch
                )
            try:
                # Propose the fencing only in this term: a successor that received it later could
                # already have granted the broker a lease. A command in the log is safe, because a
                # successor applies it before granting leases.
                command = c.FenceBroker(broker_id, record.epoch)
                await self._quorum.propose(command, term=self._term)
            except RefusedError as error:
                self.failure_detector.cancel_fencing(broker_id, node.steady_s())
                self._log_failure(broker_id, error)
            except UncertainError as error:  # the fencing may still commit: grant no lease
                self._log_failure(broker_id, error)

    def _may_have_longer_lease(self, record: BrokerRecord, now_s: float) -> bool:
        """Whether a lease from an earlier controller may outlast this controller's timeout."""
        timeout_s = self._node.state.topic_defaults.timeout_s(record.broker_id)
        is_dead = self._dead_epochs.get(record.broker_id) == record.epoch
        return not is_dead and timeout_s > max(
            self.failure_detector.timeout_s, now_s - self._elected_s
        )

    def _log_failure(self, broker_id: int, error: BrokerError) -> None:
        self._node.cluster_logger.warning(
            "fence", str(error), category="cluster", broker=broker_id, sparse=True
        )

    async def _raise_replication_factors(self) -> None:
        """Raise the replication factor of topics that were created when the cluster was smaller."""
        node, quorum = self._node, self._quorum
        factor = node.settings.default_replication_factor()

        async def propose(command: c.SetReplicationFactor) -> None:
            with suppress(RefusedError, UncertainError):  # retried in the next round
                await quorum.propose(command)

        if commands := plan_factor_increases(node.state, quorum.membership.voters, factor):
            await asyncio.gather(*map(propose, commands[:_REPLICATION_CHANGES_MAX]))

    async def _spread_coordination_log(self) -> None:
        if command := plan_spreading(self._node.state):
            with suppress(RefusedError, UncertainError):  # retried in the next round
                await self._quorum.propose(command, term=self._term)
                event = "spreading the coordination log over hosts and racks"
                self._node.cluster_logger.info("control", event, partitions=len(command.moves))

    async def _elect_preferred_leaders(self) -> None:
        """Move leadership back to the preferred leaders that are in sync and reachable again."""
        broken = self.partial_failures.broken_routes()
        eligible = self._node.state.eligible_brokers - avoided_leaders(self._node.state, broken)
        due = tuple(
            (topic.name, number)
            for topic in self._node.state.topics.values()
            for number, record in enumerate(topic.partitions)
            if record.leader != record.replicas[0]
            and record.replicas[0] in eligible
            and record.replicas[0] in record.proven
            and not any((each, record.replicas[0]) in broken for each in record.in_sync)
        )
        if due:
            try:
                self.elections += await self._quorum.propose(c.ElectLeaders(due, unclean=False))
            except RefusedError, UncertainError:
                return  # retried in the next round
