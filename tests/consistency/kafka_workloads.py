"""Programs that send Kafka's requests, and retry them on a new connection after a timeout.

Kafka's real clients have their own threads and sockets, so they cannot run under virtual time.
"""

import asyncio
import contextlib
import struct
from collections import Counter

from streambus_protocol import ApiKey, BatchFlags, ProducerStamp, kafka
from streambus_protocol.kafka import KafkaErrorCode as Code
from streambus_protocol.kafka.messages import (
    add_offsets_to_txn,
    add_partitions_to_txn,
    api_versions,
    end_txn,
    init_producer_id,
    join_group,
    leave_group,
    offset_commit,
    produce,
    sync_group,
    txn_offset_commit,
)
from tests.cluster.hosts import PORT
from tests.consistency.workloads import INPUT, ORDERS, OUTPUT, PARTITIONS, OffsetWorkload

_APIS = {api.name: (key, api.response) for key, api in kafka.APIS.items()}
_TIMEOUT_S = 0.7
_ELSEWHERE = (Code.NOT_LEADER_OR_FOLLOWER, Code.NOT_COORDINATOR, Code.COORDINATOR_NOT_AVAILABLE)
_AGAIN = (
    Code.COORDINATOR_LOAD_IN_PROGRESS, Code.CONCURRENT_TRANSACTIONS, Code.REQUEST_TIMED_OUT,
    Code.NOT_ENOUGH_REPLICAS, Code.NOT_ENOUGH_REPLICAS_AFTER_APPEND, Code.KAFKA_STORAGE_ERROR,
)  # fmt: skip


class KafkaError(Exception):
    """A response has an error that a retry does not fix."""


def carries_kafka(name, source):
    """Match a host's Kafka request of this API."""
    key = _APIS[name][0].to_bytes(2)
    return lambda sender, _, data: sender == source and data[4:6] == key


def _error_code(message):
    """The first error at any depth of a response, or 0."""
    own = getattr(message, "error_code", 0) or getattr(message, "partition_error_code", 0)
    parts = (each for each in message if isinstance(each, tuple | list))
    return own or next(filter(None, map(_error_code, parts)), 0)


class KafkaWorkload(OffsetWorkload):
    """Has one connection for each role, and finds a role's broker by trying them in turn."""

    async def session(self):
        self._streams = streams = {}
        self._turns = Counter()
        try:
            await self.work()
        except KafkaError as error:
            self.failed(error)
            await asyncio.sleep(0.1)
        finally:
            for _, writer in streams.values():
                writer.close()

    async def work(self):
        raise NotImplementedError

    async def ask(self, role, request, version):
        """Repeat a request until it succeeds, or fails for good with `KafkaError`."""
        while True:
            code = None
            with contextlib.suppress(OSError, EOFError):
                async with asyncio.timeout(_TIMEOUT_S):
                    response = await self._exchange(role, request, version)
                code = Code(_error_code(response))
            self.last_error = f"{type(request).__name__} to {role}: {code!r}"
            self.note(self.last_error)
            if code == Code.NONE:
                return response
            if code in _AGAIN:
                await asyncio.sleep(0.05)
            elif code is None or code in _ELSEWHERE:
                await self._disconnect(role, has_moved=code is not None)
            else:
                raise KafkaError(self.last_error)

    async def _disconnect(self, role, *, has_moved):
        if streams := self._streams.pop(role, None):
            streams[1].close()
        if has_moved or not streams or self.random.random() < 0.5:
            self._turns[role] += 1
            await asyncio.sleep(0 if self._turns[role] % 3 else 0.1)

    async def _exchange(self, role, request, version):
        if role not in self._streams:
            hosts = self.scenario.hosts.all
            host = hosts[self._turns[role] % len(hosts)]
            self._streams[role] = await asyncio.open_connection(host.name, PORT)
            await self._exchange(role, api_versions.ApiVersionsRequest(), 0)
        reader, writer = self._streams[role]
        writer.write(kafka.encode_request(request, version, 1, self.name))
        frame = await reader.readexactly(int.from_bytes(await reader.readexactly(4)))
        _, response = _APIS[type(request).__name__.removesuffix("Request")]
        return kafka.decode_response(response, frame, version)[1]

    async def init_producer(self, name=None):
        request = init_producer_id.InitProducerIdRequest(name, 2000)
        response = await self.ask("coordinator", request, 3)
        self.identity = response.producer_id, response.producer_epoch
        self._sequences = Counter()

    async def produce(self, partition, value, name=None):
        batch = kafka.encode_record_batch(
            [value], base_timestamp_ms=self.scenario.simulation.wall_clock_ms(),
            flags=BatchFlags.TRANSACTIONAL if name else 0,
            producer=ProducerStamp(*self.identity, self._sequences[partition]),
        )  # fmt: skip
        rows = (produce.PartitionProduceData(partition, batch),)
        topics = (produce.TopicProduceData(OUTPUT, partition_data=rows),)
        await self.ask(partition, produce.ProduceRequest(name, -1, 5000, topics), 9)
        self._sequences[partition] += 1


class KafkaSends(KafkaWorkload):
    """An idempotent producer."""

    requests = ("Produce",)

    async def work(self):
        await self.init_producer()
        while not self.is_done:
            write = self.history.begin(self.writer)
            await self.produce(0, *write.values)
            write.is_stored = True
            self.succeeded()
            await self.pause(0.3)


class KafkaTransfers(KafkaWorkload):
    """Transactions that all have one epoch, as librdkafka's do. Some include an offset."""

    requests = ("Produce", "EndTxn", "AddPartitionsToTxn", "TxnOffsetCommit")
    peer_requests = (ApiKey.ENLIST, *[ApiKey.WRITE_MARKERS] * 4)

    async def work(self):
        await self.init_producer(self.name)
        while not self.is_done:
            await self._transfer()

    async def _transfer(self):
        write = self.history.begin(self.writer, PARTITIONS, is_stored=False)
        offset = self.random.choice((None, self.random.randrange(1, ORDERS)))
        commits = self.scenario.healed or self.random.random() < 0.6
        self.note("begins", write.values[0].strip(), self.identity, offset, commits)
        await self._add_partitions()
        for partition, value in enumerate(write.values):
            await self.produce(partition, value, self.name)
        if offset:
            await self._add_offset(offset)
        await self.pause(0.2)
        if commits:
            write.is_stored = None
            if offset:
                self.offset.attempt(offset)
        await self.ask("coordinator", end_txn.EndTxnRequest(self.name, *self.identity, commits), 3)
        write.is_stored = commits
        self.succeeded()
        if commits and offset:
            self.offset.acknowledge(offset)

    async def _add_partitions(self):
        topic = add_partitions_to_txn.AddPartitionsToTxnTopic(OUTPUT, tuple(range(PARTITIONS)))
        request = add_partitions_to_txn.AddPartitionsToTxnRequest(
            (), self.name, *self.identity, (topic,)
        )
        await self.ask("coordinator", request, 3)

    async def _add_offset(self, offset):
        request = add_offsets_to_txn.AddOffsetsToTxnRequest(self.name, *self.identity, self.name)
        await self.ask("coordinator", request, 3)
        rows = (txn_offset_commit.TxnOffsetCommitRequestPartition(0, offset),)
        topics = (txn_offset_commit.TxnOffsetCommitRequestTopic(INPUT, partitions=rows),)
        request = txn_offset_commit.TxnOffsetCommitRequest(
            self.name, self.name, *self.identity, topics=topics
        )
        await self.ask("group", request, 3)


class KafkaCommits(KafkaWorkload):
    """Commits as a standalone consumer, or as a static member that leaves its group empty."""

    requests = ("OffsetCommit",)

    async def prepare(self, _admin):
        self._instance = self.random.choice((self.name, self.name, None))

    async def work(self):
        generation, member = await self._join() if self._instance else (-1, "")
        while not self.is_done and self.random.random() < 0.85:
            offset = self.random.randrange(1, ORDERS)
            rows = (offset_commit.OffsetCommitRequestPartition(0, offset),)
            topics = (offset_commit.OffsetCommitRequestTopic(INPUT, partitions=rows),)
            request = offset_commit.OffsetCommitRequest(
                self.name, generation, member, self._instance, topics=topics
            )
            self.note("commits", offset)
            self.offset.attempt(offset)
            await self.ask("group", request, 7)
            self.offset.acknowledge(offset)
            self.succeeded()
            await self.pause(0.3)
            await self.check()
        if member:
            await self.ask("group", leave_group.LeaveGroupRequest(self.name, member), 1)
        await self.pause(1.5)
        await self.check()

    async def _join(self):
        topics = struct.pack(">hih", 0, 1, len(INPUT)) + INPUT.encode()
        protocol = join_group.JoinGroupRequestProtocol("range", topics + bytes(4))
        request = join_group.JoinGroupRequest(
            self.name, 30_000, 1000, "", self.name, "consumer", (protocol,)
        )
        joined = await self.ask("group", request, 5)
        identity = joined.generation_id, joined.member_id
        assignment = topics + struct.pack(">iii", 1, 0, 0)
        rows = (sync_group.SyncGroupRequestAssignment(joined.member_id, assignment),)
        request = sync_group.SyncGroupRequest(self.name, *identity, self.name, assignments=rows)
        await self.ask("group", request, 3)
        return identity
