"""Consumer lag for metrics, computed from local replicas or sampled from leaders."""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING

from streambus_broker.network.calls import TimeSlice
from streambus_broker.network.peers import PeerError
from streambus_broker.network.steps import collect_in_steps, sort_in_steps
from streambus_broker.partitions.marker_counts import count_indexed_markers, count_markers
from streambus_protocol import (
    LATEST,
    CountMarkersRequest,
    CountMarkersResponse,
    ListOffsetsRequest,
    ListOffsetsResponse,
    MarkerQuery,
    NamedTuple,
    OffsetQuery,
    OffsetRange,
)

if TYPE_CHECKING:
    from streambus_broker.coordinators.entries import ClaimValue
    from streambus_broker.coordinators.service import CoordinatorService
    from streambus_broker.coordinators.shard import Group
    from streambus_broker.network.peers import PeerConnection
    from streambus_broker.network.steps import Steps
    from streambus_broker.partitions.node import Node
    from streambus_broker.quorum.raft_transport import RaftTransport

LAG_REFRESH_INTERVAL_S = 10.0
_TIMEOUT_S = 2.0
_PARTITIONS_MAX = 5_000


class _Sample(NamedTuple):
    """End offsets by partition, and the lags that are corrected for transaction markers."""

    ends: dict[tuple[str, int], int]
    lags: dict[tuple[str, str, int], int]


class LagTracker:
    """Computes consumer lag, and caches the end offsets of other brokers' partitions.

    Args:
        node: This broker, which knows the ends of its in-sync replicas.
        coordinators: This broker's coordinators; end offsets are requested only for the partitions
            that their groups consume.
        transport: The connections to other brokers.
    """

    def __init__(
        self, node: Node, coordinators: CoordinatorService, transport: RaftTransport
    ) -> None:
        self._node = node
        self._coordinators = coordinators
        self._transport = transport
        self._remote_sample = _Sample({}, {})

    def reported_groups(self) -> Steps[tuple[list[Group], int]]:
        """Select the groups that have lag metrics, and count the others.

        Abandoned groups stay for weeks, so the groups without members are limited.
        """
        reported: list[Group] = []
        empty: list[tuple[int, Group]] = []
        for group in self._coordinators.groups():
            yield
            if group.members or group.classic or group.is_queue or group.value is None:
                reported.append(group)
            else:  # consumers that choose their partitions commit without being members
                commits_ms = (claim.committed_ms for claim in group.claims.values())
                empty.append((max((group.value.emptied_ms, *commits_ms)), group))
        room, count = self._node.config.metrics_empty_group_offsets_max, len(reported) + len(empty)
        for _, group in (yield from sort_in_steps(empty, lambda each: -each[0])):
            if room <= 0:
                break
            room -= len(group.claims) or 1
            reported.append(group)
        return reported, count - len(reported)

    def lag(self, group: str, claim: ClaimValue) -> int | None:
        """Count a group's unfinished records; None if the partition's end is not known."""
        where = (claim.topic, claim.partition)
        if claim.offset < 0:
            return None
        if self._is_in_sync(*where):
            log = self._node.logs[where]
            left = _offsets_left(claim, log.high_watermark)
            return left and max(
                0, left - count_indexed_markers(log, _marker_query(claim, log.high_watermark))
            )
        end = self._remote_sample.ends.get(where)
        if end is None:
            return None
        left = _offsets_left(claim, end)
        return min(left, self._remote_sample.lags.get((group, *where), left))

    def _is_in_sync(self, topic: str, partition: int) -> bool:
        """Whether this broker has an in-sync replica; any other replica may be hours behind."""
        known = self._node.state.topics.get(topic)
        return (
            (topic, partition) in self._node.logs
            and known is not None
            and partition < len(known.partitions)
            and self._node.config.node_id in known.partitions[partition].in_sync
        )

    async def refresh(self) -> None:
        """Refresh the data needed to compute consumer lag.

        Counts transaction markers in local replicas, and queries the leaders of all other
        partitions.
        """
        node = self._node
        local: list[MarkerQuery] = []
        remote: dict[int, list[tuple[str, ClaimValue]]] = {}
        turn = TimeSlice(node.server, node.steady_s)
        await self._coordinators.all()
        for group in (await turn.run(self.reported_groups()))[0]:
            for claim in list(group.claims.values()):
                await turn.yield_if_expired()
                where, topic = (
                    (claim.topic, claim.partition),
                    node.state.topics.get(claim.topic),
                )
                if self._is_in_sync(*where):
                    if 0 <= claim.offset < (end := node.logs[where].high_watermark):
                        local.append(_marker_query(claim, end))
                elif topic is not None and claim.partition < len(topic.partitions):
                    leader = topic.partitions[claim.partition].leader
                    remote.setdefault(leader, []).append((group.name, claim))
        await count_markers(node, CountMarkersRequest(tuple(local)))
        sample = _Sample({}, {})
        for leader, claims in remote.items():
            if (link := self._transport.link(leader)) is not None:
                with contextlib.suppress(PeerError, TimeoutError):
                    await _query_leader(link, claims, sample, turn)
        self._remote_sample = sample


async def _query_leader(
    link: PeerConnection, claims: list[tuple[str, ClaimValue]], sample: _Sample, turn: TimeSlice
) -> None:
    """Query a leader for end offsets and transaction marker counts, and update ``sample``.

    End offsets are stored first, because older brokers reject the request for marker counts.
    """
    wanted = (OffsetQuery(claim.topic, claim.partition, LATEST) for _, claim in claims)
    requested = tuple(dict.fromkeys(await turn.run(collect_in_steps(wanted))))[:_PARTITIONS_MAX]
    ends = await link.request(ListOffsetsRequest(requested), ListOffsetsResponse, _TIMEOUT_S)
    for query, one in zip(requested, ends.partitions, strict=True):
        if not one.error:
            sample.ends[query.topic, query.partition] = one.offset
    behind = [
        (group, claim, end)
        for group, claim in claims
        if 0 <= claim.offset < (end := sample.ends.get((claim.topic, claim.partition), 0))
    ][:_PARTITIONS_MAX]
    if behind:
        request = CountMarkersRequest(tuple(_marker_query(claim, end) for _, claim, end in behind))
        markers = await link.request(request, CountMarkersResponse, _TIMEOUT_S)
        for (group, claim, end), count in zip(behind, markers.counts, strict=True):
            if count:
                lag = max(0, _offsets_left(claim, end) - count)
                sample.lags[group, claim.topic, claim.partition] = lag


def _offsets_left(claim: ClaimValue, end: int) -> int:
    finished = sum(stop - start for start, stop in claim.finished) if claim.finished else 0
    return max(0, end - claim.offset - finished)


def _marker_query(claim: ClaimValue, end: int) -> MarkerQuery:
    finished = tuple(map(OffsetRange._make, claim.finished))
    return MarkerQuery(claim.topic, claim.partition, claim.offset, end, finished)
