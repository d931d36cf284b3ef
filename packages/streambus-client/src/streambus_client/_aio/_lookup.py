"""The async client for lookups by key: its options, its methods and their docstrings."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, overload

from streambus_client._aio._job_lookup import AsyncJobLookup
from streambus_client._arguments import (
    check_topic,
    encode_str,
    topic_name,
    validate_bytes,
    validate_duration,
    validate_partition,
)
from streambus_client._lookup.finder import KeyFinder
from streambus_client._options import ClientOptions
from streambus_client._telemetry.activation import ObservedClient
from streambus_client._types import ReadableTopic
from streambus_client.errors import InvalidArgumentError

if TYPE_CHECKING:
    from collections.abc import Sequence
    from random import Random

    from streambus_client._codecs.topic import Topic
    from streambus_client._lookup.typed import TypedTopic
    from streambus_client._security import Security
    from streambus_client._types import BytesLike, ClientHealth, K, Record, V

_TYPED_TOPICS_MAX = 256


class AsyncLookup(AsyncJobLookup, ObservedClient):
    """Looks up the latest record of a key, in topics with the setting ``key_index``.

    For the tasks of one event loop. Use it in an ``async with`` block, or ``await close()`` it.

    A lookup sees every write and commit that was acknowledged before the call, also after a
    failover. It needs the grant ``read`` on the topic.

    Args:
        brokers: bootstrap servers: ``"host:port,host:port"``, or a sequence of such strings.
        request_timeout_ms: the default time limit for one call, retries included.
        connect_timeout_ms: the time limit for opening one connection.
        retry_backoff_ms: the initial retry delay, doubled after each failure.
        retry_backoff_ms_max: the maximum retry delay.
        client_id: the client's name in the brokers' logs.
        random: the source of randomness for jitter; seed it for reproducible runs.
        security: for an encrypted cluster, such as ``Security.from_profile()``; None connects
            without TLS.
        tracing: whether to create an OpenTelemetry span for each ``get``.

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
        tracing: bool = False,
    ) -> None:
        self._set_tracing(tracing)
        self._typed_topics: dict[Topic[Any, Any], TypedTopic] = {}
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

    def _init_process_state(self) -> None:
        super()._init_process_state()
        self._finder = KeyFinder(self._session)
        self._reset_telemetry()

    @overload
    async def get(
        self,
        topic: str,
        key: str | BytesLike,
        *,
        partition: int | None = None,
        timeout: float | None = None,
    ) -> Record[bytes, bytes] | None: ...

    @overload
    async def get(
        self,
        topic: Topic[K, V],
        key: K,
        *,
        partition: int | None = None,
        timeout: float | None = None,
    ) -> Record[K, V] | None: ...

    async def get(
        self,
        topic: Any,
        key: Any,
        *,
        partition: int | None = None,
        timeout: float | None = None,
    ) -> Record[Any, Any] | None:
        """Return a key's latest committed record, or None if it has none.

        A key is also absent if its latest record is a tombstone, or has expired. The call never
        waits for a key to appear. It does wait for a leader, for that leader's index to catch up,
        and for the transactions that are open in the key's partition.

        Args:
            topic: a topic's name, or a ``Topic``, whose types encode the key and decode the record.
                No schema is registered.
            key: the key, as it was passed to ``send``.
            partition: the partition to look in. By default, it is the partition that a
                ``Producer`` without a ``partitioner`` chooses for the key.
            timeout: the time limit in seconds; None uses ``request_timeout_ms``.

        Raises:
            NotIndexedError: the topic does not have ``key_index``.
            TopicNotFoundError, PartitionNotFoundError: the topic or the partition does not exist.
            NotAllowedError: the caller may not read the topic.
            InvalidArgumentError: an argument is invalid, or the key does not have the topic's type.
            SchemaNotFoundError: the key's type matches none of the schemas that producers have
                registered.
            DecodeError: the record does not have the topic's types.
            RequestTimedOutError: the timeout has passed. The error is also an instance of its
                cause, such as ``IndexNotReadyError``. If an open transaction is the cause, the
                message names it.
        """
        self._check_open()
        if key is None:
            raise InvalidArgumentError("key", "is None; records without a key are not indexed")
        if partition is not None:
            partition = validate_partition(partition)
        if timeout is not None:
            timeout = validate_duration("timeout", timeout)
        deadline = self._deadline(timeout)
        if not self._may_report or (reporter := self._reporter()) is None:
            return await self._get(topic, key, partition, deadline)
        check_topic(name := topic_name(topic))
        with reporter.getting(name) as on_found:
            record = await self._get(topic, key, partition, deadline)
            on_found(record)
            return record

    def health(self) -> ClientHealth:
        """Report failing brokers and waiting calls, without sending a request."""
        return self._session.health()

    async def _get(
        self, topic: Any, key: Any, partition: int | None, deadline: float
    ) -> Record[Any, Any] | None:
        if type(topic) is not str:
            if isinstance(topic, ReadableTopic):
                return await self._get_typed(topic, key, partition, deadline)
            topic = topic_name(topic)
        check_topic(topic)
        if type(key) is not bytes:
            key = validate_bytes("key", encode_str("key", key))
        return await self._run_until(self._finder.find(topic, key, partition, deadline), deadline)

    async def _get_typed(
        self, topic: Any, key: Any, partition: int | None, deadline: float
    ) -> Record[Any, Any] | None:
        """Like `_get`. The codecs run between the operations, and so without the client's lock."""
        key = await self._encode_key(topic, key, deadline)
        record = await self._get(topic.name, key, partition, deadline)
        if record is None:
            return None
        typed = self._typed_topic(topic)
        while isinstance(decoded := typed.decoder.decode(record), int):
            fetch = typed.decoder.fetch(self._session, decoded, record, deadline)
            await self._run_until(fetch, deadline)
        return decoded

    async def _encode_key(self, topic: Topic[Any, Any], key: Any, deadline: float) -> bytes:
        typed = self._typed_topic(topic)
        if (encode := typed.encode_key) is None:
            search = typed.find_key_encoder(self._session, deadline)
            encode = await self._run_until(search, deadline)
        return validate_bytes("key", encode(key))

    def _typed_topic(self, topic: Topic[Any, Any]) -> TypedTopic:
        if typed := self._typed_topics.get(topic):
            return typed
        from streambus_client._lookup.typed import TypedTopic  # only typed topics need it

        if len(self._typed_topics) >= _TYPED_TOPICS_MAX:  # the program makes a `Topic` per call
            self._typed_topics.clear()
        typed = self._typed_topics[topic] = TypedTopic(topic)
        return typed
