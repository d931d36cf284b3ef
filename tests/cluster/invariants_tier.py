"""The invariants of tiered storage, checked against the newest metadata that any broker had.

- Every referenced object exists, and the segments cover their remote log without a gap.
- Where nothing expires, every offset is local or in a committed segment, on every replica.
- Both tiers and all replicas hold the same bytes at an offset.
"""

from streambus_broker.remote.repository import TierRepository
from streambus_protocol import iterate_batches
from tests.support.history import CheckFailedError


class _Contents:
    """Reads a simulated bucket without latency or faults, so that no time passes in a check."""

    def __init__(self, bucket):
        self._objects = bucket.objects

    async def read(self, name):
        if name not in self._objects:
            raise CheckFailedError(f"the referenced object {name} was deleted")
        return self._objects[name]

    async def read_range(self, name, start, size_bytes):
        return (await self.read(name))[start : start + size_bytes]


class TierChecker:
    """Checks the brokers against the store; ``kept`` names the topics in which nothing expires."""

    def __init__(self, hosts, kept):
        self._hosts = hosts
        self._kept = kept
        self._repository = TierRepository(_Contents(hosts.bucket), None)
        self._index, self._pointers = -1, {}
        self._segments = {}
        self._batches = {}

    def _nodes(self):
        return [host.node for host in self._hosts.all if host.node is not None]

    async def check(self):
        """Check the pointers and the logs; return the names of the referenced objects."""
        for node in self._nodes():
            if node.state.index > self._index:
                self._index, self._pointers = node.state.index, dict(node.state.remote_logs)
        referenced = set()
        for partition_id, remote in self._pointers.items():
            if remote not in self._segments:
                self._segments[remote] = await self._read_segments(partition_id, remote)
            referenced |= {remote.manifest, *self._segments[remote]}
        if lost := referenced - self._hosts.bucket.objects.keys():
            raise CheckFailedError(f"the referenced object {min(lost)} was deleted")
        for node in self._nodes():
            for log in (each for each in node.logs.values() if each.topic in self._kept):
                remote = self._pointers.get(log.partition_id)
                start, end = (remote.start_offset, remote.end_offset) if remote else (0, 0)
                if start or log.local_start_offset > end or (log.leads and log.earliest_offset):
                    raise CheckFailedError(
                        f"broker {node.config.node_id} has records of {log.topic} in neither tier:"
                        f" earliest {log.earliest_offset}, local {log.local_start_offset}, {remote}"
                    )
        return referenced

    async def _read_segments(self, partition_id, remote):
        repository, position, names = self._repository, remote.start_offset, []
        manifest = await repository.read_manifest(remote.manifest)
        async for segment in repository.segments(manifest.clipped(position, remote.end_offset)):
            if segment.start_offset != position:
                break
            position = segment.end_offset
            names.append(segment.name)
        if position != remote.end_offset:
            raise CheckFailedError(f"{remote} has a gap at {position}")
        for chunk in await repository.read_index(manifest.segments[-1]):
            self.compare(partition_id, (await repository.read_chunk(chunk)).batches)
        return names

    def compare(self, partition_id, batches):
        """Compare committed batches with all earlier copies from either tier."""
        for header, view in iterate_batches(batches):
            place = partition_id, header.base_offset
            if self._batches.setdefault(place, bytes(view)) != view:
                raise CheckFailedError(f"two copies of the batch at {place} differ")
