"""Turns the body of an error frame into an exception."""

from __future__ import annotations

import re
import shlex
from contextlib import suppress

from streambus_client.errors import ClientError, NotAllowedError, error_for
from streambus_protocol import ErrorCode, ErrorResponse, MissingGrant, decode_message
from streambus_protocol.errors import MalformedMessageError


def decode_error(body: bytes, subject: str, broker_version: str) -> ClientError:
    """The error that a broker has sent.

    Raises:
        MalformedMessageError: the body is not that of an error frame.
    """
    grant = None
    with suppress(MalformedMessageError):  # the two bodies differ in their number of fields
        grant = decode_message(MissingGrant, body, 0)
    code, detail = (
        (ErrorCode.NOT_ALLOWED, grant.detail) if grant else decode_message(ErrorResponse, body, 0)
    )
    error = error_for(code, subject, detail or "")
    if isinstance(error, NotAllowedError):
        error.missing_grant = grant or _legacy_grant(error.detail, broker_version)
    return error


def _legacy_grant(detail: str, broker_version: str) -> MissingGrant | None:
    """Brokers before 0.9 name the grant only in a message, which can no longer change."""
    found = re.match(r"(.*): `streambus grant (.*)`", detail)
    if found and re.match(r"0\.[0-8]\.", broker_version):
        with suppress(ValueError):
            user, *grant = shlex.split(found[2])
            return MissingGrant(detail, found[1], user, " ".join(grant))
    return None
