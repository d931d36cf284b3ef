"""A low-level Kafka client with no automatic behaviour, so tests can send invalid requests."""

from __future__ import annotations

import socket
import time
from collections import deque
from typing import TYPE_CHECKING, Any, Self

from streambus_protocol import kafka
from streambus_protocol.kafka.messages.create_topics import (
    CreatableTopic,
    CreatableTopicConfig,
    CreateTopicsRequest,
)
from streambus_protocol.kafka.messages.fetch import FetchPartition, FetchRequest, FetchTopic
from streambus_protocol.kafka.messages.produce import (
    PartitionProduceData,
    ProduceRequest,
    TopicProduceData,
)

if TYPE_CHECKING:
    import ssl

    from streambus_protocol import Columns

ANSWER_SECONDS = 60


class KafkaClient:
    """One blocking connection.

    Args:
        address: ``host:port``.
        tls: The client's TLS context; None connects without TLS.
    """

    def __init__(self, address: str, tls: ssl.SSLContext | None = None) -> None:
        host, _, port = address.rpartition(":")
        self.socket = socket.create_connection((host, int(port)), ANSWER_SECONDS)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if tls is not None:
            self.socket = tls.wrap_socket(self.socket, server_hostname=host)
        self._decoder = kafka.FrameDecoder()
        self._frames: deque[bytes] = deque()
        self._asked: deque[tuple[type[Any], int, int]] = deque()
        self._sent = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.socket.close()

    def send(self, request: tuple[Any, ...], version: int, behind: bytes = b"") -> None:
        """Send a request; bytes ``behind`` lie within its frame."""
        self._sent += 1
        name = type(request).__name__.removesuffix("Request")
        (api,) = [api for api in kafka.APIS.values() if api.name == name]
        self._asked.append((api.response, version, self._sent))
        stream = kafka.encode_request(request, version, self._sent, "streambus")
        length = int.from_bytes(stream[:4], "big") + len(behind)
        self.socket.sendall(length.to_bytes(4, "big") + stream[4:] + behind)

    def receive_frame(self) -> bytes:
        """Give the next frame.

        Raises:
            ConnectionError: The broker has closed the connection.
        """
        while not self._frames:
            data = self.socket.recv(1 << 20)
            if not data:
                raise ConnectionError("closed")
            self._frames += self._decoder.receive(data)
        return self._frames.popleft()

    def receive(self) -> Any:
        """Return the response to the oldest pending request."""
        message, version, number = self._asked.popleft()
        correlation_id, response = kafka.decode_response(message, self.receive_frame(), version)
        assert correlation_id == number, "answers come in the order of the requests"
        return response

    def ask(self, request: tuple[Any, ...], version: int, behind: bytes = b"") -> Any:
        """Send a request and return its response."""
        self.send(request, version, behind)
        return self.receive()

    def create(self, topic: str, partitions: int = 1, config: dict[str, str] | None = None) -> None:
        """Create a topic, and wait until it can be used."""
        configs = tuple(map(CreatableTopicConfig._make, (config or {}).items()))
        wanted = CreatableTopic(topic, partitions, 1, configs=configs)
        response = self.ask(CreateTopicsRequest((wanted,), 30_000), 7)
        assert [one.error_code for one in response.topics] == [0], response
        deadline = time.monotonic() + ANSWER_SECONDS
        while self.fetch(topic).error_code:  # Kafka's leader learns of it a moment later
            assert time.monotonic() < deadline

    def produce(
        self, topic: str, batch: bytes, version: int = 9, acks: int = -1, name: str | None = None
    ) -> Any:
        """Send one batch to partition 0, with the transactional id ``name``; give the outcome."""
        data = TopicProduceData(topic, partition_data=(PartitionProduceData(0, batch),))
        response = self.ask(ProduceRequest(name, acks, 30_000, (data,)), version)
        return response.responses[0].partition_responses[0]

    def fetch(self, topic: str, version: int = 12, offset: int = 0, wait_ms: int = 100) -> Any:
        """Read partition 0 from an offset on."""
        partition = FetchPartition(0, fetch_offset=offset, partition_max_bytes=1 << 20)
        wanted = FetchTopic(topic, partitions=(partition,))
        request = FetchRequest(max_wait_ms=wait_ms, min_bytes=1, topics=(wanted,))
        return self.ask(request, version).responses[0].partitions[0]

    def read(self, topic: str, offset: int = 0) -> list[Columns]:
        """The records of partition 0 from an offset on, a batch at a time."""
        found: list[Columns] = []
        while True:  # a slow read returns only some of the batches
            fetched = self.fetch(topic, offset=offset)
            batches = list(kafka.iterate_records(fetched.records))
            found += batches
            if not batches or (offset := batches[-1].header.next_offset) >= fetched.high_watermark:
                return found
