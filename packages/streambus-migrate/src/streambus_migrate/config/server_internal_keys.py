"""Broker keys about Kafka's internals: log files, replication, ZooKeeper, KRaft, groups.

Source: ServerTopicConfigSynonyms, CleanerConfig, ReplicationConfigs, ZkConfigs, KRaftConfigs,
QuorumConfig, GroupCoordinatorConfig, ShareGroupConfig, ShareCoordinatorConfig,
TransactionLogConfig, TransactionStateManagerConfig, RemoteLogManagerConfig and MetricConfigs of
Kafka 3.9, and names that earlier versions had.
"""

from __future__ import annotations

from streambus_migrate.config.rules import Rows, maps_to, not_needed, not_supported
from streambus_migrate.config.topic_keys import (
    CLEANING,
    ENGINE_FILES,
    INT64_MAX,
    NO_FLUSH_INTERVAL,
    NO_TIER_PLUGINS,
    NO_TIMESTAMP_LIMITS,
    START_TIERING,
)
from streambus_migrate.config.values import integer, minutes, seconds

GROUPS = "group limits are fixed, and the coordinator's log is trimmed automatically"
SHARE_SETTINGS = "share groups have no broker settings; set the share.* settings of each group"
TRANSACTIONS = "transactions are always available, and their coordinators need no tuning"
NO_ZOOKEEPER = "there is no ZooKeeper"
REPLICATION = "followers use long polling with fixed limits"
CONTROLLER = "every broker takes part in the metadata quorum; there are no dedicated controllers"


def internal_rows() -> Rows:
    """Rules for all keys except network, topic, identity and security keys."""
    yield from _log_files()
    yield from _replication()
    yield from _controllers()
    yield from _groups_and_transactions()
    yield from _metrics()
    yield from _versions()


def _log_files() -> Rows:
    yield from not_needed(
        ENGINE_FILES,
        """log.roll.ms log.roll.hours log.roll.jitter.hours
        log.initial.task.delay.ms log.dir.failure.timeout.ms""",
    )
    yield from not_needed(
        NO_FLUSH_INTERVAL,
        """log.flush.interval.messages log.flush.interval.ms log.flush.scheduler.interval.ms
        log.flush.offset.checkpoint.interval.ms log.flush.start.offset.checkpoint.interval.ms""",
    )
    yield from not_needed(
        CLEANING,
        """log.cleaner.threads log.cleaner.io.max.bytes.per.second log.cleaner.dedupe.buffer.size
        log.cleaner.io.buffer.size log.cleaner.io.buffer.load.factor log.cleaner.backoff.ms
        log.cleaner.min.cleanable.ratio""",
    )
    yield from not_supported(
        "compacted topics are always compacted", "log.cleaner.enable", harmless=["true"]
    )
    yield from not_supported(
        NO_TIMESTAMP_LIMITS,
        """log.message.timestamp.difference.max.ms log.message.timestamp.before.max.ms
        log.message.timestamp.after.max.ms""",
        harmless=[str(INT64_MAX)],
    )
    yield from not_supported(START_TIERING, "remote.log.storage.system.enable", harmless=["false"])
    yield from not_needed(
        NO_TIER_PLUGINS,
        """remote.log.storage.manager.impl.prefix remote.log.metadata.manager.impl.prefix
        remote.log.storage.manager.class.name remote.log.storage.manager.class.path
        remote.log.metadata.manager.class.name remote.log.metadata.manager.class.path
        remote.log.metadata.manager.listener.name remote.log.metadata.custom.metadata.max.bytes
        remote.log.index.file.cache.total.size.bytes remote.log.manager.thread.pool.size
        remote.log.manager.copier.thread.pool.size remote.log.manager.expiration.thread.pool.size
        remote.log.manager.task.interval.ms remote.log.manager.task.retry.backoff.ms
        remote.log.manager.task.retry.backoff.max.ms remote.log.manager.task.retry.jitter
        remote.log.reader.threads remote.log.reader.max.pending.tasks
        remote.log.manager.copy.max.bytes.per.second remote.log.manager.copy.quota.window.num
        remote.log.manager.copy.quota.window.size.seconds
        remote.log.manager.fetch.max.bytes.per.second remote.log.manager.fetch.quota.window.num
        remote.log.manager.fetch.quota.window.size.seconds remote.fetch.max.wait.ms
        remote.list.offsets.request.timeout.ms""",
    )


def _replication() -> Rows:
    yield from maps_to("default.replication.factor", "default_replication_factor", integer)
    yield from maps_to("replica.lag.time.max.ms", "replica_lag_ms_max", integer)
    yield from maps_to("broker.session.timeout.ms", "broker_timeout_ms", integer)
    yield from maps_to(
        "leader.imbalance.check.interval.seconds", "leader_balance_ms", seconds, "seconds into ms"
    )
    yield from maps_to(
        "leader.replication.throttled.rate",
        "replication_throttle_bytes_per_s",
        integer,
        "applies to all out-of-sync replicas",
    )
    yield from not_supported(
        "leadership always goes back to preferred replicas",
        "auto.leader.rebalance.enable",
        harmless=["true"],
    )
    yield from not_needed(
        REPLICATION,
        """replica.socket.timeout.ms replica.socket.receive.buffer.bytes
        replica.fetch.max.bytes replica.fetch.wait.max.ms replica.fetch.min.bytes
        replica.fetch.backoff.ms replica.fetch.response.max.bytes num.replica.fetchers
        replica.high.watermark.checkpoint.interval.ms leader.imbalance.per.broker.percentage
        unclean.leader.election.interval.ms controller.socket.timeout.ms
        replica.lag.max.messages eligible.leader.replicas.enable""",
    )
    yield from not_needed(
        "delayed requests are indexed by the event they wait for, and need no purge interval",
        """fetch.purgatory.purge.interval.requests producer.purgatory.purge.interval.requests
        delete.records.purgatory.purge.interval.requests
        share.fetch.purgatory.purge.interval.requests""",
    )
    yield from not_supported(
        "selectors are Java classes; a consumer that names its rack reads from a replica there",
        "replica.selector.class",
        harmless=["", "org.apache.kafka.common.replica.rackawarereplicaselector"],
    )
    yield from not_supported(
        "only leaders throttle replication: set replication_throttle_bytes_per_s",
        "follower.replication.throttled.rate",
        harmless=[str(INT64_MAX)],
    )
    yield from not_needed(
        "shutdown transfers leadership and completes accepted requests (shutdown_timeout_ms)",
        """controlled.shutdown.enable controlled.shutdown.max.retries
        controlled.shutdown.retry.backoff.ms""",
    )
    yield from not_needed(
        "each request carries its own timeout",
        """request.timeout.ms socket.connection.setup.timeout.ms
        socket.connection.setup.timeout.max.ms""",
    )
    yield from not_needed(
        "fetch sessions are limited by their partitions: fetch_session_partitions_max",
        "max.incremental.fetch.session.cache.slots max.request.partition.size.limit",
    )


def _controllers() -> Rows:
    yield from not_needed(
        NO_ZOOKEEPER,
        """zookeeper.connect zookeeper.session.timeout.ms zookeeper.connection.timeout.ms
        zookeeper.sync.time.ms zookeeper.set.acl zookeeper.max.in.flight.requests
        zookeeper.ssl.client.enable zookeeper.clientCnxnSocket zookeeper.ssl.keystore.location
        zookeeper.ssl.keystore.password zookeeper.ssl.keystore.type
        zookeeper.ssl.truststore.location zookeeper.ssl.truststore.password
        zookeeper.ssl.truststore.type zookeeper.ssl.protocol zookeeper.ssl.enabled.protocols
        zookeeper.ssl.cipher.suites zookeeper.ssl.endpoint.identification.algorithm
        zookeeper.ssl.crl.enable zookeeper.ssl.ocsp.enable zookeeper.metadata.migration.enable
        zookeeper.metadata.migration.min.batch.size""",
    )
    yield from not_supported(
        "every broker serves clients and takes part in the metadata quorum",
        "process.roles",
        harmless=["broker,controller", "controller,broker", ""],
    )
    yield from not_needed(
        CONTROLLER,
        """controller.listener.names control.plane.listener.name
        controller.quorum.election.timeout.ms controller.quorum.fetch.timeout.ms
        controller.quorum.election.backoff.max.ms controller.quorum.append.linger.ms
        controller.quorum.request.timeout.ms controller.quorum.retry.backoff.ms
        controller.quorum.auto.join.enable broker.heartbeat.interval.ms
        initial.broker.registration.timeout.ms server.max.startup.time.ms
        controller.performance.sample.period.ms controller.performance.always.log.threshold.ms""",
    )
    yield from not_supported(
        "set voters = ID@HOST:PORT,… with the brokers' addresses; Kafka's value lists controller "
        "ports",
        "controller.quorum.voters controller.quorum.bootstrap.servers",
        harmless=lambda voters: "," not in voters,
    )
    yield from not_needed(
        "metadata is stored in the data directory, in files managed by the storage engine",
        """metadata.log.dir metadata.log.max.snapshot.interval.ms
        metadata.log.max.record.bytes.between.snapshots metadata.log.segment.min.bytes
        metadata.log.segment.bytes metadata.log.segment.ms metadata.max.retention.bytes
        metadata.max.retention.ms metadata.max.idle.interval.ms""",
    )


def _groups_and_transactions() -> Rows:
    yield from maps_to(
        "offsets.retention.minutes", "group_retention_ms", minutes, "minutes into ms"
    )
    yield from not_needed(
        GROUPS,
        """group.min.session.timeout.ms group.max.session.timeout.ms
        group.initial.rebalance.delay.ms group.max.size group.coordinator.new.enable
        group.coordinator.rebalance.protocols group.coordinator.append.linger.ms
        group.coordinator.threads group.consumer.session.timeout.ms
        group.consumer.min.session.timeout.ms group.consumer.max.session.timeout.ms
        group.consumer.heartbeat.interval.ms group.consumer.min.heartbeat.interval.ms
        group.consumer.max.heartbeat.interval.ms group.consumer.max.size
        group.consumer.assignors group.consumer.migration.policy offset.metadata.max.bytes
        offsets.load.buffer.size offsets.retention.check.interval.ms
        offsets.topic.num.partitions offsets.topic.segment.bytes
        offsets.topic.replication.factor offsets.topic.compression.codec
        offsets.commit.timeout.ms offsets.commit.required.acks""",
    )
    yield from not_supported(
        SHARE_SETTINGS,
        """group.share.max.size
        group.share.session.timeout.ms group.share.min.session.timeout.ms
        group.share.max.session.timeout.ms group.share.heartbeat.interval.ms
        group.share.min.heartbeat.interval.ms group.share.max.heartbeat.interval.ms
        group.share.enable group.share.partition.max.record.locks
        group.share.delivery.count.limit group.share.max.groups
        group.share.record.lock.duration.ms group.share.min.record.lock.duration.ms
        group.share.max.record.lock.duration.ms share.fetch.max.fetch.records
        share.coordinator.state.topic.num.partitions
        share.coordinator.state.topic.replication.factor share.coordinator.state.topic.min.isr
        share.coordinator.state.topic.segment.bytes share.coordinator.threads
        share.coordinator.snapshot.update.records.per.snapshot share.coordinator.write.timeout.ms
        share.coordinator.load.buffer.size share.coordinator.state.topic.compression.codec
        share.coordinator.append.linger.ms""",
    )
    yield from maps_to(
        "transaction.max.timeout.ms",
        "transaction_timeout_ms",
        integer,
        "StreamBus's producers have no timeout of their own, so this setting applies to them",
    )
    yield from maps_to("producer.id.expiration.ms", "producer_idle_ms_max", integer)
    yield from not_needed(
        TRANSACTIONS,
        """transaction.state.log.num.partitions transaction.state.log.segment.bytes
        transaction.state.log.replication.factor transaction.state.log.min.isr
        transaction.state.log.load.buffer.size transaction.partition.verification.enable
        transactional.id.expiration.ms
        transaction.abort.timed.out.transaction.cleanup.interval.ms
        transaction.remove.expired.transaction.cleanup.interval.ms
        producer.id.expiration.check.interval.ms""",
    )


def _metrics() -> Rows:
    yield from not_needed(
        "metrics are at /metrics of the http address, for Prometheus to scrape",
        """metrics.sample.window.ms metrics.num.samples metrics.recording.level
        kafka.metrics.polling.interval.secs auto.include.jmx.reporter telemetry.max.bytes""",
    )
    yield from not_supported(
        "reporters are Java classes; metrics are at /metrics, for Prometheus to scrape",
        "metric.reporters kafka.metrics.reporters",
        harmless=[""],
    )


def _versions() -> Rows:
    yield from not_needed(
        "clients and brokers agree on versions when they connect",
        """inter.broker.protocol.version log.message.format.version
        log.message.downconversion.enable unstable.api.versions.enable
        unstable.feature.versions.enable""",
    )
