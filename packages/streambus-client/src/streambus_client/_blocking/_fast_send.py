"""The fast path of ``send``: per-partition prepared state, reused until it becomes stale."""

from __future__ import annotations

import math
import time
from functools import partial
from typing import TYPE_CHECKING

from streambus_client._blocking._time_limit import current_call, limited_s
from streambus_client._network.operations import (
    OVERDUE_S,
    connect_timeout_s,
    leader,
    leader_check_for,
    refresh_metadata,
    response_timeout_s,
)
from streambus_client._producer.core import resolve_partition_count
from streambus_client._producer.encoding import ProduceTemplate
from streambus_client.errors import ConnectionLostError, RequestTimedOutError
from streambus_client.runtime.clocks import monotonic
from streambus_protocol import ApiKey

if TYPE_CHECKING:
    from streambus_client._addresses import Address
    from streambus_client._blocking._connection import BlockingConnection
    from streambus_client._blocking._driver import Runner
    from streambus_client._network.connection import Response
    from streambus_client._producer.core import ProducerCore
    from streambus_client._types import TopicPartition


class FastPath:
    """The prepared state for a ``send`` to one partition.

    Attributes:
        where: The partition.
        address: The address of its leader.
        idle: The pool's idle connections to the leader.
        template: The prebuilt frame, without the record.
        topic_id: The topic's id, as last known.
    """

    __slots__ = ("address", "idle", "template", "topic_id", "where")

    def __init__(
        self,
        where: TopicPartition,
        address: Address,
        idle: list[BlockingConnection],
        template: ProduceTemplate,
        topic_id: bytes,
    ) -> None:
        self.where = where
        self.address = address
        self.idle = idle
        self.template = template
        self.topic_id = topic_id


class FastPaths:
    """All fast paths of one producer.

    Args:
        runner: The producer's runner.
        core: The producer's state machine, which performs no I/O.

    Attributes:
        pool: The connections that carry the records.
        single_partition: The fast paths of topics with one partition, by topic name. These topics
            need no partitioner.
        expire_at: The monotonic time, in seconds, at which the fast paths' metadata expires.
        first_wait_s: How long ``send`` waits for a response before it calls `finish`.
    """

    def __init__(self, runner: Runner, core: ProducerCore) -> None:
        self._runner = runner
        self._session = runner.session
        self._core = core
        self.pool = runner.pool.for_requests(answered=core.options.acks != 0)
        self._fast_paths: dict[TopicPartition, FastPath] = {}
        self.single_partition: dict[str, FastPath] = {}
        self.expire_at = 0.0
        repeatable = core.options.repeatable
        self._timeout_s = response_timeout_s(self._session.options, 0, repeatable=repeatable)
        self.first_wait_s = min(OVERDUE_S, self._timeout_s / 4)

    def clear(self) -> None:
        """Drop all fast paths; they are rebuilt on demand. Call under the client's lock."""
        self._fast_paths.clear()
        self.single_partition.clear()

    def find(self, topic: str, key: bytes | None, partition: int | None) -> FastPath:
        """Choose the partition of a record and find or prepare its fast path.

        Raises:
            ClientError: there is no such topic or partition, or no broker was reached in time.
        """
        core, runner = self._core, self._runner
        now = monotonic()
        if (self._fast_paths and now >= self.expire_at) or now > core.fresh_until(topic):
            self._refresh_metadata(topic)
        count = self._session.cluster.partition_count(topic) or 0
        if (partition or 0) >= count:
            count = runner.run(
                resolve_partition_count(self._session, topic, partition, self._deadline())
            )
        with runner.lock:
            where = core.choose_partition(topic, key, partition, count)
            core.partitioner.batch_closed(topic, where.partition)
            fast_path = self._fast_paths.get(where)
        if fast_path is None:
            fast_path = self._prepare(where)
            self._fast_paths[where] = fast_path
            if count == 1 and not callable(core.options.partitioner):
                self.single_partition[topic] = fast_path
        return fast_path

    def connection(self, fast_path: FastPath) -> BlockingConnection | None:
        """Borrow a connection to the leader; None if the send must fall back to the slow path."""
        if current_call.deadline is not None:
            return None
        try:
            connection = fast_path.idle.pop()
            if connection.is_usable():
                return connection
        except IndexError:  # no connection is idle
            pass
        try:
            return self.pool.take(fast_path.address, connect_timeout_s(0))
        except (ConnectionLostError, RequestTimedOutError):
            if self._core.options.retries_max == 0:
                self._mark_unreachable(fast_path.where, fast_path.address)
                raise
            return None

    def finish(
        self,
        fast_path: FastPath,
        connection: BlockingConnection,
        correlation_id: int,
        data: bytes | None,
    ) -> Response:
        """Complete a request that got no prompt acknowledgement, and release its connection.

        Args:
            fast_path: the fast path of the request.
            connection: the connection that carries the request.
            correlation_id: the request's correlation id.
            data: the first bytes of the response; None if `first_wait_s` has passed without any.

        Raises:
            ClientError: no response came.
        """
        connection.core.expect(correlation_id, ApiKey.PRODUCE)
        if data is not None and (responses := connection.decode_responses(data)):
            self.pool.release(connection)
            return responses[0]
        should_abandon, options = None, self._core.options
        if options.retries_max != 0:
            where, repeatable = (fast_path.where,), options.repeatable
            check = leader_check_for(
                self._session, fast_path.address, where, 0, repeatable=repeatable
            )
            should_abandon = partial(self._runner.run_leader_check, check)
        waited_s = self.first_wait_s if data is None else 0.0
        return self.pool.finish(
            connection,
            correlation_id,
            self._timeout_s - waited_s,
            should_abandon,
            overdue_s=OVERDUE_S - waited_s,
            total_s=options.delivery_timeout_s,
        )

    def _prepare(self, where: TopicPartition) -> FastPath:
        options, pool = self._core.options, self.pool
        address = self._runner.run(leader(self._session, where, self._deadline()))
        backoff = self._session.backoff()
        deadline = self._deadline()
        # Leadership may have moved by the time an unresponsive leader times out.
        failures = 0
        while True:
            connect_limit_s = math.inf if options.retries_max == 0 else connect_timeout_s(failures)
            try:
                connection = pool.take(
                    address, min(connect_limit_s, max(deadline - monotonic(), 0.05))
                )
                break
            except (ConnectionLostError, RequestTimedOutError):
                self._mark_unreachable(where, address)
                if monotonic() >= deadline or options.retries_max == 0:
                    raise
                failures += 1
                time.sleep(limited_s(backoff.next_wait_s()))
                address = self._runner.run(leader(self._session, where, deadline))
        template = ProduceTemplate(
            where.topic,
            where.partition,
            options.acks,
            self._core.ack_timeout_ms,
            connection.core.version(ApiKey.PRODUCE),
        )
        pool.release(connection)
        if self.expire_at == 0.0:
            self.expire_at = monotonic() + self._session.options.metadata_age_s_max
        fresh_until = self._core.fresh_until(where.topic)
        self.expire_at = min(self.expire_at, connection.reauthenticate_at, fresh_until)
        topic_id = self._session.cluster.topic_id(where.topic)
        return FastPath(where, address, pool.idle(address), template, topic_id)

    def _mark_unreachable(self, where: TopicPartition, address: Address) -> None:
        """Mark a leader as unreachable, so that the next attempt refreshes metadata first."""
        with self._runner.lock:
            self.clear()
            self._session.cluster.mark_stale(where.topic)
            self._session.cluster.note_response(address, came=False)

    def _refresh_metadata(self, topic: str) -> None:
        """Refresh the metadata, and drop all fast paths."""
        self._runner.run(refresh_metadata(self._session, [topic], self._deadline()))
        with self._runner.lock:
            self.clear()
            self.expire_at = monotonic() + self._session.options.metadata_age_s_max

    def _deadline(self) -> float:
        return self._runner.deadline(self._core.options.delivery_timeout_s)
