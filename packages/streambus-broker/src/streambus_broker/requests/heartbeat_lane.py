"""The fast lane of GROUP_HEARTBEAT: a member of a settled group says what it said before.

Nearly all heartbeats are such repetitions: only the sequence number and the busy time differ. The
pipeline and the coordinator have judged the first of them. That verdict holds until
the rules, the caller, or the group's members and owners change.

A test holds lane and pipeline to the same answers.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgpack

if TYPE_CHECKING:
    from streambus_broker.coordinators.service import Coordinators
    from streambus_broker.network.connection import Connection
    from streambus_broker.requests.pipeline import Serve

_BODY_BYTES_MAX = 1024
_ENDS = {0: (), 1: ((),)}
"""The fields after ``wait_max_ms`` in each version, where the program is at no record for long."""
_INT_64 = 1 << 63


def heartbeat_lane(coordinators: Coordinators, serve: Serve) -> Serve:
    """Put the fast lane before the pipeline's way of serving this API."""

    def quick(
        connection: Connection, version: int, correlation_id: int, body: bytes
    ) -> bytes | None:
        try:
            fields = len(body) <= _BODY_BYTES_MAX and msgpack.unpackb(body, use_list=False)
        except (ValueError, TypeError, msgpack.UnpackException):
            fields = None
        if type(fields) is tuple and len(fields) >= 16 and fields[16:] == _ENDS.get(version):
            group, _, member_id, sequence = fields[:4]
            busy_ms = fields[14]
            if (
                type(group) is type(member_id) is str
                and type(sequence) is type(busy_ms) is int
                and sequence < _INT_64
                and busy_ms < _INT_64
                and connection.ready
            ):
                coordinator = coordinators.last_of(group)
                if coordinator and coordinator.repeat(connection, version, correlation_id, fields):
                    return None
        return serve(connection, version, correlation_id, body)

    return quick
