"""A member compared each partition that it gained with all the others, and held its lock meanwhile.

With 8,000 partitions that kept its heartbeats waiting for as long as a session lasts.
"""

from __future__ import annotations

from streambus_client import Consumer
from streambus_protocol import GroupClaim, GroupHeartbeatResponse

PARTITIONS = 1000


def test_comparisons_grow_linearly_with_partitions() -> None:
    comparisons = 0

    class Number(int):
        __slots__ = ()
        __hash__ = int.__hash__

        def __eq__(self, other: object) -> bool:
            nonlocal comparisons
            comparisons += 1
            return int.__eq__(self, other)

    gained = tuple(GroupClaim("t", Number(each), each, 0, -1, ()) for each in range(PARTITIONS))
    answer = GroupHeartbeatResponse(0, None, 3000, 10_000, gained, (), (), ())
    with Consumer("127.0.0.1:1", "t", group="g") as consumer:
        assert consumer._member is not None
        group = consumer._member.group
        group.membership.on_response(group.membership.request(0.0), answer, 0.0)
        group.apply_assignment()
        assert len(group.assigned) == PARTITIONS
    assert comparisons < 20 * PARTITIONS
