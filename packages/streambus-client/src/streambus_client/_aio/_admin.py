"""The async administrator: its options, its methods and their docstrings."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_client._admin.cluster import (
    alter_member,
    describe_cluster,
    elect_leaders,
    reassign,
    set_replication_factor,
)
from streambus_client._admin.groups import (
    delete_group,
    describe_group,
    list_groups,
    reset_offsets,
)
from streambus_client._admin.reassignments import (
    alter_cluster,
    copy_progress,
    rebalance,
    replace_broker,
)
from streambus_client._admin.replica_check import compare_replicas
from streambus_client._admin.settings import alteration_text, config_text
from streambus_client._admin.topics import (
    alter_topic,
    broker_health,
    cluster_info,
    create_topic,
    delete_topic,
    describe_topic,
    list_topics,
    topic_offsets,
)
from streambus_client._aio._backup_admin import AsyncBackupAdmin
from streambus_client._aio._link_admin import AsyncLinkAdmin
from streambus_client._aio._schema_admin import AsyncSchemaAdmin
from streambus_client._aio._transaction_admin import AsyncTransactionAdmin
from streambus_client._aio._user_admin import AsyncUserAdmin
from streambus_client._arguments import flag_of
from streambus_client._health.survey import cluster_health
from streambus_client._options import ClientOptions, wall_clock_ms

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence
    from random import Random

    from streambus_client._admin.cluster import (
        ClusterDescription,
        Election,
        MemberAction,
    )
    from streambus_client._admin.groups import GroupInfo, GroupListing
    from streambus_client._admin.reassignments import ClusterSetting, CopyProgress, ReplicaMove
    from streambus_client._admin.replica_check import ReplicaDifference
    from streambus_client._health.report import ClusterHealth
    from streambus_client._security import Security
    from streambus_client._types import (
        BrokerHealth,
        ClusterInfo,
        PartitionOffsets,
        Timestamp,
        TopicDescription,
        TopicListing,
        TopicPartition,
    )


class AsyncAdmin(
    AsyncUserAdmin, AsyncTransactionAdmin, AsyncSchemaAdmin, AsyncBackupAdmin, AsyncLinkAdmin
):
    """Creates, lists, describes, alters and deletes topics, and inspects the cluster.

    For the tasks of one event loop. Use it in an ``async with`` block, or ``await close()`` it.

    Every call is retried, at whichever broker is in charge, until ``request_timeout_ms`` is over;
    then it raises the last error. A call that was interrupted may have taken effect.

    Args:
        brokers: bootstrap servers: ``"host:port,host:port"``, or a sequence of such strings.
        request_timeout_ms: the time limit for one call, retries included.
        connect_timeout_ms: the time limit for opening one connection.
        retry_backoff_ms: the first pause between attempts; it doubles.
        retry_backoff_ms_max: the longest pause between attempts.
        client_id: how the brokers' logs name this client.
        random: the source of randomness for jitter; give a seeded one to repeat a run.
        security: for an encrypted cluster, such as ``Security.from_profile()``; None connects
            without TLS.

    Raises:
        InvalidArgumentError: a value cannot be used. Nothing is connected before the first call.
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

    async def create_topic(
        self,
        name: str,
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
            Whether it was created; False only with ``if_not_exists``.

        Raises:
            TopicExistsError: a topic of this name exists.
            InvalidTopicError: name, partitions or replication factor are not acceptable.
            InvalidSettingError: a setting is unknown or out of range.
            BrokerUnreachableError: no broker answered in time.
        """
        return await self._run(
            create_topic(
                self._session,
                name,
                partitions,
                replication_factor,
                config_text(config),
                if_not_exists,
                validate_only,
                self._deadline(),
            )
        )

    async def list_topics(self) -> list[TopicListing]:
        """List all topics, by name.

        Raises:
            BrokerUnreachableError: no broker answered in time.
        """
        return await self._run(list_topics(self._session, self._deadline()))

    async def describe_topic(self, name: str) -> TopicDescription:
        """Give everything about one topic: partitions, replicas, offsets, settings.

        Raises:
            TopicNotFoundError: there is no such topic.
            BrokerUnreachableError: no broker answered in time.
        """
        return await self._run(describe_topic(self._session, name, self._deadline()))

    async def alter_topic(
        self,
        name: str,
        *,
        partitions: int | None = None,
        config: Mapping[str, object | None] | None = None,
        validate_only: bool = False,
    ) -> None:
        """Change a topic, whole or not at all.

        Args:
            name: an existing topic.
            partitions: how many it shall have, never fewer than now; None keeps them. Keyed
                records written from then on may go to other partitions than before.
            config: settings to change; None as a value goes back to the default.
            validate_only: only check the request: raise the same errors, but change nothing.

        Raises:
            TopicNotFoundError: there is no such topic.
            InvalidTopicError: fewer partitions than now.
            InvalidSettingError: a setting is unknown or out of range.
            BrokerUnreachableError: no broker answered in time.
        """
        await self._run(
            alter_topic(
                self._session,
                name,
                partitions,
                alteration_text(config),
                validate_only,
                self._deadline(),
            )
        )

    async def delete_topic(self, name: str, *, validate_only: bool = False) -> None:
        """Delete a topic with all its records.

        Args:
            name: an existing topic.
            validate_only: only check the request: raise the same errors, but delete nothing.

        Raises:
            TopicNotFoundError: there is no such topic.
            BrokerUnreachableError: no broker answered in time.
        """
        await self._run(delete_topic(self._session, name, validate_only, self._deadline()))

    async def offsets(self, name: str, *, time: Timestamp | None = None) -> list[PartitionOffsets]:
        """Give the ends of every partition of a topic, and the offsets for a time.

        Raises:
            TopicNotFoundError: there is no such topic.
            BrokerUnreachableError: no broker answered in time.
        """
        return await self._run(topic_offsets(self._session, name, time, self._deadline()))

    async def cluster(self) -> ClusterInfo:
        """Give the cluster as one broker sees it.

        Raises:
            BrokerUnreachableError: no broker answered in time.
        """
        return await self._run(cluster_info(self._session, self._deadline()))

    async def health(self) -> list[BrokerHealth]:
        """Ask every broker for its health; a silent broker is reported as not live.

        Raises:
            BrokerUnreachableError: no broker answered in time.
        """
        return await self._run(broker_health(self._session, self._deadline()))

    async def cluster_health(self, topics: Sequence[str] | None = None) -> ClusterHealth:
        """Find out whether clients can write and read, and whether one broker may fail.

        One responding broker is enough. A broker that is silent for three seconds counts as down.
        Without the grant ``monitor``, only the caller's own topics are assessed.

        Args:
            topics: report only the problems of these topics, and those of the quorum.

        Raises:
            BrokerUnreachableError: no broker at all responded in time.
            TopicNotFoundError: one of ``topics`` does not exist.
        """
        return await self._run(cluster_health(self._session, topics, self._deadline()))

    async def describe_cluster(self) -> ClusterDescription:
        """Give members and partitions that need attention, as the controller sees them.

        Raises:
            BrokerUnreachableError: no broker answered in time.
        """
        return await self._run(describe_cluster(self._session, self._deadline()))

    async def alter_member(self, node_id: int, action: MemberAction) -> None:
        """Change one member of the cluster.

        Args:
            node_id: the broker to change.
            action: ``promote`` makes it a voter of the metadata quorum, once it has caught up;
                ``demote`` undoes that. ``remove`` removes a broker without replicas. ``transfer``
                makes it the controller. ``maintenance_on`` keeps leadership and new replicas away,
                until ``maintenance_off``. ``restart`` restarts its process cleanly, with the
                installed release.

        Raises:
            BrokerError: it cannot be done; the error says why.
            BrokerUnreachableError: no broker answered in time.
        """
        await self._run(alter_member(self._session, node_id, action, self._deadline()))

    async def reassign(self, moves: Mapping[TopicPartition, Sequence[int] | None]) -> None:
        """Move partitions to other brokers in the background, all or none.

        Args:
            moves: for each partition the node ids of its replicas, the preferred leader first; None
                cancels a reassignment in progress.

        Raises:
            TopicNotFoundError, PartitionNotFoundError: the topic or the partition does not exist.
            BrokerError: a broker is unknown, or nothing is in progress that could be cancelled.
            BrokerUnreachableError: no broker answered in time.
        """
        await self._run(reassign(self._session, moves, self._deadline()))

    async def set_replication_factor(self, topic: str, factor: int) -> None:
        """Set the number of replicas of a topic's partitions; the cluster places them.

        Raises:
            TopicNotFoundError: there is no such topic.
            BrokerError: there are not enough brokers.
            BrokerUnreachableError: no broker answered in time.
        """
        await self._run(set_replication_factor(self._session, topic, factor, self._deadline()))

    async def elect_leaders(
        self, partitions: Iterable[TopicPartition] | None = None, *, unclean: bool = False
    ) -> Election:
        """Give partitions back to their preferred leaders, where those are in sync.

        Args:
            partitions: the partitions to elect leaders for; None for all.
            unclean: for partitions without a leader, take the fullest live replica, although it
                was not in sync. Acknowledged records may be lost; the warnings name the partitions.

        Raises:
            TopicNotFoundError, PartitionNotFoundError: the topic or the partition does not exist.
            BrokerUnreachableError: no broker answered in time.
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
            BrokerUnreachableError: no broker answered in time.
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
            BrokerUnreachableError: no broker answered in time.
        """
        return await self._run(rebalance(self._session, dry_run, leaders_only, self._deadline()))

    async def replace_broker(
        self, old_id: int, new_id: int, *, dry_run: bool = False
    ) -> tuple[ReplicaMove, ...]:
        """Move all duties of one broker to another, then remove the old broker.

        The cluster continues by itself; ``copy_progress`` and ``describe_cluster`` show the
        progress.

        Args:
            old_id: the broker that goes, alive or dead.
            new_id: the broker that takes its replicas, its leaderships and its vote.
            dry_run: only report the planned moves.

        Raises:
            BrokerError: it cannot be done; the error says why.
            BrokerUnreachableError: no broker answered in time.
        """
        action = "plan" if flag_of("dry_run", dry_run) else "begin"
        return await self._run(
            replace_broker(self._session, action, old_id, new_id, self._deadline())
        )

    async def cancel_replacement(self, old_id: int) -> tuple[ReplicaMove, ...]:
        """Cancel a replacement: unfinished moves are undone, and their space is freed.

        Raises:
            BrokerError: the broker is not being replaced.
            BrokerUnreachableError: no broker answered in time.
        """
        return await self._run(
            replace_broker(self._session, "cancel", old_id, -1, self._deadline())
        )

    async def alter_cluster(
        self, settings: Mapping[str, object | None] | None = None
    ) -> tuple[ClusterSetting, ...]:
        """Change cluster-wide settings; return all of them.

        Args:
            settings: ``default_replication_factor``, ``default_partitions``,
                a topic default such as ``default_retention_ms``,
                ``replication_throttle_bytes_per_s`` or ``finalize_upgrade_after_ms``; None as a
                value leaves it to the brokers. ``level`` can only be raised, and never taken back.

        Raises:
            InvalidSettingError: a setting is unknown or out of range.
            BrokerUnreachableError: no broker answered in time.
        """
        return await self._run(alter_cluster(self._session, settings, self._deadline()))

    async def compare_replicas(
        self, partition: TopicPartition, replicas: Sequence[int]
    ) -> tuple[int, tuple[ReplicaDifference, ...]]:
        """Compare the committed records of a partition's replicas, byte by byte.

        Reads all of it from the brokers' disks, in small pieces.

        Args:
            partition: the partition to compare.
            replicas: the brokers whose replicas to compare.

        Returns:
            How many bytes of each were compared, and the differences.
        """
        return await self._run(
            compare_replicas(self._session, partition, replicas, self._deadline())
        )

    # --- Groups -----------------------------------------------------------------------------------

    async def list_groups(self) -> list[GroupListing]:
        """All groups, by name.

        Raises:
            ClientError: a coordinator could not be reached.
        """
        return await self._run(list_groups(self._session, self._deadline()))

    async def describe_group(self, name: str) -> GroupInfo:
        """Members of a group, and how far it is: lag in records and in time.

        Raises:
            GroupNotFoundError: there is none of this name.
            ClientError: its coordinator could not be reached.
        """
        return await self._run(
            describe_group(self._session, name, wall_clock_ms(), self._deadline())
        )

    async def reset_group(
        self,
        name: str,
        offsets: Mapping[TopicPartition, int | None],
        *,
        validate_only: bool = False,
    ) -> None:
        """Set the offsets of a group without members, all of them or none.

        Args:
            name: the group's name; a group that does not exist yet will start at these offsets.
            offsets: for each partition, the next offset to read; None deletes its offset.
            validate_only: only say whether it could be done.

        Raises:
            GroupNotEmptyError: it has members: stop them first.
            OffsetOutOfRangeError: an offset lies beyond the end of its partition.
            TopicNotFoundError, PartitionNotFoundError: there is no such partition.
            ClientError: its coordinator could not be reached.
        """
        await self._run(
            reset_offsets(self._session, name, offsets, self._deadline(), dry_run=validate_only)
        )

    async def delete_group(self, name: str, *, validate_only: bool = False) -> None:
        """Forget a group without members, and its offsets.

        Raises:
            GroupNotFoundError: there is none of this name.
            GroupNotEmptyError: it has members: stop them first.
            ClientError: its coordinator could not be reached.
        """
        await self._run(delete_group(self._session, name, self._deadline(), dry_run=validate_only))
