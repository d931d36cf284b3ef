"""The async administrator: its options, its methods and their docstrings."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Literal

from streambus_client._admin.audit import read_audit, verify_audit
from streambus_client._admin.backup import alter_backup, restore_metadata
from streambus_client._admin.cluster import (
    alter_member,
    describe_cluster,
    elect_leaders,
    reassign,
    set_replication_factor,
)
from streambus_client._admin.grants import (
    alter_acls,
    alter_client_quotas,
    alter_grants,
    alter_quota,
    revoke_certificates,
)
from streambus_client._admin.group_settings import configure_group
from streambus_client._admin.groups import (
    delete_group,
    describe_group,
    list_groups,
    reset_offsets,
)
from streambus_client._admin.hosts import HostAction, alter_host, cancel_host_removal, remove_host
from streambus_client._admin.links import (
    alter_link,
    link_status,
    list_links,
    promote_link,
    wait_for_link,
)
from streambus_client._admin.permissions import check_permission
from streambus_client._admin.queue_creation import create_queue
from streambus_client._admin.queue_definition import define_queue
from streambus_client._admin.queue_jobs import list_jobs
from streambus_client._admin.queues import describe_queue, redrive_queue
from streambus_client._admin.reassignments import (
    alter_broker_settings,
    alter_cluster,
    copy_progress,
    rebalance,
    replace_broker,
)
from streambus_client._admin.replica_check import compare_replicas
from streambus_client._admin.schemas import request_schemas
from streambus_client._admin.settings import format_config, format_config_changes
from streambus_client._admin.tiering import (
    alter_tiering,
    discard_remote,
    rebuild_cluster,
    recall_remote,
)
from streambus_client._admin.topics import (
    alter_topic,
    broker_health,
    cluster_info,
    compaction_offsets,
    create_topic,
    delete_topic,
    describe_topic,
    list_topics,
    topic_offsets,
)
from streambus_client._admin.transactions import (
    abort_transaction,
    describe_transaction,
    list_transactions,
)
from streambus_client._admin.users import alter_user, new_join_token
from streambus_client._aio._driver import AsyncClient
from streambus_client._arguments import (
    INT_64_MAX,
    topic_name,
    topic_names,
    validate_bool,
    validate_int,
    validate_partitions,
)
from streambus_client._health.survey import cluster_health
from streambus_client._options import ClientOptions, wall_clock_ms

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence
    from datetime import timedelta
    from random import Random

    from streambus_client._admin.audit import AuditCheck
    from streambus_client._admin.backup import BackupStatus
    from streambus_client._admin.cluster import (
        ClusterDescription,
        Election,
        MemberAction,
    )
    from streambus_client._admin.groups import GroupInfo, GroupListing
    from streambus_client._admin.links import LinkCheck, LinkStatus
    from streambus_client._admin.queue_jobs import JobPage
    from streambus_client._admin.queues import QueueInfo, RedriveResult
    from streambus_client._admin.reassignments import ClusterSetting, CopyProgress, ReplicaMove
    from streambus_client._admin.replica_check import ReplicaDifference
    from streambus_client._admin.tiering import TieringStatus
    from streambus_client._admin.transactions import TransactionInfo
    from streambus_client._admin.users import User
    from streambus_client._descriptions import (
        BrokerHealth,
        ClusterInfo,
        PartitionOffsets,
        TopicDescription,
        TopicListing,
    )
    from streambus_client._group.retries import Retry
    from streambus_client._health.report import ClusterHealth
    from streambus_client._replay.result import ReplayResult
    from streambus_client._security import Security
    from streambus_client._types import Timestamp, TopicLike, TopicPartition
    from streambus_protocol import AclBinding, ClientQuota


class AsyncAdmin(AsyncClient):
    """Creates, lists, describes, alters and deletes topics, and inspects the cluster.

    For the tasks of one event loop. Use it in an ``async with`` block, or ``await close()`` it.

    Every call is retried, at the responsible broker, until ``request_timeout_ms`` expires; then it
    raises the last error. A call that was interrupted may have taken effect.

    Args:
        brokers: bootstrap servers: ``"host:port,host:port"``, or a sequence of such strings.
        request_timeout_ms: the time limit for one call, retries included.
        connect_timeout_ms: the time limit for opening one connection.
        retry_backoff_ms: the initial retry delay, doubled after each failure.
        retry_backoff_ms_max: the maximum retry delay.
        client_id: the client's name in the brokers' logs.
        random: the source of randomness for jitter; seed it for reproducible runs.
        security: for an encrypted cluster, such as ``Security.from_profile()``; None connects
            without TLS.

    Raises:
        InvalidArgumentError: an argument is invalid. The client connects on its first call.
    """

    def __init__(
        self,
        brokers: str | Sequence[str],
        *,
        request_timeout_ms: float = 30_000,
        connect_timeout_ms: float = 10_000,
        retry_backoff_ms: float = 50,
        retry_backoff_ms_max: float = 1_000,
        client_id: str = "streambus",
        random: Random | None = None,
        security: Security | None = None,
    ) -> None:
        super().__init__(
            ClientOptions.make(
                brokers,
                client_id=client_id,
                connect_timeout_ms=connect_timeout_ms,
                request_timeout_ms=request_timeout_ms,
                retry_backoff_ms=retry_backoff_ms,
                retry_backoff_ms_max=retry_backoff_ms_max,
                random=random,
                security=security,
            )
        )
        self._now_ms: Callable[[], int] = wall_clock_ms

    async def create_topic(
        self,
        name: TopicLike,
        *,
        partitions: int = -1,
        replication_factor: int = -1,
        config: Mapping[str, object] | None = None,
        if_not_exists: bool = False,
        validate_only: bool = False,
    ) -> bool:
        """Create a topic.

        Args:
            name: 1 to 249 of the characters a-z A-Z 0-9 . _ -
            partitions: 1 or more; -1 is the cluster's default.
            replication_factor: 1 to the number of brokers; -1 is the cluster's default.
            config: settings, such as ``{"retention_ms": 3_600_000}``; see the broker's README.
            if_not_exists: if the topic exists, leave it unchanged and raise no error.
            validate_only: only check the request: raise the same errors, but create nothing.

        Returns:
            Whether the topic was created; False only with ``if_not_exists``.

        Raises:
            TopicExistsError: a topic of this name exists.
            InvalidTopicError: name, partitions or replication factor are not acceptable.
            InvalidSettingError: a setting is unknown or out of range.
            BrokerUnreachableError: no broker responded in time.
        """
        return await self._run(
            create_topic(
                self._session,
                topic_name(name),
                partitions,
                replication_factor,
                format_config(config),
                if_not_exists,
                validate_only,
                self._deadline(),
            )
        )

    async def list_topics(self) -> list[TopicListing]:
        """List all topics, sorted by name.

        Raises:
            BrokerUnreachableError: no broker responded in time.
        """
        return await self._run(list_topics(self._session, self._deadline()))

    async def describe_topic(self, name: TopicLike) -> TopicDescription:
        """Describe a topic's partitions, replicas, offsets and settings.

        Raises:
            TopicNotFoundError: there is no such topic.
            BrokerUnreachableError: no broker responded in time.
        """
        return await self._run(describe_topic(self._session, topic_name(name), self._deadline()))

    async def alter_topic(
        self,
        name: TopicLike,
        *,
        partitions: int | None = None,
        config: Mapping[str, object | None] | None = None,
        validate_only: bool = False,
    ) -> None:
        """Alter a topic atomically.

        Args:
            name: an existing topic.
            partitions: the new partition count, which cannot decrease; None keeps the count. Keyed
                records written from then on may go to other partitions than before.
            config: settings to change; a value of None resets a setting to its default.
            validate_only: only check the request: raise the same errors, but change nothing.

        Raises:
            TopicNotFoundError: there is no such topic.
            InvalidTopicError: fewer partitions than now.
            InvalidSettingError: a setting is unknown or out of range.
            BrokerUnreachableError: no broker responded in time.
        """
        await self._run(
            alter_topic(
                self._session,
                topic_name(name),
                partitions,
                format_config_changes(config),
                validate_only,
                self._deadline(),
            )
        )

    async def delete_topic(self, name: TopicLike, *, validate_only: bool = False) -> None:
        """Delete a topic with all its records.

        Args:
            name: an existing topic.
            validate_only: only check the request: raise the same errors, but delete nothing.

        Raises:
            TopicNotFoundError: there is no such topic.
            BrokerUnreachableError: no broker responded in time.
        """
        await self._run(
            delete_topic(self._session, topic_name(name), validate_only, self._deadline())
        )

    async def offsets(
        self, name: TopicLike, *, time: Timestamp | None = None
    ) -> list[PartitionOffsets]:
        """Return each partition's start and end offsets, and optionally its offset for a time.

        Raises:
            TopicNotFoundError: there is no such topic.
            BrokerUnreachableError: no broker responded in time.
        """
        return await self._run(
            topic_offsets(self._session, topic_name(name), time, self._deadline())
        )

    async def compaction_offsets(
        self, partitions: Iterable[TopicPartition], *, tombstones: bool = False
    ) -> dict[TopicPartition, int]:
        """Return the offsets below which each key has one record; 0 with brokers before 0.9.

        Args:
            partitions: the partitions to look up.
            tombstones: return instead the offsets below which tombstones may have expired.

        Raises:
            TopicNotFoundError: there is no such topic.
            BrokerUnreachableError: no broker responded in time.
        """
        wanted, deadline = list(validate_partitions(partitions)), self._deadline()
        validate_bool("tombstones", tombstones)
        return await self._run(
            compaction_offsets(self._session, wanted, deadline, tombstones=tombstones)
        )

    async def cluster(self) -> ClusterInfo:
        """Return one broker's view of the cluster.

        Raises:
            BrokerUnreachableError: no broker responded in time.
        """
        return await self._run(cluster_info(self._session, self._deadline()))

    async def health(self) -> list[BrokerHealth]:
        """Query every broker's health; a broker that does not respond is reported as not live.

        Raises:
            BrokerUnreachableError: no broker responded in time.
        """
        return await self._run(broker_health(self._session, self._deadline()))

    async def cluster_health(self, topics: Sequence[TopicLike] | None = None) -> ClusterHealth:
        """Check whether clients can write and read now, and still could if one broker failed.

        One responding broker is enough. A broker that is silent for three seconds counts as down.
        Without the grant ``monitor``, only the caller's own topics are assessed.

        Args:
            topics: report only the problems of these topics, and of the metadata quorum.

        Raises:
            BrokerUnreachableError: no broker at all responded in time.
            TopicNotFoundError: one of ``topics`` does not exist.
        """
        return await self._run(cluster_health(self._session, topic_names(topics), self._deadline()))

    async def describe_cluster(self) -> ClusterDescription:
        """Return the controller's view of the members and of partitions that need attention.

        Raises:
            BrokerUnreachableError: no broker responded in time.
        """
        return await self._run(describe_cluster(self._session, self._deadline()))

    async def alter_member(self, node_id: int, action: MemberAction) -> None:
        """Change one member of the cluster.

        Args:
            node_id: the broker to change.
            action: ``promote`` makes the broker a voter of the metadata quorum, once it has caught
                up; ``demote`` makes it a non-voter again. ``remove`` removes a broker without
                replicas. ``transfer`` makes it the controller. ``maintenance_on`` stops it from
                leading partitions and receiving new replicas, until ``maintenance_off``.
                ``restart`` restarts its process cleanly, with the installed release. ``purge``
                starts to remove all deleted records from its files, before ``purge_delay_ms``.

        Raises:
            BrokerError: the change was rejected; the message says why.
            BrokerUnreachableError: no broker responded in time.
        """
        await self._run(alter_member(self._session, node_id, action, self._deadline()))

    async def reassign(self, moves: Mapping[TopicPartition, Sequence[int] | None]) -> None:
        """Move partitions to other brokers in the background; all moves start, or none does.

        Args:
            moves: for each partition the node ids of its replicas, the preferred leader first; None
                cancels a reassignment in progress.

        Raises:
            TopicNotFoundError, PartitionNotFoundError: the topic or the partition does not exist.
            BrokerError: a broker is unknown, or nothing is in progress that could be cancelled.
            BrokerUnreachableError: no broker responded in time.
        """
        await self._run(reassign(self._session, moves, self._deadline()))

    async def set_replication_factor(self, topic: TopicLike, factor: int) -> None:
        """Set the number of replicas of a topic's partitions; the cluster places them.

        Raises:
            TopicNotFoundError: there is no such topic.
            BrokerError: there are not enough brokers.
            BrokerUnreachableError: no broker responded in time.
        """
        await self._run(
            set_replication_factor(self._session, topic_name(topic), factor, self._deadline())
        )

    async def elect_leaders(
        self, partitions: Iterable[TopicPartition] | None = None, *, unclean: bool = False
    ) -> Election:
        """Move leadership to the preferred replicas, if they are in sync.

        Args:
            partitions: the partitions to elect leaders for; None for all.
            unclean: for partitions without a leader, elect the live replica with the longest log,
                although it was not in sync. Acknowledged records may be lost; the warnings name the
                partitions.

        Raises:
            TopicNotFoundError, PartitionNotFoundError: the topic or the partition does not exist.
            BrokerUnreachableError: no broker responded in time.
        """
        return await self._run(elect_leaders(self._session, partitions, unclean, self._deadline()))

    async def copy_progress(
        self, partitions: Iterable[TopicPartition] | None = None
    ) -> CopyProgress:
        """Report the progress of replica copies, in bytes, with rate and time left.

        Args:
            partitions: the partitions to report on; None for all that have a replica that is not in
                sync.

        Raises:
            BrokerUnreachableError: no broker responded in time.
        """
        return await self._run(copy_progress(self._session, partitions, self._deadline()))

    async def rebalance(
        self, *, dry_run: bool = False, leaders_only: bool = False
    ) -> tuple[ReplicaMove, ...]:
        """Spread replicas and preferred leaders evenly over the brokers, by the fewest moves.

        Args:
            dry_run: only report the planned moves.
            leaders_only: move no replica.

        Raises:
            BrokerUnreachableError: no broker responded in time.
        """
        return await self._run(rebalance(self._session, dry_run, leaders_only, self._deadline()))

    async def replace_broker(
        self, old_id: int, new_id: int, *, dry_run: bool = False
    ) -> tuple[ReplicaMove, ...]:
        """Move all duties of one broker to another, then remove the old broker.

        The replacement continues in the background after this call returns; ``copy_progress`` and
        ``describe_cluster`` show the progress.

        Args:
            old_id: the broker to replace, alive or dead.
            new_id: the broker that takes over the old broker's replicas, partition leaderships and
                vote in the metadata quorum.
            dry_run: only report the planned moves.

        Raises:
            BrokerError: the change was rejected; the message says why.
            BrokerUnreachableError: no broker responded in time.
        """
        action = "plan" if validate_bool("dry_run", dry_run) else "begin"
        return await self._run(
            replace_broker(self._session, action, old_id, new_id, self._deadline())
        )

    async def cancel_replacement(self, old_id: int) -> tuple[ReplicaMove, ...]:
        """Cancel a replacement: unfinished moves are undone, and their space is freed.

        Raises:
            BrokerError: the broker is not being replaced.
            BrokerUnreachableError: no broker responded in time.
        """
        return await self._run(
            replace_broker(self._session, "cancel", old_id, -1, self._deadline())
        )

    async def alter_host(self, host_id: str, action: HostAction) -> tuple[int, ...]:
        """Change every broker of a host, and return their node ids.

        After a failure, some of the brokers may be changed; repeat the call.

        Args:
            host_id: the host, as in ``ClusterMember.host_id``.
            action: ``maintenance_on``, ``maintenance_off`` or ``restart``; see ``alter_member``.

        Raises:
            BrokerError: there is no such host, or the change was rejected.
            BrokerUnreachableError: no broker responded in time.
        """
        return await self._run(alter_host(self._session, host_id, action, self._deadline()))

    async def remove_host(
        self, host_id: str, *, to: str | None = None, dry_run: bool = False
    ) -> tuple[ReplicaMove, ...]:
        """Move all replicas and the vote off a host, then remove its brokers.

        All moves start, or none does. They continue in the background, as for ``replace_broker``.

        Args:
            host_id: the host to remove, alive or dead.
            to: the host that takes over, as far as the placement rule allows; None for all others.
            dry_run: only report the planned moves.

        Raises:
            BrokerError: there is no such host, or too few hosts would remain for a topic.
            BrokerUnreachableError: no broker responded in time.
        """
        return await self._run(remove_host(self._session, host_id, to, dry_run, self._deadline()))

    async def cancel_host_removal(self, host_id: str) -> tuple[ReplicaMove, ...]:
        """Keep a host that is being removed: unfinished moves are undone.

        Raises:
            BrokerError: there is no such host, or it is not being removed.
            BrokerUnreachableError: no broker responded in time.
        """
        return await self._run(cancel_host_removal(self._session, host_id, self._deadline()))

    async def alter_cluster(
        self, settings: Mapping[str, object | None] | None = None
    ) -> tuple[ClusterSetting, ...]:
        """Change cluster-wide settings; return all of them.

        Args:
            settings: ``default_replication_factor``, ``default_partitions``, a topic default such
                as ``default_retention_ms``, ``replication_throttle_bytes_per_s`` or
                ``finalize_upgrade_after_ms``; a value of None restores each broker's own setting.
                ``level``, the cluster level, can only be raised.

        Raises:
            InvalidSettingError: a setting is unknown or out of range.
            BrokerUnreachableError: no broker responded in time.
        """
        return await self._run(alter_cluster(self._session, settings, self._deadline()))

    async def alter_broker_settings(
        self, node_id: int | None = None, settings: Mapping[str, object | None] | None = None
    ) -> tuple[ClusterSetting, ...]:
        """Change a broker's run-time settings; return all of them.

        Args:
            node_id: the broker; None for the values that apply to all brokers.
            settings: ``leader_throttle_bytes_per_s``, ``follower_throttle_bytes_per_s``, or a topic
                default such as ``default_timestamp_after_ms_max``; None resets a setting.

        Raises:
            InvalidSettingError: a setting is unknown or out of range.
            BrokerError: the broker is unknown, or the cluster is below level 5.
        """
        deadline = self._deadline()
        return await self._run(alter_broker_settings(self._session, node_id, settings, deadline))

    async def compare_replicas(
        self, partition: TopicPartition, replicas: Sequence[int]
    ) -> tuple[int, tuple[ReplicaDifference, ...]]:
        """Compare the committed records of a partition's replicas, byte by byte.

        Reads the whole partition from the brokers' disks, in small ranges.

        Args:
            partition: the partition to compare.
            replicas: the brokers whose replicas to compare.

        Returns:
            The number of bytes compared per replica, and the differences that were found.

        Raises:
            NotAllowedError: the caller may not monitor the cluster.
        """
        return await self._run(
            compare_replicas(self._session, partition, replicas, self._deadline())
        )

    # --- Groups -----------------------------------------------------------------------------------

    async def list_groups(self) -> list[GroupListing]:
        """List all consumer groups and queues, sorted by name.

        Raises:
            ClientError: a coordinator could not be reached.
        """
        return await self._run(list_groups(self._session, self._deadline()))

    async def describe_group(self, name: str) -> GroupInfo:
        """Describe a group's members, offsets, and lag in records and in time.

        A queue's offsets are its first unfinished ones, and its lag counts unfinished records.

        Raises:
            GroupNotFoundError: the group does not exist.
            ClientError: the responsible coordinator could not be reached.
        """
        return await self._run(
            describe_group(self._session, name, self._now_ms(), self._deadline())
        )

    async def reset_group(
        self,
        name: str,
        offsets: Mapping[TopicPartition, int | None],
        *,
        validate_only: bool = False,
    ) -> None:
        """Atomically set the offsets of an empty group.

        In these partitions, a queue also forgets its acknowledgements, attempts and dead records.

        Args:
            name: the group's name; a group that does not exist yet will start at these offsets.
            offsets: for each partition, the next offset to read; None deletes its offset.
            validate_only: only check the request; change nothing.

        Raises:
            GroupNotEmptyError: the group has members: stop them first.
            OffsetOutOfRangeError: an offset is beyond the end of its partition.
            TopicNotFoundError, PartitionNotFoundError: there is no such partition.
            ClientError: the responsible coordinator could not be reached.
        """
        await self._run(
            reset_offsets(self._session, name, offsets, self._deadline(), dry_run=validate_only)
        )

    async def alter_group_settings(
        self, name: str, settings: Mapping[str, object | None] | None = None
    ) -> tuple[ClusterSetting, ...]:
        """Change a group's settings; return all of them, with the source ``group`` or ``default``.

        A missing group or dead letter topic, and a queue's setting on a consumer group, are logged.

        Args:
            name: the group, which need not exist. Its settings expire after
                ``group_retention_ms`` without the group; those of a queue are deleted with it.
            settings: ``session_timeout_ms``, ``heartbeat_interval_ms``,
                ``assignment_interval_ms``, or a queue's, such as ``attempts_max``; None resets one.

        Raises:
            InvalidArgumentError: the queue reads the given ``dead_letter_topic``.
            InvalidSettingError: a setting is unknown or out of range.
            BrokerError: the cluster is below level 5.
        """
        deadline = self._deadline()
        return await self._run(configure_group(self._session, name, settings, deadline))

    async def delete_group(self, name: str, *, validate_only: bool = False) -> None:
        """Delete an empty group and its offsets, or a queue and its state; topics remain.

        Raises:
            GroupNotFoundError: the group does not exist.
            GroupNotEmptyError: the group has members: stop them first.
            ClientError: the responsible coordinator could not be reached.
        """
        await self._run(delete_group(self._session, name, self._deadline(), dry_run=validate_only))

    async def replay_dead_letters(
        self,
        group: str,
        topic: TopicLike,
        *,
        letter: tuple[int, int] | None = None,
        limit: int | None = None,
        include_unlabeled: bool = False,
        validate_only: bool = False,
    ) -> ReplayResult:
        """Write a group's failed records back to their partitions, for all consumers to read.

        Each letter is replayed once, even if calls are interrupted, repeated or concurrent: the
        records are committed together with the offsets of the group ``GROUP.streambus-replay``.
        Letters that arrive during the call wait for the next one. ``request_timeout_ms`` applies to
        each request.

        Args:
            group: the group whose handlers failed. It may be running.
            topic: its dead letter topic. Letters of other groups are ignored.
            letter: replay only the letter at this (partition, offset) of ``topic``.
            limit: the most letters to replay; the next call continues after them.
            include_unlabeled: also replay the letters of older releases, which name no group.
                ``letter`` implies it.
            validate_only: only count the letters; this does not check that they can be written.

        Raises:
            GroupNotFoundError, TopicNotFoundError: the group or the topic does not exist.
            InvalidArgumentError: an argument is invalid, or ``letter`` is not one of the group's.
            MemberExistsError: another replay for this group did not end in time.
            OffsetOutOfRangeError: the progress of earlier replays has expired.
            ClientError: a request failed. Some letters may be replayed; call again for the rest.
        """
        from streambus_client._replay.scan import Replay  # slow to import

        replay = Replay(
            self._session,
            self._now_ms,
            group,
            topic_name(topic),
            letter=letter,
            limit=limit,
            include_unlabeled=include_unlabeled,
            validate_only=validate_only,
        )
        try:
            return await self._run(replay.run())
        finally:
            await self._run_cleanup(replay.close())

    # --- Queues -----------------------------------------------------------------------------------

    async def create_queue(
        self,
        name: str,
        topics: TopicLike | Sequence[TopicLike],
        *,
        retry: Retry | None = None,
        dead_letters: TopicLike | None = None,
        results: TopicLike | None = None,
        order: Literal["key", "none"] | None = None,
        start: Literal["earliest", "latest"] | timedelta | None = None,
        lock_duration_ms: int | None = None,
        delay_ms_max: int | None = None,
        settings: Mapping[str, object] | None = None,
        validate_only: bool = False,
    ) -> bool:
        """Create a queue and its missing topics; return False if the queue existed.

        A program may call this at every start, while members run. An existing queue takes the
        given options and topics, and keeps its other settings, its other topics and its progress.

        Args:
            name: the queue's group.
            topics: the topic or topics that hold the jobs.
            retry: the attempts (up to 255) and the backoff. By default, a new queue makes 15
                attempts in about 17 minutes. Brokers see no exceptions, so ``on`` is refused here.
            dead_letters: the topic for copies of failed records; none by default, or if empty.
            results: the topic for the handlers' return values, which ``Lookup.result`` finds by a
                job's key; none by default, or if empty. It needs dead letters, and excludes
                ``order="key"``. All the queue's topics get ``key_index``, and the retention of
                results and dead letters is raised to ten minutes beyond that of the jobs.
            order: ``key`` delivers the records of each key one at a time; ``none`` by default.
                Changing it ends all locks.
            start: where the queue starts in topics that it does not read yet: ``earliest`` by
                default, ``latest``, or at the records of this age.
            lock_duration_ms: the time after which a lock expires unless renewed; 30 s by default.
            delay_ms_max: the topics' longest delay; 0 disables delays. By default, a topic without
                this setting gets half its retention, at most a year; a caller who may not alter
                the topic gets a warning instead.
            settings: further group settings, such as ``locks_max``.
            validate_only: only check the request; change nothing.

        Raises:
            InvalidArgumentError, InvalidSettingError, InvalidTopicError: an argument is invalid, or
                the queue reads ``dead_letters``. Nothing changed.
            NotAllowedError: the caller may not make one of the changes.
            WrongGroupKindError: a consumer group has this name.
            ClientError: a request failed. Call again to complete the changes.
        """
        queue = define_queue(
            name,
            topics,
            retry=retry,
            dead_letters=dead_letters,
            results=results,
            order=order,
            start=start,
            lock_duration_ms=lock_duration_ms,
            delay_ms_max=delay_ms_max,
            settings=settings,
        )
        deadline = self._deadline()
        return await self._run(create_queue(self._session, queue, deadline, dry_run=validate_only))

    async def describe_queue(self, name: str) -> QueueInfo:
        """Describe a queue's members and settings, and count its records by state and outcome.

        Raises:
            GroupNotFoundError: the group does not exist.
            WrongGroupKindError: the group is not a queue.
            ClientError: its coordinator or the leader of a partition could not be reached.
        """
        deadline = self._deadline()
        return await self._run(describe_queue(self._session, name, wall_clock_ms(), deadline))

    async def list_jobs(
        self,
        name: str,
        state: Literal["running", "delayed", "dead"],
        *,
        topic: TopicLike | None = None,
        limit: int = 100,
        cursor: str | None = None,
    ) -> JobPage:
        """List a page of a queue's jobs, without locking them or using an attempt.

        A job that keeps its state appears on exactly one page.

        Args:
            name: the queue's group.
            state: ``running`` jobs are locked by a member. ``delayed`` jobs wait for their delivery
                time or a retry. ``dead`` jobs are not retried without a redrive.
            topic: only this one of the queue's topics.
            limit: the most jobs to return, from 1 to 10,000.
            cursor: the previous page's ``next_cursor``, or any ``TOPIC:PARTITION:OFFSET``.

        Raises:
            GroupNotFoundError: the group does not exist.
            WrongGroupKindError: the group is not a queue.
            NotAllowedError: the caller may not read the group, or a topic that has such jobs.
            ClientError: a leader could not be reached, or its release cannot list jobs.
        """
        only = None if topic is None else topic_name(topic)
        operation = list_jobs(
            self._session, name, state, self._deadline(), topic=only, limit=limit, cursor=cursor
        )
        return await self._run(operation)

    async def redrive_queue(self, name: str, *, validate_only: bool = False) -> RedriveResult:
        """Make a queue's dead records available again, with new attempts, to this queue only.

        Nothing is written to any topic, and the dead letters remain. If a response is lost, the
        result omits the records of that attempt.

        Args:
            name: the queue's group. It may be running.
            validate_only: only count the records.

        Raises:
            GroupNotFoundError: the group does not exist.
            WrongGroupKindError: the group is not a queue.
            NotAllowedError: the caller may not manage the group, or not see all its topics.
            ClientError: a request failed. Some records may be redriven; call again for the rest.
        """
        deadline = self._deadline()
        return await self._run(redrive_queue(self._session, name, deadline, dry_run=validate_only))

    # --- Users, grants, quotas and the audit log --------------------------------------------------

    async def list_users(self) -> list[User]:
        """List all users who have a password or a grant, by name.

        Raises:
            NotAllowedError: the caller is not an administrator.
            BrokerUnreachableError: no broker responded in time.
        """
        return await self._run(alter_user(self._session, "list", "", None, self._deadline()))

    async def add_user(self, user: str, password: str) -> None:
        """Add a user. The password is not sent: brokers store only its SCRAM keys.

        Args:
            user: 1 to 100 of ``a-z A-Z 0-9 . _ -``.
            password: any text; ``secrets.token_urlsafe(16)`` makes a good one.

        Raises:
            BrokerError: the name is taken or invalid.
            NotAllowedError: the caller is not an administrator.
            BrokerUnreachableError: no broker responded in time.
        """
        await self._run(alter_user(self._session, "add", user, password, self._deadline()))

    async def change_password(self, user: str, password: str) -> None:
        """Change a user's password; sessions that used the old one have to log in again.

        Args:
            user: the user's name.
            password: any text.

        Raises:
            BrokerError: there is no user of this name with a password.
            NotAllowedError: the caller is not an administrator.
            BrokerUnreachableError: no broker responded in time.
        """
        await self._run(alter_user(self._session, "password", user, password, self._deadline()))

    async def new_join_token(self, brokers: Sequence[int], *, lasts_s: float = 1800) -> str:
        """Create a token that lets each listed broker join a TLS cluster once.

        Args:
            brokers: the node ids of the new brokers.
            lasts_s: how long the token is valid, in seconds; up to a week.

        Raises:
            BrokerError: a node id is already in use, or the cluster has no certificates.
            NotAllowedError: the caller is not an administrator.
            BrokerUnreachableError: no broker responded in time.
        """
        return await self._run(new_join_token(self._session, brokers, lasts_s, self._deadline()))

    async def remove_user(self, user: str) -> None:
        """Remove a user's password and grants, and end the user's sessions immediately.

        This also revokes the name's certificates and tokens so far, even if no such user is listed.
        The certificates of ``admin`` stay valid.

        Args:
            user: the user's name.

        Raises:
            BrokerError: there is no user of this name.
            NotAllowedError: the caller is not an administrator.
            BrokerUnreachableError: no broker responded in time.
        """
        await self._run(alter_user(self._session, "remove", user, None, self._deadline()))

    async def alter_grants(
        self, user: str = "", *, add: Sequence[str] = (), remove: Sequence[str] = ()
    ) -> dict[str, tuple[str, ...]]:
        """Change the grants of a user or role atomically; return all grants, by name.

        Args:
            user: the user's name; ``role:NAME`` for a role, empty to change nothing.
            add: grants to add, such as ``["write orders.*", "read group:billing"]``; see the
                security guide.
            remove: grants to revoke, in the same syntax.

        Raises:
            BrokerError: a grant is invalid, or a grant to remove does not exist. Nothing is
                changed.
            NotAllowedError: the caller is not an administrator.
            BrokerUnreachableError: no broker responded in time.
        """
        return await self._run(alter_grants(self._session, user, add, remove, self._deadline()))

    async def check_permission(
        self, operation: Literal["read", "write", "create", "join"], name: str
    ) -> None:
        """Test one of the caller's own permissions. Changes nothing, but a refusal is audited.

        Args:
            operation: ``read``, ``write`` or ``create`` for a topic; ``join`` for a group.
            name: the topic or group, which need not exist.

        Raises:
            NotAllowedError: the operation is not allowed; the message names the missing grant.
            BrokerUnreachableError: no broker responded in time.
        """
        await self._run(check_permission(self._session, operation, name, self._deadline()))

    async def alter_quota(
        self, holder: str = "", limits: Mapping[str, object | None] | None = None
    ) -> dict[str, dict[str, int]]:
        """Change the per-broker quota of a user, a role or the default; return all quotas.

        Args:
            holder: a user's name, ``role:NAME``, or ``*`` for all users without their own limits;
                empty to change nothing.
            limits: ``bytes_in_per_s``, ``bytes_out_per_s``, ``handler_percent`` or
                ``changes_per_min``; -1 for no limit, None removes the setting.

        Raises:
            InvalidSettingError: a limit is unknown or out of range. Nothing is changed.
            NotAllowedError: the caller may not operate the cluster.
            BrokerUnreachableError: no broker responded in time.
        """
        return await self._run(alter_quota(self._session, holder, limits, self._deadline()))

    async def alter_acls(
        self, *, add: Sequence[AclBinding] = (), remove: Sequence[AclBinding] = ()
    ) -> list[AclBinding]:
        """Add and remove Kafka ACLs atomically; return all stored ACLs, without the grants.

        Args:
            add: the ACLs to store, as ``streambus_protocol.AclBinding``.
            remove: the ACLs to remove. An ACL that does not exist is ignored.

        Raises:
            BrokerError: an ACL is invalid. Nothing is changed.
            NotAllowedError: the caller may not change ACLs.
            UnsupportedByBrokerError: the cluster has to be upgraded first.
            BrokerUnreachableError: no broker responded in time.
        """
        return await self._run(alter_acls(self._session, add, remove, self._deadline()))

    async def alter_client_quotas(self, changes: Sequence[ClientQuota] = ()) -> list[ClientQuota]:
        """Change Kafka's client quotas atomically; return all of them.

        Args:
            changes: for example ``[ClientQuota({"user": "shop"}, {"producer_byte_rate": "1000"})]``
                with ``streambus_protocol.ClientQuota``; empty to change nothing.

        Raises:
            BrokerError: an entity or a limit is invalid. Nothing is changed.
            NotAllowedError: the caller may not operate the cluster.
            UnsupportedByBrokerError: the cluster has to be upgraded first.
            BrokerUnreachableError: no broker responded in time.
        """
        return await self._run(alter_client_quotas(self._session, changes, self._deadline()))

    async def revoke_certificates(
        self, name: str, kind: Literal["user", "broker"] = "user"
    ) -> None:
        """Revoke all current certificates of a user or broker, and close its connections.

        Certificates issued later are valid.

        Args:
            name: the user's name, or the broker's id.
            kind: whether ``name`` is a user or a broker.

        Raises:
            BrokerError: the name is not valid for a certificate.
            NotAllowedError: the caller is not an administrator.
            BrokerUnreachableError: no broker responded in time.
        """
        await self._run(revoke_certificates(self._session, name, kind, self._deadline()))

    async def audit_log(self, last: int = 100) -> list[dict[str, Any]]:
        """Return the newest audit entries of all live brokers, ordered by time.

        Args:
            last: how many entries to return.

        Raises:
            NotAllowedError: the caller lacks the ``audit`` grant.
            BrokerError: the cluster has no TLS certificates, and therefore keeps no audit log.
            BrokerUnreachableError: a broker did not respond in time.
        """
        count = validate_int("last", last, 1, 1_000_000)
        return await self._run(read_audit(self._session, count, self._deadline()))

    async def verify_audit(self) -> tuple[AuditCheck, ...]:
        """Read each broker's whole audit log, and verify that it is complete and unchanged.

        Raises:
            NotAllowedError: the caller lacks the ``audit`` grant.
            BrokerError: the cluster has no TLS certificates, and therefore keeps no audit log.
            BrokerUnreachableError: a broker did not respond in time.
        """
        return await self._run(verify_audit(self._session, self._deadline()))

    # --- Transactions -----------------------------------------------------------------------------

    async def list_transactions(self) -> list[TransactionInfo]:
        """List all open and ending transactions, the oldest first.

        Raises:
            ClientError: a coordinator could not be reached.
        """
        return await self._run(list_transactions(self._session, self._deadline()))

    async def describe_transaction(self, transaction_id: int) -> TransactionInfo:
        """Describe a transaction that is open, or that ended within the last hour.

        Raises:
            TransactionNotFoundError: no transaction has this id.
            ClientError: the responsible coordinator could not be reached.
        """
        number = validate_int("transaction_id", transaction_id, 0, INT_64_MAX)
        return await self._run(describe_transaction(self._session, number, self._deadline()))

    async def abort_transaction(self, transaction_id: int) -> None:
        """Abort a hanging transaction, discarding its records.

        Raises:
            TransactionNotFoundError: no transaction has this id.
            TransactionAbortedError: the transaction is already committed.
            ClientError: the responsible coordinator could not be reached.
        """
        number = validate_int("transaction_id", transaction_id, 0, INT_64_MAX)
        await self._run(abort_transaction(self._session, number, self._deadline()))

    # --- Schema registry --------------------------------------------------------------------------

    async def schema_registry(
        self,
        method: Literal["GET", "POST", "PUT", "DELETE"],
        path: str,
        body: Mapping[str, Any] | None = None,
    ) -> Any:
        """Call the schema registry's REST API over this client's own connection.

        This needs neither the HTTP port's address nor a second login. Confluent's serializers use
        the HTTP port instead, as ``http://HOST:PORT``.

        Args:
            method: the HTTP method.
            path: such as ``/subjects/orders-value/versions/latest``.
            body: a JSON object.

        Returns:
            The JSON of the response.

        Raises:
            SchemaNotFoundError: there is no such schema, subject or version.
            IncompatibleSchemaError: the schema is incompatible with earlier versions.
            SchemaRegistryError: the registry refuses the request for another reason.
            NotAllowedError: the caller is not authorized for this operation on the subject.
            BrokerUnreachableError: no broker responded in time.
        """
        return await self._run(request_schemas(self._session, method, path, body, self._deadline()))

    # --- Backup and restore -----------------------------------------------------------------------

    async def backup_status(self) -> BackupStatus:
        """Report the backup's location and progress.

        Raises:
            NotAllowedError: the caller may not operate the cluster.
            BrokerUnreachableError: no controller responded in time.
        """
        return await self._run(
            alter_backup(self._session, "status", "", None, None, self._deadline())
        )

    async def start_backup(
        self, url: str, *, keep_ms: int | None = None, throttle_bytes_per_s: int | None = None
    ) -> BackupStatus:
        """Start a continuous backup of all committed records.

        Args:
            url: a folder that all brokers share, ``s3://BUCKET/PREFIX``, ``gs://…`` or ``az://…``.
            keep_ms: how long restore points are retained; None for no limit.
            throttle_bytes_per_s: each broker's limit, in bytes per second; None for no limit.

        Raises:
            BrokerError: the location is not writable, or another cluster uses it.
            NotAllowedError: the caller may not operate the cluster.
            BrokerUnreachableError: no controller responded in time.
        """
        operation = alter_backup(
            self._session, "start", url, keep_ms, throttle_bytes_per_s, self._deadline()
        )
        return await self._run(operation)

    async def stop_backup(self) -> BackupStatus:
        """Stop the backup; the saved data stays in place.

        Raises:
            NotAllowedError: the caller may not operate the cluster.
            BrokerUnreachableError: no controller responded in time.
        """
        return await self._run(
            alter_backup(self._session, "stop", "", None, None, self._deadline())
        )

    async def begin_restore(self, metadata: bytes) -> None:
        """Restore saved metadata into an empty cluster; ``Importer`` then loads the records.

        The restored topics accept only imported records until ``end_restore`` is called. A call
        that was interrupted may be repeated.

        Args:
            metadata: the metadata stored in the backup.

        Raises:
            BrokerError: the cluster is not new: topics have already been created in it.
            NotAllowedError: the caller is not an administrator.
            BrokerUnreachableError: no controller responded in time.
        """
        await self._run(restore_metadata(self._session, "begin", metadata, self._deadline()))

    async def end_restore(self, metadata: bytes) -> None:
        """Finish a restore, and open the restored topics to clients.

        Args:
            metadata: the metadata that was passed to ``begin_restore``.

        Raises:
            NotAllowedError: the caller is not an administrator.
            BrokerUnreachableError: no controller responded in time.
        """
        await self._run(restore_metadata(self._session, "end", metadata, self._deadline()))

    # --- Tiered storage ---------------------------------------------------------------------------

    async def start_tiering(self, url: str, *, take_over: bool = False) -> TieringStatus:
        """Set the store for the old records of topics with local retention, or resume using it.

        Args:
            url: a folder that all brokers share, ``s3://BUCKET/PREFIX``, ``gs://…`` or ``az://…``.
            take_over: confirm that no other copy of this cluster still uses the store.

        Raises:
            BrokerError: the location is unusable, or the cluster has another store.
            NotAllowedError: the caller is not an administrator.
            BrokerUnreachableError: no controller responded in time.
        """
        return await self._run(
            alter_tiering(self._session, "start", self._deadline(), url, take_over=take_over)
        )

    async def stop_tiering(self) -> TieringStatus:
        """Stop using the store. The result's ``problems`` name records that are left there.

        Raises:
            BrokerError: some records are only in the store.
            NotAllowedError: the caller may not operate the cluster.
            BrokerUnreachableError: no controller responded in time.
        """
        return await self._run(alter_tiering(self._session, "stop", self._deadline()))

    async def discard_remote_records(self, topic: str, partition: int, *, before: int) -> None:
        """Give up a partition's oldest remote records. Copies on the brokers' disks stay readable.

        Args:
            topic: the tiered topic.
            partition: the partition's number.
            before: the first offset to keep; at most the end of the remote records.

        Raises:
            BrokerError: the partition does not exist, or the offset is too high.
            NotAllowedError: the caller is not an administrator.
            BrokerUnreachableError: no controller responded in time.
        """
        await self._run(discard_remote(self._session, topic, partition, before, self._deadline()))

    async def recall_remote_records(self, topic: str) -> TieringStatus:
        """Remove a topic's local limits, and begin to return its remote records to the disks.

        The recall has ended when `describe_tiering` no longer lists the topic. Setting a local
        limit again cancels it.

        Args:
            topic: the tiered topic.

        Raises:
            BrokerError: the topic does not exist, or the cluster has no store.
            NotAllowedError: the caller is not an administrator.
            BrokerUnreachableError: no controller responded in time.
        """
        return await self._run(recall_remote(self._session, topic, self._deadline()))

    async def rebuild_from_tier(
        self, url: str, *, dry_run: bool = False, allow_open: bool = False
    ) -> TieringStatus:
        """Give a new cluster the topics and uploaded records of a lost one. Idempotent.

        If the former cluster still runs, it stops its uploads and deletions.

        Args:
            url: the former cluster's store. The brokers need its ``tier_key``.
            dry_run: only report the ``notes``, and change nothing.
            allow_open: accept that this cluster requires no login, although the former one did.

        Raises:
            BrokerError: the store cannot be read, or this cluster has had topics.
            NotAllowedError: the caller is not an administrator.
            BrokerUnreachableError: no controller responded in time.
        """
        return await self._run(
            rebuild_cluster(
                self._session, url, self._deadline(), dry_run=dry_run, allow_open=allow_open
            )
        )

    async def describe_tiering(self) -> TieringStatus:
        """Report the store, its problems, and the sizes of the tiered partitions.

        Raises:
            NotAllowedError: the caller may not operate the cluster.
            BrokerUnreachableError: no controller responded in time.
        """
        return await self._run(alter_tiering(self._session, "status", self._deadline()))

    # --- Cluster links ----------------------------------------------------------------------------

    async def create_link(
        self,
        name: str,
        source: str | Sequence[str],
        *,
        topics: TopicLike | Sequence[TopicLike] = "*",
        groups: str | Sequence[str] = "*",
        profile: str = "",
        atomic: bool = False,
    ) -> None:
        """Start replicating another cluster's topics, preserving offsets. Idempotent.

        Args:
            name: 1 to 100 letters, digits, ``.``, ``_`` or ``-``.
            source: addresses of the other cluster, as this cluster's brokers reach it.
            topics: names, in which ``*`` stands for any text. Matching topics that are created
                later are also replicated.
            groups: the groups whose offsets are replicated, as patterns; ``[]`` for none.
            profile: for a secured source, the name of a folder in each broker's ``link_profiles``.
            atomic: whether a forced promotion (failover without the source) rolls back to a
                checkpoint, so that no partially replicated transaction remains.

        Raises:
            BrokerError: the source cannot be used, this cluster already has a topic of the same
                name, or the link exists with other settings. Nothing was changed.
            NotAllowedError: the caller is not an administrator.
            BrokerUnreachableError: no controller responded in time.
        """
        settings = source, topic_names(topics), groups, profile, atomic
        await self._run(alter_link(self._session, self._deadline(), "create", name, *settings))

    async def list_links(self) -> list[LinkStatus]:
        """Return every link with its topics and their lag, sorted by name.

        Raises:
            NotAllowedError: the caller may not monitor the cluster.
            BrokerUnreachableError: no broker responded in time.
        """
        return await self._run(list_links(self._session, self._deadline()))

    async def link_status(self, name: str) -> LinkStatus:
        """Return one link with its topics and their lag.

        Raises:
            LinkNotFoundError: there is no such link.
            NotAllowedError, BrokerUnreachableError: as for ``list_links``.
        """
        return await self._run(link_status(self._session, name, self._deadline()))

    async def wait_for_link(self, name: str, *, timeout: float | None = 300.0) -> LinkStatus:
        """Wait until a link has mirrored all records that the source committed before this call.

        The call returns early if a topic's replication has stopped or the topic has been promoted.
        To detect these cases, check ``problems`` and ``state`` of the result.

        Args:
            name: the link's name.
            timeout: seconds to wait; None for no limit.

        Raises:
            RequestTimedOutError: the timeout expired.
            LinkNotFoundError, NotAllowedError, BrokerUnreachableError: as for ``link_status``.
        """
        return await self._run(wait_for_link(self._session, name, timeout))

    async def alter_link(
        self,
        name: str,
        *,
        source: str | Sequence[str] | None = None,
        topics: TopicLike | Sequence[TopicLike] | None = None,
        groups: str | Sequence[str] | None = None,
        profile: str | None = None,
        atomic: bool | None = None,
    ) -> None:
        """Change the settings of a link; None keeps a setting.

        Args:
            name: the link's name.
            source: new addresses of the source cluster.
            topics: patterns that cover at least the topics copied so far.
            groups: patterns of the groups whose offsets are replicated.
            profile: the name of the new credentials profile for the source; empty for none.
            atomic: whether a forced promotion (failover without the source) rolls back to a
                checkpoint, so that no partially replicated transaction remains.

        Raises:
            LinkNotFoundError: there is no such link.
            BrokerError, NotAllowedError, BrokerUnreachableError: as for ``create_link``.
        """
        settings = source, topic_names(topics), groups, profile, atomic
        await self._run(alter_link(self._session, self._deadline(), "alter", name, *settings))

    async def promote_link(
        self, name: str, *, now: bool = False, timeout: float | None = 300.0
    ) -> LinkStatus:
        """Stop replicating, and make the mirrored topics writable. Idempotent.

        By default the link closes the source's topics to producers, and replicates the remaining
        records first.

        Args:
            name: the link's name.
            now: do not contact the source. Records that are not copied yet remain only in the
                source. An atomic link also drops the transactions after its checkpoint.
            timeout: seconds to wait; None for no limit.

        Raises:
            RequestTimedOutError: the timeout expired. The brokers continue with the promotion.
            BrokerError: the source is unreachable or a topic's replication has stopped, and ``now``
                is not set.
            LinkNotFoundError: there is no such link.
            NotAllowedError: the caller may not operate the cluster.
            BrokerUnreachableError: no controller responded in time.
        """
        return await self._run(promote_link(self._session, name, timeout, now=now))

    async def check_promotion(self, name: str, *, now: bool = False) -> LinkCheck:
        """Run the checks of ``promote_link``, with the same arguments, and change nothing.

        Raises:
            BrokerError: the promotion would be refused, or the brokers are too old for dry runs.
            LinkNotFoundError, NotAllowedError, BrokerUnreachableError: as for ``promote_link``.
        """
        action = "check_promote_now" if validate_bool("now", now) else "check_promote"
        return await self._run(alter_link(self._session, self._deadline(), action, name))

    async def cancel_promotion(self, name: str) -> None:
        """Cancel a link's promotion while its state is ``draining``, and resume mirroring.

        Source topics that the promotion has closed to producers stay closed.

        Raises:
            BrokerError: it is too late: the link's state is already ``sealed`` or ``promoted``.
            LinkNotFoundError, NotAllowedError, BrokerUnreachableError: as for ``promote_link``.
        """
        await self._run(alter_link(self._session, self._deadline(), "cancel", name))

    async def reverse_link(
        self,
        name: str,
        source: str | Sequence[str],
        *,
        topics: TopicLike | Sequence[TopicLike] | None = None,
        groups: str | Sequence[str] | None = None,
        profile: str = "",
        atomic: bool = False,
    ) -> None:
        """Reverse a link after a failover: this former source mirrors the promoted topics.

        In the background, the brokers close the topics to producers and truncate each log after the
        last record that both clusters have. The truncated records are saved in files, which
        ``link_status`` lists.

        Args:
            name: the name of the promoted link in the other cluster; the new link gets the same
                name.
            source: addresses of the other cluster.
            topics: patterns of topics; None for those of the promoted link.
            groups: patterns of groups; None for those of the promoted link, or for all groups if
                ``topics`` is given.
            profile: for a secured source, the name of a folder in each broker's ``link_profiles``.
            atomic: whether a forced promotion (failover without the source) rolls back to a
                checkpoint, so that no partially replicated transaction remains.

        Raises:
            BrokerError: the other cluster has no promoted copies of this cluster's topics, or
                cannot be used. Nothing was changed.
            NotAllowedError, BrokerUnreachableError: as for ``create_link``.
        """
        settings = source, topic_names(topics), groups, profile, atomic
        await self._run(alter_link(self._session, self._deadline(), "reverse", name, *settings))

    async def check_reversal(
        self,
        name: str,
        source: str | Sequence[str],
        *,
        topics: TopicLike | Sequence[TopicLike] | None = None,
        groups: str | Sequence[str] | None = None,
        profile: str = "",
        atomic: bool = False,
    ) -> LinkCheck:
        """Run the checks of ``reverse_link``, with the same arguments, and change nothing.

        Raises:
            BrokerError: the reversal would be refused, or the brokers are too old for dry runs.
            NotAllowedError, BrokerUnreachableError: as for ``create_link``.
        """
        settings = name, source, topic_names(topics), groups, profile, atomic
        return await self._run(
            alter_link(self._session, self._deadline(), "check_reverse", *settings)
        )

    async def delete_link(self, name: str) -> None:
        """Delete a link. Its mirrored topics stay read-only; a new link can resume mirroring.

        Raises:
            LinkNotFoundError, NotAllowedError, BrokerUnreachableError: as for ``promote_link``.
        """
        await self._run(alter_link(self._session, self._deadline(), "delete", name))
