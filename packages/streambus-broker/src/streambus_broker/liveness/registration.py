"""This broker's registration: it registers, sends keepalives, and leads within its lease.

Failures are retried. A permanent refusal, such as a duplicate node id, stops the broker with its
reason.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from dataclasses import replace
from typing import TYPE_CHECKING

from streambus_broker.config.features import Feature
from streambus_broker.controller import commands as c
from streambus_broker.controller.common_time import TimeRange
from streambus_broker.controller.describe import ACTIVE_STATES
from streambus_broker.controller.lease import CONTROLLER_LEASE_FRACTION, Lease
from streambus_broker.errors import BrokerError, RefusedError, UncertainError
from streambus_broker.jobs import wait_and_clear
from streambus_broker.liveness.control import REQUEST_TIMEOUT_S
from streambus_broker.liveness.losses import add_recovery_info
from streambus_broker.network.peers import PeerError
from streambus_protocol import (
    AlterMemberRequest,
    AlterMemberResponse,
    DescribeClusterRequest,
    DescribeClusterResponse,
    ErrorCode,
    KeepaliveRequest,
    KeepaliveResponse,
)
from streambus_raft.errors import StoppedError

if TYPE_CHECKING:
    from streambus_broker.controller.brokers import BrokerRecord
    from streambus_broker.liveness.control import ControllerService
    from streambus_broker.partitions.node import Node
    from streambus_broker.quorum.metadata import MetadataQuorum

_PAUSE_S = 0.05
_EARLY_SHARE = 0.6
"""A keepalive may be sent early, after this fraction of the usual interval."""
_DUPLICATE_TIMEOUTS = 4
"""How long registration is retried while the node id is in use, in broker timeouts.

The id may still belong to this broker's previous process.
"""


def _bootstrap_command(node: Node) -> c.FormCluster:
    cluster_id = node.environment.new_cluster_id or f"{node.random.getrandbits(88):022x}"
    return c.FormCluster(cluster_id, c.LEVEL_MAX)


class DuplicateBrokerError(BrokerError):
    """Another live broker has this node id; give each broker a unique id."""


class IncompatibleReleaseError(BrokerError):
    """Two brokers' releases have no metadata level in common; upgrade the older broker."""


class RemovedBrokerError(BrokerError):
    """This broker was removed from its cluster; empty its directory and have it join again.

    Attributes:
        broker_id: Its node id.
    """

    def __init__(self, broker_id: int) -> None:
        self.broker_id = broker_id
        super().__init__(
            f"broker {broker_id} was removed from this cluster; to add it again, empty its data"
            " directory and start it with --join, under this node id or another one"
        )


class Registration:
    """Keeps this broker registered, and renews its lease.

    Args:
        node: This broker.
        quorum: The metadata quorum.
        control: The controller role, active while this broker leads the metadata quorum.
        storage_id: The identity of its data directory.

    Attributes:
        lease: How long this broker may lead.
    """

    def __init__(
        self, node: Node, quorum: MetadataQuorum, control: ControllerService, storage_id: bytes
    ) -> None:
        self.lease = Lease()
        self._node = node
        self._quorum = quorum
        self._control = control
        self._storage_id = storage_id
        self._timeout_s = control.failure_detector.timeout_s
        self._refused_since_s: float | None = None
        self._next_check_s = 0.0
        self._has_had_lease = False
        self._wakeup = asyncio.Event()  # set when the quorum's leader changes
        self._earliest_keepalive_s = 0.0

    async def run(self) -> None:
        """Register this broker and keep renewing its lease, until cancelled.

        Raises:
            DuplicateBrokerError: Another broker has this node id.
            IncompatibleReleaseError: This broker has no metadata level in common with the cluster.
            RemovedBrokerError: This broker was removed from the cluster.
        """
        node = self._node
        if self._quorum.is_sole_voter and self._quorum.controller is None:
            # This broker elects itself in a moment. An earlier proposal would wait for a tick.
            await wait_and_clear(self._wakeup, _PAUSE_S)
        while True:
            is_removed = node.state.removed.get(node.config.node_id) == self._storage_id
            if is_removed or self._quorum.transport.was_removed:
                raise RemovedBrokerError(node.config.node_id)
            if self._quorum.is_controller:
                # Needed even while unregistered: other brokers depend on this controller's leases.
                self._renew_own_lease(await self._control.confirm_leadership())
            if node.registration is None and not node.closing and not self._storage_failed():
                await self._try_to_register()
                continue
            if self._has_unpublished_listeners() or self._has_unpublished_host_id():
                await self._reregister()
            await self._keepalive()
            pause_s = self._control.keepalive_s
            self._earliest_keepalive_s = node.loop.time() + pause_s * _EARLY_SHARE
            if self._control.is_only_broker:
                pause_s = self._timeout_s / 4
            await wait_and_clear(self._wakeup, pause_s)

    def send_if_due(self) -> None:
        """Renew the lease early; called whenever Raft messages arrive.

        A keepalive that is nearly due is sent now, so an idle broker wakes up only once. The
        controller renews its short lease at once: on a busy broker, `run` could be too late.
        """
        self._renew_own_lease(self._control.confirm_by_heartbeats())
        if self._node.loop.time() >= self._earliest_keepalive_s:
            self._wakeup.set()

    async def _try_to_register(self) -> None:
        """Try once to register, and back off on a failure; permanent errors raise as in `run`."""
        try:
            await self._register()
            self._refused_since_s = None
            return
        except RefusedError as error:
            if error.code == ErrorCode.UNKNOWN_BROKER:
                raise RemovedBrokerError(self._node.config.node_id) from error
            if error.code == ErrorCode.UNSUPPORTED_VERSION:
                raise IncompatibleReleaseError(error.detail) from error
            if error.code == ErrorCode.DUPLICATE_BROKER:
                self._on_duplicate_id(error.detail)
            elif error.code == ErrorCode.NO_QUORUM:
                await self._query_peers()
        except UncertainError:
            await self._query_peers()
        await asyncio.sleep(_PAUSE_S)

    def _on_duplicate_id(self, detail: str) -> None:
        """Tolerate a duplicate node id for a while: it may be this broker's previous process.

        Raises:
            DuplicateBrokerError: The duplicate has outlasted `_DUPLICATE_TIMEOUTS` timeouts.
        """
        now_s = self._node.steady_s()
        if self._refused_since_s is None:
            self._refused_since_s = now_s
            self._node.cluster_logger.warning("register", f"cannot register yet: {detail}")
        if now_s - self._refused_since_s > self._timeout_s * _DUPLICATE_TIMEOUTS:
            raise DuplicateBrokerError(detail)

    async def _query_peers(self) -> None:
        """Ask the other brokers whether this broker was removed, or its id is used by another.

        The metadata quorum may have replaced or removed this broker while it was offline. The
        broker cannot learn that from Raft: it receives no more entries, and its proposals reach no
        leader.

        Raises:
            DuplicateBrokerError: The cluster has another live broker with this id.
            RemovedBrokerError: This broker was removed.
        """
        node = self._node
        for link in self._quorum.transport.connections():
            try:
                response = await link.request(
                    DescribeClusterRequest(), DescribeClusterResponse, REQUEST_TIMEOUT_S
                )
            except PeerError:
                continue
            if self._was_removed(response):
                raise RemovedBrokerError(node.config.node_id)
            if response.controller < 0:
                continue
            self._find_controller(response)
            node_id, address = node.config.node_id, node.advertised
            own = {address, *(each[1:3] for each in node.listeners)}
            for each in response.members:
                alive = each.broker_id == node_id and each.state in ACTIVE_STATES
                if alive and (each.host, each.port) not in own and not self._quorum.is_local:
                    self._on_duplicate_id(
                        f"broker {node_id} is already here, at {each.host}:{each.port};"
                        " give each broker a node id and a data directory of its own"
                    )
                    return
                if each.broker_id == node_id and not alive and (each.host, each.port) != address:
                    await self._announce_address(response.controller)
            break
        self._refused_since_s = None

    def _find_controller(self, found: DescribeClusterResponse) -> None:
        """Learn the address of a controller that joined or moved while this broker was offline.

        The address is in the metadata log, but the controller replicates that log only after this
        broker has responded to it, which requires the address.
        """
        known = self._node.state.brokers.get(found.controller)
        for each in found.members:
            if each.broker_id == found.controller and (known is None or each.epoch > known.epoch):
                self._quorum.transport.learn_peer(
                    each.broker_id, (each.host, each.port), each.epoch
                )

    async def _announce_address(self, controller: int) -> None:
        """Send this broker's new address to the controller, which needs it for registration."""
        request = AlterMemberRequest("moved", self._node.config.node_id, *self._node.advertised)
        with contextlib.suppress(PeerError):
            await self._quorum.transport.request(
                controller, request, AlterMemberResponse, REQUEST_TIMEOUT_S
            )

    def own_record(self) -> BrokerRecord | None:
        """This broker's record, if it registered with this data directory; else None."""
        record = self._node.state.brokers.get(self._node.config.node_id)
        return None if record is None or record.storage_id != self._storage_id else record

    def _was_removed(self, found: DescribeClusterResponse) -> bool:
        """Whether the cluster has removed this broker since it registered with this directory.

        Another broker's response (``found``) is trusted only if the other broker has applied the
        metadata at least up to that registration. A broker that has never registered is new, not
        removed.
        """
        node_id = self._node.config.node_id
        record = self.own_record()
        return (
            record is not None
            and found.error == 0
            and found.cluster_id == self._node.state.cluster.cluster_id
            and found.applied >= record.epoch
            and all(each.broker_id != node_id for each in found.members)
        )

    def _storage_failed(self) -> bool:
        """Whether the data tree has failed or the metadata log is full."""
        return self._node.storage.is_final or self._quorum.full is not None

    def _withholds_keepalives(self) -> bool:
        """Whether this broker lets its registration expire, because its storage has failed.

        No other host could replace the only one, so that keeps serving reads from a failed data
        tree. A broker with a full metadata log would miss changes of leaders and permissions.
        """
        quorum = self._quorum
        return quorum.full is not None or (self._node.storage.is_final and not quorum.is_only_host)

    def _has_unpublished_listeners(self) -> bool:
        """Whether this broker registered before the cluster's level allowed named listeners."""
        node, me = self._node, self._node.registration
        if me is None or me.listeners == node.listeners or node.closing or self._storage_failed():
            return False
        return node.state.cluster.level >= Feature.LISTENERS.level

    def _has_unpublished_host_id(self) -> bool:
        """Whether this broker registered before the cluster's level allowed a host id."""
        node, me = self._node, self._node.registration
        if me is None or me.host_id or not node.config.host_id:
            return False
        is_supported = node.state.cluster.level >= Feature.FAILURE_DOMAINS.level
        return is_supported and not (node.closing or self._storage_failed())

    async def _cluster_supports(self, feature: Feature) -> bool:
        """Whether the cluster has a feature's level, which the local metadata may not show yet."""
        node = self._node
        if not node.state.cluster.cluster_id:
            await self._quorum.propose(_bootstrap_command(node))
        elif node.state.cluster.level < feature.level and not await self._quorum.catch_up(
            REQUEST_TIMEOUT_S
        ):
            raise RefusedError(ErrorCode.NO_QUORUM, "the cluster's level is not known yet")
        return node.state.cluster.level >= feature.level

    async def _add_listeners(self, command: c.RegisterBroker) -> c.RegisterBroker:
        """Add the listeners to a registration, if the cluster's level allows them.

        Otherwise the only address has to be the default listener's, because clients get it too.
        """
        node, level = self._node, Feature.LISTENERS.level
        if await self._cluster_supports(Feature.LISTENERS):
            return replace(command, listeners=node.listeners)
        if node.config.listeners:
            node.cluster_logger.warning(
                "register",
                f"other brokers learn of this broker's listeners only at cluster level {level}:"
                " run `streambus cluster upgrade --finalize`",
                sparse=True,
            )
        _, host, port, _ = node.listeners[0]
        return replace(command, host=host, port=port)

    async def _register(self) -> None:
        node, quorum = self._node, self._quorum
        host, port = node.advertised
        rack = node.config.rack or None
        command = c.RegisterBroker(
            node.config.node_id,
            node.incarnation,
            self._storage_id,
            host,
            port,
            rack,
            c.LEVEL_MIN,
            c.LEVEL_MAX,
            quorum.is_local,
            *node.kafka_advertised,
        )
        command = await add_recovery_info(node, quorum, command)
        if node.listeners:
            command = await self._add_listeners(command)
        if node.config.host_id and await self._cluster_supports(Feature.FAILURE_DOMAINS):
            command = replace(command, host_id=node.config.host_id)
        bootstrap: list[c.Command] = []
        if not node.state.cluster.cluster_id:
            bootstrap.append(_bootstrap_command(node))
        # Proposed together, they share one write to the disk.
        *_, epoch = await asyncio.gather(*map(quorum.propose, [*bootstrap, command]))
        quorum.vote_floor.lift()
        quorum.store_cluster_id()
        quorum.update_peer_addresses()
        node.cluster_logger.info("register", "broker registered", epoch=epoch)
        # At level 2, a registration cannot include the directory's new stamp.
        if command.is_older_copy or node.state.cluster.level == Feature.LOSS_REPORTS.level:
            node.stamps.pause_fetching(*node.replicas)

    async def _keepalive(self) -> None:
        node, quorum = self._node, self._quorum
        me = node.registration
        if me is None or quorum.is_controller or self._withholds_keepalives():
            return
        link = quorum.transport.link(quorum.controller or -1)
        if link is None:
            await self._check_if_isolated()
            return
        time = node.time.report()
        request = KeepaliveRequest(
            me.broker_id, me.epoch, me.incarnation, node.state.index, time.time_ms,
            *self._control.partial_failures.own_report(), time.earliest_ms, time.latest_ms,
        )  # fmt: skip
        requested_s = node.steady_s()
        try:
            response = await link.request(request, KeepaliveResponse, REQUEST_TIMEOUT_S)
        except PeerError:
            # Either the controller is down, and the quorum will elect another, or the connection
            # died silently. Reconnect.
            link.close()
            return
        if response.wants_sync:
            self._control.partial_failures.time_a_sync()
        if not response.error and node.registration is me:
            bounds = response.earliest_ms, response.latest_ms
            node.time.adopt(TimeRange(response.time_ms, *bounds, response.is_time_confirmed))
            has_lease = response.lease_ms >= 0  # an older controller sends no lease duration
            lease_s = min(response.lease_ms / 1000 if has_lease else math.inf, self._lease_s_max)
            # Ignore the grant if this broker has become the controller meanwhile: its successor
            # would not wait for a lease that long.
            self._extend_lease(requested_s, 0.0 if quorum.controller == me.broker_id else lease_s)
        if response.error == ErrorCode.STALE_BROKER_EPOCH and node.registration is me:
            self.lease.revoke()
            node.leads_until_s = self.lease.until_s
            await asyncio.sleep(_PAUSE_S)  # the fencing is not applied here yet
            if node.registration is me and not self._storage_failed():
                await self._reregister()

    async def _check_if_isolated(self) -> None:
        """While no controller can be reached, ask the others periodically: see `_query_peers`.

        A broker that was removed while it was cut off would otherwise consider itself registered
        forever.
        """
        now_s = self._node.steady_s()
        if now_s >= self._next_check_s and self._node.is_lease_expired():
            self._next_check_s = now_s + self._timeout_s
            await self._query_peers()

    @property
    def _lease_s_max(self) -> float:
        """The longest safe lease: any future controller waits this long before fencing."""
        reported_s = self._node.state.topic_defaults.timeout_s(self._node.config.node_id)
        return min(self._timeout_s, reported_s or math.inf)

    def _extend_lease(self, requested_s: float, lasts_s: float) -> None:
        now_s = self._node.steady_s()
        had_expired = self._has_had_lease and not self.lease.is_valid(now_s)
        self.lease.renew(requested_s, lasts_s)
        if self.lease.is_valid(now_s):
            self._has_had_lease = True
            self._node.lease_lapses += had_expired
        self._node.leads_until_s = self.lease.until_s

    def _renew_own_lease(self, confirmed_s: float | None) -> None:
        """As the controller, renew this broker's own lease by a majority's confirmation.

        A controller whose data tree has failed stays the controller, because it can still write
        metadata. But `_withholds_keepalives` applies to it as to any other broker.
        """
        node, control = self._node, self._control
        if confirmed_s is None:
            return
        is_alive = node.registration is not None and not self._withholds_keepalives()
        has_contact = is_alive and control.failure_detector.record_keepalive(
            node.config.node_id, confirmed_s
        )
        if self._quorum.is_sole_voter:
            self._extend_lease(confirmed_s, math.inf)  # no other broker could lead
        elif has_contact:
            self._extend_lease(confirmed_s, self._lease_s_max * CONTROLLER_LEASE_FRACTION)

    def before_second_voter(self) -> None:
        """Replace a sole voter's unlimited lease by a finite one before a second voter is added."""
        self.lease.shorten(self._node.steady_s(), self._control.leadership.own_lease_s)
        self._node.leads_until_s = self.lease.until_s
        self._wakeup.set()  # to renew the lease in time

    async def watch_leadership(self) -> None:
        """React to every change of the controller, until cancelled.

        A new controller shortens its own lease, and cannot fence brokers until a majority has
        confirmed that lease. Every other broker sends the new controller a keepalive.
        """
        node = self._node
        with contextlib.suppress(StoppedError):  # `Broker` handles a stopped Raft server
            async with contextlib.aclosing(self._quorum.server.watch_leadership()) as changes:
                async for leadership in changes:
                    if leadership.is_leader and not self._quorum.is_sole_voter:
                        self.lease.shorten(node.steady_s(), self._control.leadership.own_lease_s)
                        node.leads_until_s = self.lease.until_s
                    if leadership.leader is not None:
                        self._wakeup.set()
                        self._control.check_now()

    async def _reregister(self) -> None:
        try:
            await self._register()
        except RefusedError, UncertainError:
            return  # the next round tries again

    async def leave(self) -> None:
        """Transfer leadership before a shutdown; give up if the quorum does not respond."""
        me = self._node.registration
        if me is None or not self._quorum.has_quorum:
            return
        try:
            async with asyncio.timeout(self._timeout_s * 2):
                await self._quorum.propose(c.LeaveBroker(me.broker_id, me.epoch))
        except (RefusedError, UncertainError, TimeoutError) as error:
            why = str(error) or "the metadata quorum has not responded in time"
            self._node.cluster_logger.info("leave", f"leadership could not be transferred: {why}")
