"""The operation that finds a key's latest record.

Rules:
    1. Every attempt places the key again: the leader refuses a key that was placed by outdated
       metadata, so a re-created topic never makes a key look absent.
    2. The first request does not let the leader wait for its index, because other callers' keys may
       share that request. Later requests do, for a time that doubles.
    3. A call that runs out of time raises its last explanation, which is also a timeout error.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from streambus_client._network.metadata import STALE_METADATA_CODES
from streambus_client._network.operations import (
    NO_RESPONSE,
    Call,
    Pause,
    RetryDeadline,
    connect_timeout_s,
    has_leader_changed,
    leader,
    partition_count,
    refresh_metadata,
    response_timeout_s,
)
from streambus_client._producer.partitioners import partition_for_key
from streambus_client._timeouts import also_timed_out
from streambus_client._types import Record, TopicPartition
from streambus_client.errors import (
    ClientError,
    IndexNotReadyError,
    NotIndexedError,
    ProtocolViolationError,
    RequestTimedOutError,
    error_for,
)
from streambus_protocol import ErrorCode, KeyQuery, LookupRequest

if TYPE_CHECKING:
    from streambus_client._addresses import Address
    from streambus_client._network.operations import Operation, Session
    from streambus_protocol import FoundRecord

_FIRST_HOLD_S = 0.25
_HOLD_S_MAX = 16.0
_HOLD_SHARE = 0.8
"""The share of a call's remaining time that a leader may hold it; the response needs the rest."""
_NOT_INDEXED_RETRIES = 2
"""A leader applies ``key_index`` shortly after the controller has acknowledged the setting."""
_new_tuple: Any = tuple.__new__


class KeyFinder:
    """Finds the records of one client's keys.

    Args:
        session: the client's session.
    """

    def __init__(self, session: Session) -> None:
        self._session = session
        self._throttled_until: dict[Address, float] = {}

    def find(
        self, topic: str, key: bytes, partition: int | None, deadline: float
    ) -> Operation[Record | None]:
        """Return a key's latest record, or None; without a partition, the topic's hash chooses it.

        Raises:
            ClientError: the leader's error, if it is not retriable; else the last failure, at the
                deadline.
        """
        session = self._session
        failures = 0
        not_indexed_count = 0
        hold_s = 0.0
        delay: ClientError | None = None  # the leader's reason why its index is not ready
        try:
            with RetryDeadline(session, f"a key of topic {topic!r}", deadline) as retry:
                while True:
                    changes = session.cluster.changes
                    where = yield from _place(session, topic, key, partition, deadline)
                    address = yield from leader(session, where, deadline)
                    if self._throttled_until:
                        yield from self._wait_for_quota(address, deadline)
                    query = _new_tuple(KeyQuery, (*where, key, partition is None))
                    try:
                        found = yield from self._ask(address, query, hold_s, failures, deadline)
                    except GeneratorExit:  # calls that are cancelled must also find a new leader
                        if session.cluster.changes == changes:  # else the metadata is fresh
                            session.cluster.note_response(address, came=False)
                            session.cluster.mark_stale(topic)
                        raise
                    except ClientError as error:
                        failure = error
                    else:
                        if not found.error:
                            return _record(query, found)
                        failure = error_for(found.error, str(where), found.detail or "")
                    if isinstance(failure, IndexNotReadyError):
                        delay = failure
                        is_first_delay = not hold_s
                        hold_s = min(2 * hold_s or _FIRST_HOLD_S, _HOLD_S_MAX)
                        if is_first_delay and session.clock() < deadline:
                            continue
                    elif isinstance(failure, NotIndexedError):
                        not_indexed_count += 1
                        if not_indexed_count > _NOT_INDEXED_RETRIES:
                            raise failure
                    else:
                        failures += 1
                        _note_failure(session, topic, address, failure)
                        if not isinstance(failure, RequestTimedOutError):
                            delay = None
                    yield from retry.pause(delay or failure)
        except ClientError as error:
            if error.retriable and not isinstance(error, RequestTimedOutError):
                raise also_timed_out(error) from error.__cause__
            raise

    def _ask(
        self, address: Address, query: KeyQuery, hold_s: float, failures: int, deadline: float
    ) -> Operation[FoundRecord]:
        """Make one attempt, which the leader may hold for up to ``hold_s``."""
        session = self._session
        left_s = max(deadline - session.clock(), 0.001)
        hold_s = min(hold_s, left_s * _HOLD_SHARE)
        request = _new_tuple(LookupRequest, ((query,), int(hold_s * 1000)))
        silence_s = hold_s + response_timeout_s(session.options, failures, repeatable=True)
        where = _new_tuple(TopicPartition, query[:2])
        response = yield Call(
            address,
            request,
            min(silence_s, left_s),
            connect_s=connect_timeout_s(failures),
            leader_check=partial(has_leader_changed, session, address, (where,)),
            holds_s=hold_s,
            total_s=left_s,
        )
        if response.throttle_ms:
            self._throttled_until[address] = session.clock() + response.throttle_ms / 1000
        if len(response.records) != 1:
            raise ProtocolViolationError(f"{address} responded with other keys than requested")
        found: FoundRecord = response.records[0]
        return found

    def _wait_for_quota(self, address: Address, deadline: float) -> Operation[None]:
        """Wait for as long as a broker has asked, because the user is over a quota."""
        until = self._throttled_until.get(address, 0.0)
        now = self._session.clock()
        if until <= now:
            self._throttled_until.pop(address, None)
            return
        yield Pause(max(min(until, deadline) - now, 0.0))
        if until >= deadline:
            detail = f"you are over your quota for another {until - deadline:.1f} s"
            raise error_for(ErrorCode.TOO_BUSY, f"broker {address}", detail)


def _place(
    session: Session, topic: str, key: bytes, partition: int | None, deadline: float
) -> Operation[TopicPartition]:
    """Choose a key's partition as a producer does by default."""
    if partition is None:
        route = session.cluster.topics.get(topic)
        if route is not None and route.stale:
            yield from refresh_metadata(session, [topic], deadline)
        count = yield from partition_count(session, topic, deadline)
        partitioner = session.cluster.partitioners.get(topic, "")
        partition = 0 if count == 1 else partition_for_key(key, count, partitioner)
    where: TopicPartition = _new_tuple(TopicPartition, (topic, partition))
    return where


def _note_failure(session: Session, topic: str, address: Address, failure: ClientError) -> None:
    """Prepare the next attempt, or raise a failure that no attempt can resolve."""
    if isinstance(failure, NO_RESPONSE):
        session.cluster.note_response(address, came=False)
    if failure.code in STALE_METADATA_CODES:
        session.cluster.invalidate(topic)  # the next metadata confirms the error
    elif failure.retriable:
        session.cluster.mark_stale(topic)
    else:
        raise failure


def _record(query: KeyQuery, found: FoundRecord) -> Record | None:
    _, _, offset, timestamp_ms, value, headers, *_ = found
    if value is None:
        return None
    topic, partition, key, _ = query
    pairs = tuple(map(tuple, headers)) if headers else ()
    record: Record = _new_tuple(Record, (topic, partition, offset, timestamp_ms, key, value, pairs))
    return record
