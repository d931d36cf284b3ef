"""The fast path for Kafka clients: a request that repeats the last one skips translation.

A client that writes to one partition sends the same bytes again and again. Only the
correlation id differs, and the batch. A fast path keeps the translation of such a
request, and a template of its usual response. The native request still passes the pipeline.

Rules:

- A fast path is invalidated when its partition is removed or an access rule changes
  (`DataServer.fast_path_generation`).
- Every unusual request is left to the general path, and every unusual response to the translation.
- A test checks that both paths produce the same responses.
"""

from __future__ import annotations

import struct
from functools import cached_property
from typing import TYPE_CHECKING, Any

from streambus_broker.kafka.produce import ProduceTranslation, checked_batch
from streambus_protocol import (
    COORDINATION_TOPIC,
    ProducePartition,
    ProduceRequest,
    kafka,
)
from streambus_protocol.errors import BatchError

if TYPE_CHECKING:
    from streambus_broker.kafka.translation import Translation
    from streambus_broker.log.partition import PartitionLog
    from streambus_broker.network.connection import ApiStats

ID_FROM, ID_TO = 4, 8
"""The position of the correlation id in a request, after the API key and version."""
_NUMBERS = struct.Struct(">qqq")
_MARKS = (0x7FFF_0000_7FFF_0001,) * 3
"""Placeholders for the three numbers that differ between responses."""
_HEAD = struct.Struct(">ii")
_LENGTH_BYTES = 4
_LAST_TAGS = b"\0\0\0"
"""In flexible versions, the empty tags of the last partition, its topic, and the message."""
_FRAME_BYTES_MAX = 16 * 1024
"""The size limit: larger requests gain nothing, and an invalid batch would be checked twice."""
_KEPT_BYTES_MAX = 1024
"""The limit on cached request bytes, excluding the batch; no memory budget counts them."""
_VERSION_MIN = 5
"""The oldest version with a fast path; older responses lack the log start offset."""
_new_tuple = tuple.__new__


class FastPath:
    """The cached translation of a connection's last single-partition request.

    Attributes:
        translation: That request's translation, which builds the unusual responses.
        header: That request's header.
        stats: The counters of its API.
    """

    def __init__(
        self,
        translation: Translation,
        header: kafka.RequestHeader,
        log: PartitionLog,
        stats: ApiStats,
    ) -> None:
        self.translation = translation
        self.header = header
        self.stats = stats
        self._log = log
        self._node = translation.node
        self._key = (log.topic, log.partition)
        self._generation = self._node.server.fast_path_generation
        self._is_flexible = kafka.APIS[header.api_key].is_flexible(header.api_version)
        self._tags = _LAST_TAGS if self._is_flexible else b""

    def native(self, frame: bytes) -> Any:
        """Return the native request for a frame; None if the general path is needed."""
        raise NotImplementedError

    def to_response(self, found: Any, correlation_id: int) -> bytes | None:
        """Build the usual response's frame; None if the translation has to build it."""
        raise NotImplementedError

    def _is_open(self) -> bool:
        node = self._node
        return (
            self._generation == node.server.fast_path_generation
            and node.logs.get(self._key) is self._log
        )

    def _length(self, size: int) -> bytes:
        """Encode the length prefix of the records."""
        return kafka.write_varint(size + 1) if self._is_flexible else size.to_bytes(4)

    def _cut(self, found: Any) -> tuple[bytes, bytes]:
        """Encode a response; split the bytes after the correlation id at `_MARKS`."""
        frame = kafka.encode_response(
            self.translation.to_response(found, 0), self.header.api_version, 0
        )
        before, _, behind = frame[ID_TO:].rpartition(_NUMBERS.pack(*_MARKS))
        return before, behind


class ProduceFastPath(FastPath):
    """A produce request of one batch, apart from that batch."""

    _before = b""
    """The request's bytes between correlation id and records."""

    def learn(self, frame: bytes) -> bool:
        """Locate the batch in the translated frame; return False if that is ambiguous."""
        translation = self.translation
        assert isinstance(translation, ProduceTranslation)
        if not translation.is_plain or self._log.rewrite is not None:
            return False
        request = translation.request
        self._acks, self._timeout_ms = request.acks, max(0, request.timeout_ms)
        records = request.topic_data[0].partition_data[0].records
        start = len(frame) - len(self._tags) - len(records)
        self._before = frame[ID_TO : start - len(self._length(len(records)))]
        is_certain = frame.find(records) == start and self._records(frame) is not None
        translation.release()
        return is_certain and len(self._before) <= _KEPT_BYTES_MAX

    def native(self, frame: bytes) -> ProduceRequest | None:
        """Check the frame's batch, as the translation does."""
        log, records = self._log, self._records(frame)
        if records is None or not self._is_open() or log.rewrite is not None:
            return None
        try:
            header, batch = checked_batch(self._node, log, records)
        except BatchError:
            return None
        if header.producer_id >= 0 and log.producers.epoch_of(header.producer_id) < 0:
            return None
        partition = _new_tuple(ProducePartition, (*self._key, batch))
        return ProduceRequest(self._acks, self._timeout_ms, (partition,))

    def to_response(self, found: Any, correlation_id: int) -> bytes | None:
        """Acknowledge a batch."""
        [(error, _, *numbers)] = found
        if error:
            return None
        before, behind = self._template
        return _frame(correlation_id, before, _NUMBERS.pack(*numbers), behind)

    @cached_property
    def _template(self) -> tuple[bytes, bytes]:
        return self._cut([(0, None, *_MARKS)])

    def _records(self, frame: bytes) -> memoryview | None:
        """Return a frame's batch, if the rest of the frame matches the cached request."""
        at, stop = ID_TO + len(self._before), len(frame) - len(self._tags)
        is_alike = frame.startswith(self._before, ID_TO) and frame.endswith(self._tags)
        if not is_alike or stop > _FRAME_BYTES_MAX:
            return None
        if self._is_flexible:  # a varint; two bytes hold the length of every such batch
            start = at + 1 + (at < stop and frame[at] > 127)
        else:
            start = at + _LENGTH_BYTES
        if start >= stop or frame[at:start] != self._length(stop - start):
            return None
        return memoryview(frame)[start:stop]


def make_fast_path(
    translation: Translation, header: kafka.RequestHeader, frame: bytes, stats: ApiStats
) -> FastPath | None:
    """Create the fast path for a request that passed the pipeline; None if ineligible."""
    request, node = translation.request, translation.node
    if not isinstance(translation, ProduceTranslation):
        return None
    named = [(t.name, p.partition_index) for t in request.topic_data for p in t.partition_data]
    is_single = len(request.topic_data) == len(named) == 1
    if not is_single or header.api_version < _VERSION_MIN or node.server.fast_path_generation < 0:
        return None
    log = node.logs.get(named[0])
    if log is None or log.topic == COORDINATION_TOPIC or len(frame) > _FRAME_BYTES_MAX:
        return None
    fast_path = ProduceFastPath(translation, header, log, stats)
    return fast_path if fast_path.learn(frame) else None


def _frame(correlation_id: int, *pieces: bytes) -> bytes:
    length = ID_TO - ID_FROM + sum(map(len, pieces))
    return b"".join((_HEAD.pack(length, correlation_id), *pieces))
