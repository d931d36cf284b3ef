"""Operations that read and verify the brokers' audit logs."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from streambus_client._network.operations import Call, Pause, refresh_metadata, response_timeout_s
from streambus_client.errors import ClientError, error_for
from streambus_protocol import AuditReader, ReadAuditRequest

if TYPE_CHECKING:
    from streambus_client._addresses import Address
    from streambus_client._network.operations import Operation, Session
    from streambus_protocol import AuditHead, ReadAuditResponse

_CHUNK_BYTES = 4 * 1024 * 1024


class AuditCheck(NamedTuple):
    """The result of verifying one broker's audit log.

    Attributes:
        broker_id: The broker.
        entries: The number of entries.
        problems: Descriptions of entries that are missing, changed or out of order; empty if the
            log is intact.
    """

    broker_id: int
    entries: int
    problems: tuple[str, ...]


def read_audit(session: Session, last: int, deadline: float) -> Operation[list[dict[str, Any]]]:
    """Return the newest entries of each live broker, ordered by time."""
    found: list[dict[str, Any]] = []
    yield from refresh_metadata(session, (), deadline)
    for _, address in sorted(session.cluster.brokers.items()):
        start, reader = -last, AuditReader()
        while True:
            response = yield from _read_chunk(session, address, start, deadline)
            found += reader.read(response.lines)
            if not response.lines:
                break
            start = response.next
    return sorted(found, key=lambda entry: str(entry.get("time")))[-last:]


def verify_audit(session: Session, deadline: float) -> Operation[tuple[AuditCheck, ...]]:
    """Read every entry of every broker, and verify that none was changed."""
    checks: list[AuditCheck] = []
    heads: dict[int, AuditHead] = {}
    yield from refresh_metadata(session, (), deadline)
    brokers = dict(sorted(session.cluster.brokers.items()))
    for address in brokers.values():  # fetch the recorded heads first: logs only grow
        response = yield from _read_chunk(session, address, 1, deadline)
        for head in response.heads:
            heads[head.broker_id] = max(head, heads.get(head.broker_id, head))
    for broker_id, address in brokers.items():
        reader, start, count = AuditReader(), 1, 0
        if broker_id in heads:
            reader.expect(heads.pop(broker_id))
        while True:
            response = yield from _read_chunk(session, address, start, deadline)
            count += sum(1 for _ in reader.read(response.lines))
            if not response.lines:
                break
            start = response.next
        checks.append(AuditCheck(broker_id, count, tuple(reader.finish())))
    down_message = "the broker is down, so its audit log was not verified: retry when it is back"
    checks += [AuditCheck(broker_id, 0, (down_message,)) for broker_id in heads]
    return tuple(checks)


def _read_chunk(
    session: Session, address: Address, start: int, deadline: float
) -> Operation[ReadAuditResponse]:
    """Read part of one broker's audit log, retrying until the deadline."""
    backoff = session.backoff()
    while True:
        try:
            request = ReadAuditRequest(start, _CHUNK_BYTES)
            timeout_s = response_timeout_s(session.options, backoff.failures, repeatable=True)
            response: ReadAuditResponse = yield Call(address, request, timeout_s)
            if response.error:
                raise error_for(response.error, str(address), response.detail or "")
        except ClientError as error:
            if not error.retriable or session.clock() >= deadline:
                raise
            yield Pause(backoff.next_wait_s())
        else:
            return response
