"""Requests to the controller, as operations (see ``operations``)."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from streambus_client._network.metadata import NO_NODE
from streambus_client._network.operations import (
    NO_RESPONSE,
    RESPONSE_TIMEOUT_S,
    Call,
    Operation,
    RetryDeadline,
    Session,
    connect_timeout_s,
    refresh_leaders,
    refresh_metadata,
    response_timeout_s,
)
from streambus_client.errors import (
    BrokerUnreachableError,
    ClientError,
    error_for,
)
from streambus_protocol import (
    ErrorCode,
    MetadataRequest,
)

if TYPE_CHECKING:
    from collections.abc import Callable

    from streambus_client._addresses import Address


def _has_controller_changed(session: Session, address: Address) -> Operation[bool]:
    """Whether another broker has replaced an unresponsive controller."""
    yield from refresh_leaders(session, (address,), ())
    if session.cluster.brokers.get(session.cluster.controller, address) == address:
        return False
    try:  # a controller that has handed over still completes its requests
        yield Call(address, MetadataRequest(()), RESPONSE_TIMEOUT_S)
    except ClientError:
        return True
    return False


def request_controller(
    session: Session,
    request: tuple[Any, ...],
    subject: str,
    code_of: Callable[[Any], tuple[int, str | None]],
    deadline: float,
    done_code: int | None = None,
    *,
    repeatable: bool = False,
) -> Operation[Any]:
    """Send a request to the controller, following controller changes until the deadline.

    Args:
        session: The client's session.
        request: The request, the same at every attempt.
        subject: The request's subject, for error messages.
        code_of: Extracts the error code and the error message from a response.
        deadline: When to give up, in seconds of the session's clock.
        done_code: The error code that means success if an earlier attempt may have taken effect.
        repeatable: Whether the request is idempotent: if so, the first attempts time out sooner.
            If not, a metadata request first checks that the connection still works.
    """
    uncertain = False
    attempts = 0
    with RetryDeadline(session, "the controller", deadline) as retry:
        while True:
            if session.cluster.controller not in session.cluster.brokers:
                yield from refresh_metadata(session, (), deadline)
            address = session.cluster.brokers.get(session.cluster.controller)
            failure: ClientError
            if address is None:
                failure = error_for(
                    ErrorCode.NOT_CONTROLLER, subject, "there is no controller at the moment"
                )
            else:
                left_s = max(deadline - session.clock(), 0.001)
                timeout_s = response_timeout_s(session.options, attempts, repeatable=repeatable)
                call = Call(
                    address, request, min(timeout_s, left_s), connect_s=connect_timeout_s(attempts),
                    leader_check=partial(_has_controller_changed, session, address), total_s=left_s,
                )  # fmt: skip
                probe_s = response_timeout_s(session.options, attempts, repeatable=True)
                attempts, is_sent = attempts + 1, False
                try:
                    if not repeatable:  # it may run long, so its silence proves nothing
                        yield call._replace(request=MetadataRequest(()), timeout_s=probe_s)
                        left_s = max(deadline - session.clock(), 0.001)
                    is_sent = True
                    response = yield call._replace(total_s=left_s)
                    code, detail = code_of(response)
                    if not code or (uncertain and code == done_code):
                        return response
                    failure = error_for(code, subject, detail or "")
                    uncertain |= code == ErrorCode.REQUEST_TIMED_OUT
                except ClientError as error:
                    if isinstance(error, NO_RESPONSE):
                        session.cluster.note_response(address, came=False)
                    failure = error
                    uncertain |= is_sent
            if not failure.retriable:
                raise failure
            if failure.code == ErrorCode.NOT_CONTROLLER:
                failure = BrokerUnreachableError({"the controller": str(failure)})
            session.cluster.controller = NO_NODE
            yield from retry.pause(failure)
