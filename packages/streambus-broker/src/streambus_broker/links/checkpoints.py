"""The controller advances the checkpoint of an atomic link.

A checkpoint is a set of source offsets at which no transaction is partly committed. The controller
requests one from the source, and stores it in the metadata once the local copies have committed all
records before those offsets. Until then the checkpoint is only in memory, so a new controller
requests a new checkpoint.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.controller.commands import SetCheckpoint, encode_command
from streambus_broker.controller.link_records import (
    FOLLOWING,
    NO_CHECKPOINT,
    Checkpoint,
    TopicCheckpoint,
)
from streambus_broker.errors import RefusedError
from streambus_broker.links.source import TIMEOUT_S
from streambus_protocol import (
    ErrorCode,
    LinkCheckpointRequest,
    LinkCheckpointResponse,
    LinkPosition,
    NamedTuple,
)

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from streambus_broker.links.local import LinkProgressReport
    from streambus_broker.links.planner import Link
    from streambus_broker.links.source import SourceMetadata
    from streambus_broker.partitions.interfaces import Propose
    from streambus_broker.partitions.node import Node
    from streambus_client import AsyncLinkClient
    from streambus_protocol import CheckpointPartition, LinkProgress

_INTERVAL_S_MIN, _INTERVAL_S_MAX = 1.0, 30.0
_METADATA_BYTES_PER_S = 10_000
"""The rate limit for checkpoints in the metadata log; larger checkpoints are taken less often."""
_OVERDUE_MS = 120_000


class _Pending(NamedTuple):
    """A checkpoint of source offsets that the local topic copies have not reached yet.

    Attributes:
        follows: The number of the stored checkpoint when this one was requested.
        time_ms: When it was requested.
        topics: The link's topics at that time, in either cluster.
        source: The source's response.
    """

    follows: int
    time_ms: int
    topics: frozenset[str]
    source: LinkCheckpointResponse


class Checkpointer:
    """Advances a link's checkpoint: the source offsets to which a forced promotion rolls back.

    An instance serves one revision of the link's settings. Methods raise the errors in
    `RETRIABLE_ERRORS`.

    Args:
        node: This broker, the controller.
        link: The link.
    """

    def __init__(self, node: Node, propose: Propose, link: Link) -> None:
        self._node = node
        self._propose = propose
        self._link = link
        self._pending: _Pending | None = None
        self._interval_s = _INTERVAL_S_MIN
        self._due_s = 0.0

    @property
    def stored(self) -> Checkpoint:
        """The link's checkpoint as currently stored in the cluster metadata."""
        return self._node.state.checkpoints.get(self._link.name, NO_CHECKPOINT)

    async def clear(self) -> None:
        """Remove a fully caught-up link's checkpoint, so that its promotion drops no records."""
        self._pending = None
        if self.stored.time_ms >= 0 or not self.stored.number:
            await self._store(NO_CHECKPOINT._replace(number=self.stored.number + 1))

    async def store_if_copied(
        self,
        client: AsyncLinkClient,
        listing: SourceMetadata,
        survey: LinkProgressReport,
        active: Collection[bytes],
    ) -> None:
        """Store the pending checkpoint once the local copies have reached its offsets.

        The checkpoint is discarded if the copies can never match it.

        Args:
            client: The client of the source.
            listing: The source's topics, listed after the checkpoint was taken.
            survey: The progress of the copies.
            active: The source's ids of the topics that the link copies, or is about to.
        """
        pending = self._pending
        if pending is None:
            return
        partitions = [each for each in pending.source.partitions if each.topic_id in active]
        checkpoint = self._convert(pending, partitions)
        progress = [(each, self._progress(each, survey)) for each in partitions]
        positions = (LinkPosition(*each[:3], *each.end) for each in partitions)
        if (
            pending.follows != self.stored.number
            or any(
                copy
                and copy.compacted_to > checkpoint.topics[each.topic].stable_offset(each.partition)
                for each, copy in progress
            )
            or await listing.has_diverged(client, positions)
        ):
            self._pending = None
        elif all(copy and copy.high_watermark >= each.end.offset for each, copy in progress):
            self._pending = None
            await self._store(checkpoint)

    async def request_if_due(self, client: AsyncLinkClient, survey: LinkProgressReport) -> None:
        """Request the next checkpoint unless one is pending; report a stale stored checkpoint."""
        node, link, stored = self._node, self._link, self.stored
        now_ms, copies = (
            node.time.latest_ms(),
            [topic for topic, _ in link.mirror_topics(node.state)],
        )
        # A leader that has responded knows that the link is atomic, and tags the batches it copies.
        is_ready = all(
            each.partition_id in survey.partitions for topic in copies for each in topic.partitions
        )
        if self._pending is None and is_ready and node.loop.time() >= self._due_s:
            self._due_s = node.loop.time() + self._interval_s
            request = LinkCheckpointRequest(link.record.topics, link.record.groups)
            source = await client.ask(request, LinkCheckpointResponse, TIMEOUT_S)
            names = {each.name for each in copies} | {each.topic for each in source.partitions}
            self._pending = _Pending(stored.number, now_ms, frozenset(names), source)
        if 0 <= stored.time_ms < now_ms - _OVERDUE_MS:
            raise RefusedError(
                ErrorCode.OFFSET_NOT_AVAILABLE,
                f"the checkpoint is {(now_ms - stored.time_ms) // 1000} s old: check for a lagging"
                " topic here, and for a long transaction in the source",
            )

    def _progress(
        self, source: CheckpointPartition, survey: LinkProgressReport
    ) -> LinkProgress | None:
        topic = self._node.state.topics.get(source.topic)
        if topic is None or topic.copy is None or source.partition >= len(topic.partitions):
            return None
        if (topic.copy.state, topic.copy.source_id) != (FOLLOWING, source.topic_id):
            return None
        found = survey.partitions.get(topic.partitions[source.partition].partition_id)
        return found if found and found.compacted_to >= 0 else None

    def _convert(self, pending: _Pending, partitions: Sequence[CheckpointPartition]) -> Checkpoint:
        by_topic: dict[str, list[CheckpointPartition]] = {one: [] for one in sorted(pending.topics)}
        for each in sorted(partitions):
            by_topic[each.topic].append(each)
        local_topics = self._node.state.topics
        topics = {
            name: TopicCheckpoint(
                local_topics[name].topic_id if name in local_topics else b"",
                tuple(each.end.offset for each in own),
                tuple(each.undecided for each in own),
            )
            for name, own in by_topic.items()
        }
        return Checkpoint(pending.follows + 1, pending.time_ms, topics, pending.source.offsets)

    async def _store(self, checkpoint: Checkpoint) -> None:
        command = SetCheckpoint(self._link.name, self._link.record.revision, *checkpoint)
        wanted_s = len(encode_command(command)) / _METADATA_BYTES_PER_S
        self._interval_s = max(_INTERVAL_S_MIN, min(wanted_s, _INTERVAL_S_MAX))
        await self._propose(command)
