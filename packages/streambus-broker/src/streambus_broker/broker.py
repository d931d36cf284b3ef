"""The broker lifecycle: open the data directory, start the parts, serve, shut down.

`Broker` is an async context manager; inside it the broker serves on its data port. It can run on
any asyncio event loop, real or simulated: files, scheduler, clock and randomness come in through
`Environment`. Every broker belongs to a cluster, even if it is the only member.
"""

from __future__ import annotations

import asyncio
import contextlib
from functools import partial
from typing import TYPE_CHECKING, Any, Self, TextIO

import anyio

from streambus_broker._compat import BrokerAliases
from streambus_broker.backup.coordinator import BackupCoordinator
from streambus_broker.clocks import monotonic, perf_counter
from streambus_broker.config.addresses import OFF, split_address
from streambus_broker.config.advertised import check_advertised, is_certified, resolve_advertised
from streambus_broker.config.listeners import DEFAULT, KAFKA
from streambus_broker.controller.commands import DeleteTopic
from streambus_broker.controller.settings_resolver import SettingsResolver
from streambus_broker.controller.slow_disks import CHECK_INTERVAL_S as DISKS_CHECK_S
from streambus_broker.controller.state import ClusterState
from streambus_broker.coordinators.end_offsets import LAG_REFRESH_INTERVAL_S, LagTracker
from streambus_broker.coordinators.service import CHECK_INTERVAL_S as COORDINATE_S
from streambus_broker.coordinators.service import EXPIRE_S, CoordinatorService
from streambus_broker.coordinators.txn.hanging import CHECK_S as HANGING_S
from streambus_broker.coordinators.txn.hanging import HangingTransactions
from streambus_broker.coordinators.unused_settings import SETTINGS_CHECK_S, UnusedSettings
from streambus_broker.data_directory import DataDirectory
from streambus_broker.environment import Environment, steady_clock_s
from streambus_broker.errors import DataDirectoryError, RefusedError, StoredStateError
from streambus_broker.http.api_counters import ApiCounters
from streambus_broker.http.history import History
from streambus_broker.imports import import_serially
from streambus_broker.jobs import Jobs, wait_and_clear
from streambus_broker.kafka.frontend import KafkaFrontend
from streambus_broker.liveness.control import ControllerService
from streambus_broker.liveness.defaults_reporter import REPORT_S, DefaultsReporter
from streambus_broker.liveness.log_comparison import CHECK_INTERVAL_S as COMPARE_S
from streambus_broker.liveness.log_comparison import LogComparison
from streambus_broker.liveness.losses import write_clean_shutdown
from streambus_broker.liveness.outage import CHECK_INTERVAL_S as OUTAGE_CHECK_S
from streambus_broker.liveness.outage import OutageLogger, outage_reason
from streambus_broker.liveness.registration import (
    IncompatibleReleaseError,
    Registration,
    RemovedBrokerError,
)
from streambus_broker.liveness.shortened_retention import ShortenedRetention
from streambus_broker.liveness.storage_watch import CHECK_INTERVAL_S, StorageWatch
from streambus_broker.liveness.stored_time import StoredTime
from streambus_broker.liveness.unclean_elections import UNCLEAN_CHECK_S, UncleanElections
from streambus_broker.log.store import LogStore
from streambus_broker.network.listener import bind
from streambus_broker.network.read_budget import ReadBudget
from streambus_broker.network.server import DataServer
from streambus_broker.partitions.compaction_scheduler import Compactor
from streambus_broker.partitions.fetch_sessions import FetchSessions
from streambus_broker.partitions.fetcher import Fetchers
from streambus_broker.partitions.housekeeping import CHECKPOINT_S, Housekeeping
from streambus_broker.partitions.isr_shrink_expand import CHECK_S, IsrUpdater
from streambus_broker.partitions.lifetimes import PartitionLifetimes
from streambus_broker.partitions.node import Node
from streambus_broker.partitions.readiness import prepare_log
from streambus_broker.partitions.roles import ReplicaRoles
from streambus_broker.partitions.stamps import CHECK_INTERVAL_S as STAMP_S
from streambus_broker.quorum.bootstrap import discover_quorum
from streambus_broker.quorum.directory_check import identify, inspect
from streambus_broker.quorum.identity import mark_corrupt, record_repair, store_identity
from streambus_broker.quorum.join import join_quorum, leave_quorum, seed_addresses
from streambus_broker.quorum.metadata import MetadataQuorum
from streambus_broker.quorum.raft_log import LogGapError
from streambus_broker.quorum.secured import check_open_start, mark_secured
from streambus_broker.requests import security_setup, table
from streambus_broker.requests.links import LinksApi
from streambus_broker.requests.logins import Authenticator
from streambus_broker.requests.lookup import LookupApi
from streambus_broker.requests.meters import Meters
from streambus_broker.requests.pipeline import Pipeline
from streambus_broker.requests.queues import ACTIVATE_S, QueuesApi
from streambus_broker.requests.tracing import select_exporters, trace_requests
from streambus_broker.schemas.registry import Registry
from streambus_broker.scrubbing.scrubber import Scrubber, scrub
from streambus_broker.security.loader import load_credentials
from streambus_broker.status.reporter import StatusReporter
from streambus_broker.status.stalls import CHECK_INTERVAL_S as STALLS_S
from streambus_broker.status.stalls import StallDetector
from streambus_broker.system import check_event_loop, prepare_process
from streambus_broker.telemetry.health import HealthInputs, evaluate_health
from streambus_broker.telemetry.lag import LoopLag
from streambus_broker.telemetry.logs import Logger, LogSink
from streambus_broker.tiering.loader import TieringLoader
from streambus_raft.errors import QuarantinedError, RaftError, StoppedError, StorageFullError
from streambus_raft.errors import StorageError as RaftStorageError
from streambus_storage import CorruptionError, DiskFullError, StorageError

if TYPE_CHECKING:
    import socket
    from collections.abc import Callable, Coroutine, Iterator, Mapping
    from types import TracebackType

    from streambus_broker.config.broker import BrokerConfig
    from streambus_broker.network.connection import ApiStats
    from streambus_broker.partitions.interfaces import MetadataSubscriber
    from streambus_broker.security.credentials import Credentials
    from streambus_broker.telemetry.health import Health
    from streambus_storage import LSMTree

_POLL_S = 0.005
_HTTP_DELAY_S = 0.25
_SHUTDOWN_GRACE_S = 0.05


async def _poll_until(holds: Callable[[], bool]) -> None:
    """Poll until ``holds()`` returns true; for one-time waits that do not justify an event."""
    while not holds():  # noqa: ASYNC110 - an event would cost every request
        await asyncio.sleep(_POLL_S)


class Broker(BrokerAliases):
    """One broker: ``async with Broker(config) as broker: ... broker.address ...``.

    Args:
        config: The broker's configuration.
        doors: The clocks, randomness, files and threads; the real ones by default.
        log_stream: Where JSON log lines go; None disables logging.

    Attributes:
        address: ``host:port`` for clients.
        listener_addresses: The bound ``host:port`` of each entry of ``listeners``, by name.
        kafka_address: ``host:port`` for Kafka's clients: `address`, unless they have a separate
            port. None if they are not served.
        http_address: ``host:port`` for health and metrics; None if that listener is disabled.
        node: The partitions that this broker holds.
        quorum: The metadata quorum.
        registration: This broker's registration with the controller, and its lease.
        control: Performs the controller's duties while this broker is the controller.
        pipeline: The stages that every request passes.
        handlers: The request handlers that expose counters to other components.
        logins: Authenticates clients, in every protocol.
        schemas: The schema registry.
        conductor: The backup coordinator.
        links: The service that runs links between clusters.
        queues: The queues on the partitions that this broker leads.
        lookups: Lookups by key, and the index that serves them.
        tiering: Tiered storage, which is loaded once the cluster has a store.
        status: Supplies this broker's part of the cluster health report.
        jobs: The background work.
        history: Samples of the broker's recent activity.
        http_counters: The activity of the HTTP API for records.
        call_supervisor: Calls the supervisor of the host's processes; None without one.
        failed: Set when the broker cannot continue and must be stopped.
        failure: The error that set `failed`, or None.

    Raises:
        ConfigError: The address to advertise to clients is unusable (on entering).
        DataDirectoryError: The data directory is in use, damaged, of an unknown format or not
            writable (on entering).
        AddressInUseError: A port cannot be bound (on entering).
        CredentialsError: The broker has certificates that cannot be used (on entering).
        JoinError: The cluster to join does not respond, or refuses the token (on entering).
        NoClusterError: A new broker has no cluster configured (on entering).
    """

    node: Node
    quorum: MetadataQuorum
    registration: Registration
    control: ControllerService
    pipeline: Pipeline
    handlers: table.Handlers
    coordinators: CoordinatorService
    ends: LagTracker
    logins: Authenticator
    schemas: Registry
    conductor: BackupCoordinator
    links: LinksApi
    queues: QueuesApi
    lookups: LookupApi
    tiering: TieringLoader
    status: StatusReporter
    history: History
    scrubber: Scrubber | None = None
    data_tree: LSMTree
    meta_tree: LSMTree

    def __init__(
        self,
        config: BrokerConfig,
        *,
        doors: Environment | None = None,
        log_stream: TextIO | None = None,
    ) -> None:
        self.config = config
        self.address = ""
        self.listener_addresses: dict[str, str] = {}
        self.http_address: str | None = None
        self.kafka_address: str | None = None
        self.http_counters = ApiCounters()
        self.failure: Exception | None = None
        self.failed = asyncio.Event()
        self.serving = False
        self.started_s = self._started_steady_s = 0.0
        self._environment = doors or Environment(steady_s=steady_clock_s)
        self.call_supervisor = self._environment.call_supervisor
        self.lag = LoopLag(self._environment.steady_s or monotonic)
        self._directory = DataDirectory(config, self._environment)
        self._sink = LogSink(log_stream, self._environment.clock_ms)
        self._logger = self.logger("broker")
        self.jobs = Jobs(self._logger, self._fail)
        self._security_remarks: tuple[str, ...] = ()
        self._stack: contextlib.AsyncExitStack
        self._housekeeping: Housekeeping

    # --- life ----------------------------------------------------------------------------------

    async def __aenter__(self) -> Self:
        is_simulated = self._environment.scheduler is not None
        prepare_process(self.config, is_dedicated=False, is_simulated=is_simulated)
        check_event_loop(asyncio.get_running_loop())
        async with contextlib.AsyncExitStack() as stack:
            await self._open(stack)
            self._stack = stack.pop_all()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> bool | None:
        if kind is GeneratorExit:  # the event loop closed first
            return None
        with anyio.CancelScope(shield=True):
            left_s = await self._serve_waiting_requests(self.config.shutdown_timeout_ms / 1000)
            await self._transfer_leaderships()
            await self._drain(left_s)
        if error is None or isinstance(error, asyncio.CancelledError):
            return await self._stack.__aexit__(kind, error, trace)
        await self._stack.aclose()  # a task group would wrap the block's own error
        return None

    async def _open(self, stack: contextlib.AsyncExitStack) -> None:
        config = self.config
        began_s = perf_counter()
        check_advertised(config)
        exporters = select_exporters(config, self._logger)
        self._directory.check_process_count()
        self._directory.make()
        await inspect(self._directory, config)
        self._directory.renew_reserve()
        await self._open_trees(stack)
        server = DataServer(config, self.logger("network"))
        if config.token:
            from streambus_broker.quorum.enrollment import enrol  # ssl is slow to import

            await enrol(config, self._logger)
        server.credentials = load_credentials(config)
        if server.credentials is not None:
            server.audit = audit = self._directory.open_audit(self.logger("broker"))
            stack.callback(audit.close)
        else:
            self._check_open_start()
        server.is_simulated = self._environment.scheduler is not None
        if not server.is_simulated:  # busy waiting is useless under virtual time
            server.enable_busy_poll()
        with self._directory.errors(), self._translate_raft_errors():
            await self._create_components(server)
        stack.callback(self.schemas.close)
        stack.callback(self.tiering.close)
        stack.callback(self.lookups.close)
        kafka = KafkaFrontend(
            self.node,
            self.pipeline,
            self.coordinators,
            self.queues,
            produce=self.handlers.produce,
            propose=self.quorum.propose,
            jobs=self.jobs,
        )
        stack.callback(kafka.close)
        self.started_s = monotonic()
        self._started_steady_s = self.node.steady_s()
        stack.callback(server.stop_listening)
        await self._listen(server, kafka)
        listener = None
        if config.http not in ("", OFF):
            listener, self.http_address = bind(config.http, "http")
            stack.callback(listener.close)
        self._data_server = server
        self._http_listener = listener
        await stack.enter_async_context(self.jobs)
        self.serving = True
        with self._translate_raft_errors():
            await stack.enter_async_context(self.quorum.running())
        stack.push_async_callback(self.node.fetchers.stop)
        with self._directory.errors():  # the scrubber reads tables that nothing has read before
            self._start_jobs()
        if self.quorum.is_sole_voter:  # no other broker is needed, so wait until ready
            await self.jobs.wait_until(self._is_startup_done)
            if isinstance(self.failure, DataDirectoryError):  # replay found corruption
                raise self.failure
        self._logger.info(
            "start",
            "broker started",
            address=self.address,
            node_id=config.node_id,
            cluster_id=self.node.state.cluster.cluster_id,
            partitions=len(self.node.logs),
            took_ms=round((perf_counter() - began_s) * 1000, 1),
        )
        if config.has_kafka_port:
            kafka.start()
        self.history.start(self.jobs)
        if listener is not None:
            self.start_http(listener)
        if exporters:
            self.jobs.supervise(
                "tracing", lambda: trace_requests(server, self.pipeline, config.node_id, exporters)
            )

    def _check_open_start(self) -> None:
        """Refuse, or warn, if a directory that has run secured starts without certificates."""
        with self._directory.errors():
            warning = check_open_start(self.meta_tree, self._directory, self.config)
        if warning is not None:
            self._logger.warning("start", warning)
            self._security_remarks = (warning,)

    async def _open_trees(self, stack: contextlib.AsyncExitStack) -> None:
        """Open the metadata tree and the data tree concurrently.

        Opening an LSM tree waits for disk syncs: seven of them if the tree is new.
        """
        loop, directory = asyncio.get_running_loop(), self._directory
        opening = loop.run_in_executor(None, directory.open_data)
        try:
            self.meta_tree = directory.open_meta()
            stack.callback(self._close_tree, self.meta_tree)
        finally:
            self.data_tree = await opening
            stack.callback(self._close_tree, self.data_tree)
        for tail in (*self.meta_tree.recovery.torn, *self.data_tree.recovery.torn):
            event = "dropped the incomplete end of a write-ahead log"
            self._logger.warning("start", event, category="storage", **tail._asdict())

    def _close_tree(self, tree: LSMTree) -> None:
        try:
            tree.close()
        except DiskFullError as error:  # the WAL is synced; only its length is not in the manifest
            event = f"the disk is full, so the next start will run crash recovery: {error}"
            self._logger.warning("stop", event, category="storage")

    async def _listen(self, server: DataServer, kafka: KafkaFrontend) -> None:
        """Open the listeners, and decide which addresses to register."""
        config, node = self.config, self.node
        bound = await server.listen()
        advertised = resolve_advertised(config, bound)
        self.address, self.listener_addresses = bound.pop(DEFAULT), bound
        for_peers = config.inter_broker_listener.lower() or DEFAULT
        node.advertised = advertised[for_peers]
        if bound or (config.has_kafka_port and not config.shares_ports):  # otherwise implied
            node.listeners = tuple(
                (name, *address, config.shares_ports) for name, address in advertised.items()
            )
        if config.has_kafka_port:
            connect = kafka.load()
            self.kafka_address = await server.open_port(config.kafka_listen, KAFKA, connect)
            node.kafka_advertised = split_address(config.kafka_advertise or self.kafka_address)
            advertised = advertised | {KAFKA: node.kafka_advertised}
        elif config.shares_ports:
            self.kafka_address, node.kafka_advertised = self.address, advertised[DEFAULT]
        if server.credentials is not None:
            # Peers verify the node id, not the host.
            hosts = {name: host for name, (host, _) in advertised.items() if name != for_peers}
            self._check_hosts(server.credentials, hosts)

    def _check_hosts(self, credentials: Credentials, hosts: dict[str, str]) -> None:
        """Warn of the listeners whose advertised host is not in the certificate that they show."""
        server = credentials.server
        for name, host in sorted(hosts.items()):
            if server is not None and name in server.listeners:
                server.advertised.append(host)
                certified, remedy = server.hosts, "to server_certificate"
            elif name in self.listener_addresses:
                certified, remedy = credentials.hosts, "with your CA or `streambus security issue`"
            else:
                continue
            if not is_certified(host, certified):
                self._logger.warning(
                    "start",
                    f"TLS clients of listener {name} will refuse this broker: its certificate lacks"
                    f" {host}; add the host {remedy}",
                )
        if server is not None and not server.advertised:
            self._logger.info(
                "start",
                "only the HTTP port can present server_certificate; clients need a listener"
                " besides the one that brokers connect to",
            )

    async def _create_components(self, server: DataServer) -> None:
        """Create the broker's stateful components, and the request pipeline that calls them."""
        config, random = self.config, self._environment.random
        identity = identify(
            self.meta_tree, self.data_tree, self._directory, config, random, self._logger
        )
        origin = await discover_quorum(config, identity, random, server.credentials, self._logger)
        store_identity(self.meta_tree, self.data_tree, identity, origin.group, origin.founders)
        if server.credentials is not None:
            mark_secured(self.meta_tree)
        scrubbed_ms = max(1, self._environment.clock_ms() - max(0, config.scrub_interval_ms))
        record_repair(self.meta_tree, self.data_tree, self._directory.damaged_files(), scrubbed_ms)
        state = ClusterState()
        loop = asyncio.get_running_loop()
        work_s = server.pacer.work_s = self._environment.work_s
        reads = server.pacer.reads = ReadBudget(
            work_s or self._environment.steady_s or loop.time, loop.call_soon
        )
        store = LogStore(self.data_tree, config.data_dir, config.tail_cache_bytes, reads)
        subscribers: list[MetadataSubscriber] = []  # complete before the quorum runs
        self.node = node = Node(
            config,
            state,
            store,
            server,
            self._environment,
            self.logger,
            self._on_corruption,
            settings=SettingsResolver(config, state, lambda: len(self.quorum.membership.voters)),
            roles=lambda node: ReplicaRoles(
                node, subscribers, prepare_log, lambda ids: self.queues.on_dropped(ids)
            ),
            leader_side=FetchSessions,
            follower_side=Fetchers,
            wake_jobs=self.jobs.wake_all,
        )
        self._stored_time = StoredTime(node, self.meta_tree)
        self._shortened_retention = ShortenedRetention(node, self.meta_tree)
        server.steady_s, server.is_caught_up = node.steady_s, lambda: node.is_caught_up
        self.quorum = quorum = MetadataQuorum(
            node, origin, tree=self.meta_tree, gone=lambda peer: self.control.on_broker_down(peer)
        )
        server.admission.peers = quorum.transport.peer_ips
        quorum.machine.broken = self._on_metadata_failure
        quorum.transport.on_superseded = lambda error: self._fail(self._directory.superseded(error))
        self.control = control = ControllerService(node, quorum)
        self.registration = Registration(node, quorum, control, identity.storage_id)
        quorum.before_add_voter = self.registration.before_second_voter
        quorum.transport.on_activity = self.registration.send_if_due
        self.coordinators = CoordinatorService(node, quorum.transport)
        self.handlers = table.make_handlers(node, self.coordinators)
        self.ends = LagTracker(node, self.coordinators, quorum.transport)
        self.logins = Authenticator(node, self.logger("network"))
        self.schemas = Registry(node, quorum)
        self.conductor = BackupCoordinator(
            node, quorum, self.coordinators.commit_gate, self._environment.object_store
        )
        self.links = LinksApi(node, quorum, self.coordinators, self.schemas, self._environment)
        self.queues = QueuesApi(node, quorum, self.coordinators, self.jobs)
        self.lookups = LookupApi(node, quorum, self._directory, self.jobs, self.logger("storage"))
        self.tiering = TieringLoader(node, quorum, self.jobs, self._environment)
        self._hanging = HangingTransactions(node, self.coordinators, quorum.transport)
        self.history = History(self)
        self.status = StatusReporter(
            node,
            quorum,
            StallDetector(node, self.coordinators, self._hanging),
            self.health,
            self.queues.health_statuses,
            self.tiering,
            lambda: self.conductor.history_records,
            self._shortened_retention.details,
            self.history.activity,
            self.lookups.conditions,
        )
        rows = (
            *table.record_rows(node, quorum, self.handlers),
            *table.topic_rows(node, quorum, self.schemas),
            *table.group_rows(node, quorum, self.coordinators, self.jobs),
            *table.transaction_rows(node, self.coordinators),
            *table.operator_rows(node, quorum, self.status),
            *table.security_rows(node, quorum, self.logins),
            *table.replication_rows(node, quorum, control),
            *table.backup_rows(node, quorum, self.conductor),
            *table.tier_rows(node, quorum, self.tiering),
            *table.link_rows(self.links),
            *table.queue_rows(self.queues),
            *table.lookup_rows(self.lookups),
        )
        self.pipeline = Pipeline(server, node.state, rows)
        self.handlers.produce.pipeline = self.pipeline
        lease_s = node.config.broker_timeout_ms / 1000
        self.pipeline.confirm_majority = partial(quorum.confirm_majority, lease_s)
        security_setup.install_authorizer(node, quorum, self.pipeline)
        subscribers += (
            lambda _changes: self.jobs.wake_all(),
            self.tiering.on_metadata,
            self.lookups.on_metadata,
            partial(security_setup.apply_credentials, node, self.logins),
            partial(security_setup.apply_rules, node, self.pipeline, Meters(state)),
        )

    def _start_jobs(self) -> None:
        """Start the background jobs."""
        node, quorum, control = self.node, self.quorum, self.control
        jobs = self.jobs
        housekeeping = Housekeeping(node, self.logger("retention"), quorum.server.take_snapshot)
        self._housekeeping = housekeeping
        compactor = Compactor(node, self.logger("retention"))
        in_sync = IsrUpdater(node, quorum.propose)
        storage = StorageWatch(node, quorum, self.data_tree, self.meta_tree)
        self.scrubber = scrub(
            jobs, node, quorum, self.meta_tree, self._environment.aside, self.logger
        )
        quorum.update_peer_addresses()
        if seed_addresses(self.config, quorum):
            joining = join_quorum(self.node, self.quorum, self.registration.own_record)
            jobs.spawn(self._run_membership_task(joining))
        jobs.spawn(self._run_membership_task(self.registration.run()))
        jobs.spawn(self._watch_metadata_log())
        jobs.supervise("watch_connections", node.server.enforce_timeouts)
        jobs.supervise(
            "watch_loop", lambda: self.lag.watch(lambda: node.server.bytes_in, self._sink.tick)
        )
        jobs.supervise("control", control.run)
        jobs.every(DISKS_CHECK_S, "partial_failures", control.partial_failures.check)
        jobs.every(UNCLEAN_CHECK_S, "unclean_elections", UncleanElections(node, self.quorum).check)
        jobs.supervise("watch_office", self.registration.watch_leadership)
        jobs.every(CHECK_S, "in_sync_sets", in_sync.check)
        jobs.every(COORDINATE_S, "coordinate", self.coordinators.check)
        jobs.every(HANGING_S, "hanging_transactions", self._hanging.check)
        jobs.every(EXPIRE_S, "expire_groups", self.coordinators.expire)
        unused = UnusedSettings(node, self.coordinators, quorum.propose)
        jobs.every(SETTINGS_CHECK_S, "expire_settings", unused.expire)
        jobs.every(ACTIVATE_S, "activate_queues", self.queues.activate)
        jobs.every(LAG_REFRESH_INTERVAL_S, "group_lag", self.ends.refresh)
        jobs.every(CHECK_INTERVAL_S, "watch_storage", storage.check)
        jobs.every(STALLS_S, "watch_stalls", self.status.check)
        jobs.every(STAMP_S, "stamp_directory", partial(node.stamps.check, quorum.propose))
        jobs.every(STALLS_S, "store_time", self._stored_time.check)
        jobs.every(COMPARE_S, "compare_logs", LogComparison(node, quorum).check)
        defaults = DefaultsReporter(node, quorum, self._shortened_retention)
        jobs.every(REPORT_S, "topic_defaults", defaults.check)
        outage = OutageLogger(self._cluster_problem, node.cluster_logger, node.steady_s)
        jobs.every(OUTAGE_CHECK_S, "watch_outage", outage.check)
        jobs.every(CHECKPOINT_S, "checkpoints", housekeeping.checkpoint)
        jobs.every(CHECKPOINT_S, "addresses", quorum.update_peer_addresses)
        security_setup.start_maintenance(jobs, node, quorum, self._logger)
        self.conductor.schedule_jobs(jobs)
        self.links.start(jobs)
        if (tokens := self.logins.tokens) is not None:
            jobs.supervise("issuer_keys", lambda: tokens.watch_keys(self.logger("network")))
        jobs.every(self.config.retention_check_ms / 1000, "retention", housekeeping.apply_retention)
        jobs.every(compactor.interval_s_min, "compaction", compactor.compact_due)
        jobs.spawn(PartitionLifetimes(node).attach(jobs))

    def _is_startup_done(self) -> bool:
        """Whether a single-broker cluster can stop waiting for its startup to finish.

        True once the broker can lead, has failed, or has no space for its metadata log. After a
        slow election, its lease begins later than its registration.
        """
        awaits_lease = self.quorum.is_sole_voter and self.node.is_lease_expired()
        return (
            (self.node.registration is not None and not awaits_lease)
            or self.failed.is_set()
            or self.quorum.full is not None
        )

    async def _run_membership_task(self, work: Coroutine[Any, Any, None]) -> None:
        """Run a cluster membership task; fail the broker if its software version is rejected."""
        try:
            await work
        except IncompatibleReleaseError as error:
            if self.config.node_id not in self.node.state.brokers:
                await leave_quorum(self.quorum)
            self._fail(error)

    # --- the end -------------------------------------------------------------------------------

    async def _serve_waiting_requests(self, timeout_s: float) -> float:
        """Serve the requests that overload has delayed, and return the rest of the timeout.

        Only a leader can append them, and a producer with acks=0 does not resend.
        """

        def is_done() -> bool:
            return self.failed.is_set() or not (
                self.handlers.produce.waiting_without_acks
                or any(e.is_held and e.flow.waiting for e in self.node.server.connections)
            )

        if is_done():
            return timeout_s
        deadline_s = self.node.loop.time() + timeout_s
        with anyio.move_on_after(timeout_s / 2):
            await _poll_until(is_done)
        return max(deadline_s - self.node.loop.time(), timeout_s / 2)

    async def _transfer_leaderships(self) -> None:
        """Hand over the controller role and the leaderships before shutting down."""
        if self.failed.is_set():
            return
        if self.quorum.is_controller:
            await self._transfer_controller_role()
        if len(self.node.state.live_brokers) > 1:
            await self.registration.leave()
            # Clients learn the new leaders from this broker while it still responds.
            await asyncio.sleep(_SHUTDOWN_GRACE_S)
        self.node.fetch_sessions.close()
        await self.node.fetchers.stop()

    async def _transfer_controller_role(self) -> None:
        for node_id in self.quorum.membership.voters:
            if node_id != self.config.node_id and self.quorum.transport.is_connected(node_id):
                with contextlib.suppress(RaftError, RefusedError):
                    await self.quorum.server.transfer_leadership(node_id)
                    return

    async def _drain(self, timeout_s: float) -> None:
        """Finish the accepted requests, within ``timeout_s``."""
        node = self.node
        server = node.server
        node.closing = True
        self.serving = False
        server.stop_listening()
        self.queues.close()
        self.coordinators.close()
        node.server.due.extend(node.waits.pop_all())
        server.complete_ready_fetches()
        with anyio.move_on_after(timeout_s):
            # Do not wait for followers' long polls: new ones would keep coming.
            await _poll_until(lambda: server.pending <= node.fetch_sessions.waiting_count)
            await _poll_until(lambda: not self.http_counters.pending_writes)
            server.close_connections()
            await _poll_until(lambda: not server.connections)
            if not self.failed.is_set():
                await self._housekeeping.snapshot_if_due()
        for connection in list(server.connections):
            connection.abort()
        with contextlib.suppress(StorageError):
            for replica in node.replicas.values():
                replica.stored.checkpoint_for_stop()
            if not self.failed.is_set():
                write_clean_shutdown(node)
            self.data_tree.sync()
        self._logger.info("stop", "broker stopped")

    async def clear(self) -> None:
        """Delete all topics except the internal topics.

        Raises:
            RefusedError: The metadata cannot change now.
            UncertainError: The outcome of a deletion is unknown.
        """
        topics = [each for each in self.node.state.topics.values() if each.name[:2] != "__"]
        await asyncio.gather(
            *(self.quorum.propose(DeleteTopic(each.name, each.topic_id)) for each in topics)
        )

    # --- what ends a broker --------------------------------------------------------------------

    @contextlib.contextmanager
    def _translate_raft_errors(self) -> Iterator[None]:
        """Translate errors of the metadata log into errors of the data directory."""
        path = self.config.data_dir
        try:
            yield
        except StorageFullError as exc:
            remedy = "make room on its disk, or choose another directory"
            raise DataDirectoryError(path, f"cannot be initialized: {exc}", remedy) from exc
        except LogGapError as exc:
            remedy = (
                "if other brokers hold its partitions, start this one with an empty directory;"
                f" otherwise copy the directory, and run `streambus recover {path}`, which keeps"
                " the metadata before the gap (--dry-run states the loss), or restore a backup"
            )
            raise StoredStateError(path, f"has a gap in its metadata log: {exc}", remedy) from exc
        except RaftStorageError as exc:
            raise self._directory.damage(exc) from exc

    async def _watch_metadata_log(self) -> None:
        """Stop the broker if its metadata log fails."""
        self._on_metadata_failure(await self.quorum.server.wait_failed())

    def _on_metadata_failure(self, error: Exception) -> None:
        # Applying a command found corrupt data, or the log lost acknowledged entries.
        damage = error.__cause__ if isinstance(error.__cause__, CorruptionError) else error
        if isinstance(damage, CorruptionError | QuarantinedError):
            self._fail_on_corruption(damage)
            if not self.failed.is_set():  # even the only broker cannot serve without metadata
                self._fail(self._directory.damage(damage))
        elif not isinstance(error, StoppedError):  # else this broker is shutting down
            self._fail(error)

    def _on_corruption(self, error: StorageError) -> bool:
        """Report corruption to the scrubber; return whether the scrubber will handle it.

        If the scrubber will not handle the error, it is passed to `_fail_on_corruption`.
        """
        is_handled = self.scrubber is not None and self.scrubber.report_corruption(error)
        if not is_handled:
            self._fail_on_corruption(error)
        return is_handled

    def _fail_on_corruption(self, error: StorageError | QuarantinedError) -> None:
        """Fail this broker: its stored data is corrupt.

        The broker must be rebuilt from other hosts. The only host keeps serving the readable
        records.
        """
        if self.failed.is_set() or self.quorum.is_only_host:
            return
        mark_corrupt(self.meta_tree, str(error))
        self._fail(self._directory.damage(error))

    def _fail(self, error: Exception) -> None:
        if not (self.call_supervisor and isinstance(error, RemovedBrokerError)):  # it logs that
            self._logger.error("fail", str(error), category="cluster")
        self.failure = error
        self.failed.set()

    # --- observing -----------------------------------------------------------------------------

    def start_http(self, listener: socket.socket) -> None:
        """Serve HTTP on a bound socket, in the background, until the broker stops."""
        self.jobs.supervise("http", lambda: self._serve_http(listener))

    async def _serve_http(self, listener: socket.socket) -> None:
        # The import is slow. So a thread does it after the first clients have been served, or as
        # soon as a probe connects. An anyio thread would first import anyio's whole backend.
        loop, connected = asyncio.get_running_loop(), asyncio.Event()
        loop.add_reader(descriptor := listener.fileno(), connected.set)
        try:
            await wait_and_clear(connected, _HTTP_DELAY_S)
        finally:
            loop.remove_reader(descriptor)
        http = await asyncio.to_thread(import_serially, "streambus_broker.http.app")
        await http.serve_http(self, listener)

    def descriptors(self) -> list[int]:
        """Return the file descriptors of the listeners, and of the data ports' connections."""
        http = [] if self._http_listener is None else [self._http_listener.fileno()]
        return self._data_server.descriptors() + http

    def logger(self, component: str) -> Logger:
        """Make the logger of a component."""
        return self._sink.logger(component, self.config.levels())

    @property
    def api_stats(self) -> Mapping[str, ApiStats]:
        """The request counters of each API, by API name."""
        return self.pipeline.stats

    @property
    def trees(self) -> Mapping[str, LSMTree]:
        """The broker's LSM trees, by name."""
        trees = {"data": self.data_tree, "meta": self.meta_tree}
        if (service := self.lookups.service) and (index := service.tree.opened) is not None:
            trees["index"] = index
        return trees

    @property
    def logs_dropped(self) -> int:
        """The number of dropped log events."""
        return self._sink.dropped

    def health(self) -> Health:
        """Assess this broker's health."""
        node = self.node
        error = node.storage.error or self.data_tree.background_error
        return evaluate_health(
            HealthInputs(
                uptime_ms=int((node.steady_s() - self._started_steady_s) * 1000),
                serving=self.serving,
                closing=node.closing,
                storage_error=None if error is None else str(error),
                storage_is_final=node.storage.is_final,
                loop_lag_s=self.lag.recent_max_s,
                loop_turned_s_ago=self.lag.since_tick_s(),
                connections=len(node.server.connections),
                connections_max=node.server.admission.connections_max,
                offline_partitions=node.state.offline_count,
                cluster_problem=self._cluster_problem(),
                untold=self.coordinators.describe_overdue_marker(),
                failing_jobs=self.jobs.failing,
                security_problems=security_setup.problems(node) + self.logins.problems(),
                security_remarks=(*self._security_remarks, *security_setup.remarks(node)),
                damage=None if self.scrubber is None else self.scrubber.problem,
                backup_problem=self.conductor.problem,
                link_problem=self.links.problem,
            )
        )

    def _cluster_problem(self) -> str | None:
        """Why this broker cannot participate in the cluster, or None."""
        if self.failure is not None:
            return str(self.failure)
        return outage_reason(self.node, self.quorum)
