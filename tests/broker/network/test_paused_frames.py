"""In simulation: unfinished requests that wait for the memory budget."""

import asyncio

from streambus_broker.testing import SimulatedCluster
from streambus_client import AsyncAdmin
from streambus_protocol import kafka
from streambus_protocol.kafka.messages import produce

PART_BYTES, TIMEOUT_S = 20_000, 5


class Uploads:
    """A broker with a budget of 1 MiB. Its producers use acks=0, so a disconnect loses records."""

    def __init__(self):
        limits = {"frame_timeout_ms": TIMEOUT_S * 1000, "idle_timeout_ms": 2 * TIMEOUT_S * 1000}
        self.cluster = SimulatedCluster(1, brokers=1, queued_bytes_max=1 << 20, **limits)

    def run(self, scenario):
        async def program():
            async with AsyncAdmin(self.cluster.address, random=self.cluster.random) as admin:
                await admin.create_topic("t", config={"max_message_bytes": "4MiB"})
            await scenario(self.cluster.machines[1].broker.node)

        self.cluster.run(program, limit_s=200)

    async def begin(self, size_bytes, first_bytes):
        """Send the start of a request; return a function that sends the rest with pauses."""
        batch = kafka.encode_record_batch([bytes(size_bytes)], base_timestamp_ms=1000)
        parts = (produce.PartitionProduceData(0, batch),)
        topics = (produce.TopicProduceData("t", partition_data=parts),)
        frame = kafka.encode_request(produce.ProduceRequest(None, 0, 1000, topics), 7, 1, "")
        host, port = self.cluster.address.split(":")
        loop = asyncio.get_running_loop()
        transport, _ = await loop.create_connection(asyncio.Protocol, host, int(port))
        transport.write(frame[:first_bytes])
        await asyncio.sleep(0.02)

        async def finish(pause_s):
            for at in range(first_bytes, len(frame), PART_BYTES):
                transport.write(frame[at : at + PART_BYTES])
                await asyncio.sleep(pause_s)

        return finish


def test_a_paused_request_outlasts_the_slow_upload_before_it():
    uploads = Uploads()

    async def scenario(node):
        slow = await uploads.begin(1_500_000, 1_100_000)
        fast = await uploads.begin(900_000, PART_BYTES)
        await asyncio.gather(slow(1), fast(0.01))
        assert node.server.reading_paused
        assert node.logs["t", 0].next_offset == 2

    uploads.run(scenario)


def test_small_requests_pass_a_stalled_upload():
    uploads = Uploads()

    async def scenario(node):
        await uploads.begin(1_500_000, 1_100_000)
        small = await uploads.begin(100_000, PART_BYTES)
        await small(0.1)
        assert node.logs["t", 0].next_offset == 1

    uploads.run(scenario)


def test_stalled_uploads_expire_together():
    uploads = Uploads()

    async def scenario(node):
        for _ in range(30):
            await uploads.begin(900_000, 300_000)
        assert node.server.reading_paused
        await asyncio.sleep(2 * TIMEOUT_S + 3)
        assert node.server.held_bytes == 0

    uploads.run(scenario)
