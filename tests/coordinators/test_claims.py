"""Group offsets: commit fencing, administrative changes and expiry."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from streambus_broker.coordinators.group import membership
from streambus_broker.coordinators.group import offsets as claims
from streambus_broker.coordinators.group.assignor import AssignablePartition
from streambus_broker.coordinators.group.names import check_name
from streambus_broker.coordinators.group.offsets import OffsetReset
from streambus_broker.errors import RefusedError
from streambus_protocol import (
    NEW_PARTITION,
    NO_OFFSET,
    OFFSET_EXPIRED,
    ClaimOffset,
    ErrorCode,
    GroupHeartbeatRequest,
    GroupHeartbeatResponse,
    OffsetRange,
)
from tests.coordinators.world import GROUP, Coordinator, World

if TYPE_CHECKING:
    from streambus_broker.coordinators.entries import ClaimValue

DAY_MS = 24 * 3600 * 1000


def beat(member_id: str, *, joining: bool = True, name: str | None = None) -> GroupHeartbeatRequest:
    return GroupHeartbeatRequest(
        GROUP, "consumer", member_id, 0, joining, False, name, "billing", None, ("t",), (), (), (),
        True, 0, 3000,
    )  # fmt: skip


def joined(coordinator: Coordinator, member_id: str, name: str | None = None) -> list[int]:
    """Join a member and return the epochs of its claims."""
    answer = coordinator.heartbeat(beat(member_id, name=name), 0.0)
    assert isinstance(answer, GroupHeartbeatResponse)
    return [claim.epoch for claim in answer.gained]


def commit(coordinator: Coordinator, member_id: str, *offsets: ClaimOffset) -> list[ErrorCode]:
    entries, results = claims.commit(coordinator.group, member_id, offsets, 5)
    coordinator.write(entries)
    return [ErrorCode(result.error) for result in results]


def at(epoch: int, offset: int, *, rewinds: bool = False) -> ClaimOffset:
    return ClaimOffset(epoch, offset, 0, (), rewinds)


def offsets(coordinator: Coordinator) -> list[int]:
    return [claim.offset for _, claim in sorted(coordinator.group.claims.items())]


def group_of(partitions: int) -> Coordinator:
    return World(0, partitions).coordinator


def test_losing_one_partition_does_not_affect_other_commits() -> None:
    coordinator = group_of(3)
    one, two, three = joined(coordinator, "me")
    results = commit(coordinator, "me", at(one, 7), at(99, 8), at(three, 9), at(two, -1))
    assert results == [
        ErrorCode.NONE, ErrorCode.CLAIM_LOST, ErrorCode.NONE, ErrorCode.INVALID_REQUEST
    ]  # fmt: skip
    assert offsets(coordinator) == [7, NO_OFFSET, 9]


def test_offset_rewinds_only_on_explicit_request() -> None:
    coordinator = group_of(1)
    (epoch,) = joined(coordinator, "me")
    commit(coordinator, "me", at(epoch, 10))
    assert commit(coordinator, "me", at(epoch, 4)) == [ErrorCode.NONE]
    assert offsets(coordinator) == [10]
    commit(coordinator, "me", at(epoch, 4, rewinds=True))
    assert offsets(coordinator) == [4]


def test_numbered_commits_apply_in_the_order_of_their_numbers() -> None:
    coordinator = group_of(1)
    (epoch,) = joined(coordinator, "me")
    first, second, third = (at(epoch, n)._replace(sequence=i) for i, n in enumerate((5, 90, 5), 1))
    assert commit(coordinator, "me", first) == commit(coordinator, "me", third) == [ErrorCode.NONE]
    assert commit(coordinator, "me", second) == [ErrorCode.CLAIM_LOST]
    assert commit(coordinator, "me", third) == [ErrorCode.NONE]
    assert offsets(coordinator) == [5]
    coordinator.write(membership.leave(coordinator.group, ["me"]))
    (epoch,) = joined(coordinator, "next")
    commit(coordinator, "next", at(epoch, 6)._replace(sequence=1))
    assert offsets(coordinator) == [6]


def with_ranges(epoch: int, count: int) -> ClaimOffset:
    finished = tuple(OffsetRange(n, n + 1) for n in range(1, 2 * count, 2))
    return at(epoch, 0)._replace(finished=finished)


def test_partitions_with_many_ranges_share_a_limit() -> None:
    coordinator = group_of(3)
    sent = map(with_ranges, joined(coordinator, "me"), (claims.SHARED_RANGES_MAX, 1001, 1000))
    assert commit(coordinator, "me", *sent) == [0, ErrorCode.INVALID_REQUEST, 0]


def test_a_client_that_lists_only_500_ranges_drops_no_stored_range() -> None:
    coordinator = group_of(1)
    (epoch,) = joined(coordinator, "me")
    for count in (1500, 500):
        commit(coordinator, "me", with_ranges(epoch, count))
    assert [len(each.finished) for each in coordinator.group.claims.values()] == [1500]


def test_finished_ranges_are_validated() -> None:
    coordinator = group_of(1)
    (epoch,) = joined(coordinator, "me")
    wrong = [
        ((5, 6),),
        ((9, 9),),
        ((7, 9), (8, 10)),
        tuple((n, n + 1) for n in range(7, 200_000, 2)),
    ]
    for ranges in wrong:
        finished = tuple(OffsetRange(*each) for each in ranges)
        offset = ClaimOffset(epoch, 5, 0, finished, False)
        assert commit(coordinator, "me", offset) == [ErrorCode.INVALID_REQUEST]
    assert offsets(coordinator) == [NO_OFFSET]


def test_a_commit_beyond_the_end_of_the_log_is_refused_where_that_is_known() -> None:
    coordinator = group_of(2)
    one, two = joined(coordinator, "me")
    asked: list[tuple[int, int]] = []

    def end_of(claim: ClaimValue, leader_epoch: int) -> int | None:
        asked.append((claim.partition, leader_epoch))
        return 7 if claim.partition == 0 else None

    sent = (at(one, 8), at(two, 8), at(one, 7))
    entries, results = claims.commit(coordinator.group, "me", sent, 5, end_of)
    coordinator.write(entries)
    assert [result.error for result in results] == [ErrorCode.INVALID_REQUEST, 0, 0]
    assert results[0].detail == "offset 8 is beyond the end of the log, which is at 7"
    assert asked == [(0, 0), (1, 0), (0, 0)]
    assert offsets(coordinator) == [7, 8]
    finished = ClaimOffset(one, 7, 0, (OffsetRange(8, 9),), False)
    _, (result,) = claims.commit(coordinator.group, "me", (finished,), 5, end_of)
    assert result.error == ErrorCode.INVALID_REQUEST


def test_non_members_cannot_commit() -> None:
    coordinator = group_of(1)
    joined(coordinator, "me")
    with pytest.raises(RefusedError, match="must rejoin") as refused:
        commit(coordinator, "you", at(1, 1))
    assert refused.value.code is ErrorCode.UNKNOWN_MEMBER


def test_operators_change_groups_without_members_only() -> None:
    coordinator = group_of(2)
    (epoch, _) = joined(coordinator, "me")
    commit(coordinator, "me", at(epoch, 10))
    order = [OffsetReset(1, "t", 0, 3)]
    with pytest.raises(RefusedError, match="billing at host") as refused:
        claims.reset(coordinator.group, GROUP, order, 9)
    assert refused.value.code is ErrorCode.GROUP_NOT_EMPTY
    with pytest.raises(RefusedError, match="stop them first"):
        claims.delete(coordinator.group)
    coordinator.write(membership.leave(coordinator.group, ["me"]))
    coordinator.settle(1.0)
    coordinator.write(claims.reset(coordinator.group, GROUP, order, 9))
    assert offsets(coordinator)[0] == 3
    coordinator.write(claims.delete(coordinator.group))
    assert GROUP not in coordinator.shard.groups


def test_a_group_may_be_given_offsets_before_it_exists() -> None:
    coordinator = group_of(2)
    coordinator.write(claims.reset(None, GROUP, [OffsetReset(2, "t", 1, 40)], 9))
    joined(coordinator, "me")
    assert offsets(coordinator) == [NO_OFFSET, 40]


def test_group_reads_newer_partitions_from_the_start() -> None:
    coordinator = group_of(2)
    joined(coordinator, "me")
    placed = coordinator.catalogue.topics["t"]
    younger = [AssignablePartition(3, "t", 2), AssignablePartition(4, "u", 0)]
    topics = {"t": (*placed, younger[0]), "u": (younger[1],)}
    coordinator.catalogue = membership.TopicCatalog(topics, 5)
    coordinator.settle(1.0)
    assert offsets(coordinator) == [NO_OFFSET, NO_OFFSET, NEW_PARTITION]


def test_offsets_expire_by_the_time_without_members() -> None:
    coordinator = group_of(1)
    (epoch,) = joined(coordinator, "me")
    commit(coordinator, "me", at(epoch, 10))
    assert claims.expire(coordinator.group, DAY_MS, 100 * DAY_MS) == []
    coordinator.write(membership.leave(coordinator.group, ["me"]))
    coordinator.write(membership.mark_empty(coordinator.group, 100 * DAY_MS))
    assert claims.expire(coordinator.group, DAY_MS, 101 * DAY_MS - 1) == []
    coordinator.write(claims.expire(coordinator.group, DAY_MS, 101 * DAY_MS))
    assert offsets(coordinator) == [OFFSET_EXPIRED]
    assert claims.expire(coordinator.group, DAY_MS, 102 * DAY_MS) == []
    coordinator.write(claims.expire(coordinator.group, DAY_MS, 112 * DAY_MS))
    assert GROUP not in coordinator.shard.groups


def test_static_member_regains_its_assignment() -> None:
    coordinator = group_of(4)
    mine = joined(coordinator, "one", "left")
    joined(coordinator, "other", "right")
    coordinator.sessions.by_member["one"].disconnected_s = 1.0
    again = joined(coordinator, "two", "left")
    assert len(mine) == 4
    assert len(again) == 2  # the other half goes to the waiting member
    assert not set(again) & set(mine)
    assert commit(coordinator, "two", at(again[0], 5)) == [ErrorCode.NONE]
    with pytest.raises(RefusedError):
        commit(coordinator, "one", at(mine[0], 9))


def test_restarted_static_member_numbers_its_commits_from_the_start() -> None:
    coordinator = group_of(1)
    for member_id, offset, sequence in (("one", 5, 9), ("two", 6, 1)):
        (epoch,) = joined(coordinator, member_id, "left")
        commit(coordinator, member_id, at(epoch, offset)._replace(sequence=sequence))
        assert offsets(coordinator) == [offset]
        coordinator.sessions.by_member[member_id].disconnected_s = 1.0


def test_duplicate_live_static_member_is_refused() -> None:
    coordinator = group_of(1)
    joined(coordinator, "one", "left")
    assert coordinator.heartbeat(beat("two", name="left"), 1.0) is ErrorCode.DUPLICATE_MEMBER
    assert list(coordinator.group.members) == ["one"]
    coordinator.fail_over(2.0)  # the new coordinator does not yet know if the member is alive
    assert coordinator.heartbeat(beat("two", name="left"), 3.0) is ErrorCode.OFFSET_NOT_AVAILABLE
    coordinator.heartbeat(beat("one", joining=False, name="left"), 4.0)
    assert coordinator.heartbeat(beat("two", name="left"), 5.0) is ErrorCode.DUPLICATE_MEMBER


@pytest.mark.parametrize(
    ("pattern", "name", "matches"),
    [
        ("a*", "a", True), ("a*", "ba", False), ("*a", "ba", True), ("a*a", "a", False),
        ("a*b*c", "a.b.b.c", True), ("a*b*c", "acb", False), ("*", "x", True), ("a", "a", True),
        ("*x*x*", "x", False), ("*.eu.*", "orders.eu.1", True), ("a*b*b", "ab", False),
    ],
)  # fmt: skip
def test_patterns(pattern: str, name: str, matches: bool) -> None:
    assert membership.matches_pattern(pattern, name) is matches


def test_internal_topics_match_by_name_only() -> None:
    catalogue = membership.TopicCatalog({"__coordination": (), "t": ()}, 1)
    assert catalogue.matching("*") == ["t"]
    assert catalogue.matching("__coordination") == ["__coordination"]
    assert membership.unmatched_subscriptions(catalogue, ("t", "x*", "y")) == ("x*", "y")


@pytest.mark.parametrize("name", ["", pytest.param("x" * 32_768, id="long"), "a\nb"])
def test_invalid_names_are_refused(name: str) -> None:
    with pytest.raises(RefusedError, match="printable"):
        check_name(name, 5)


def test_long_name_is_refused_until_every_coordinator_accepts_it():
    check_name("g" * 249, 4)
    check_name("g" * 250, 5)
    with pytest.raises(RefusedError, match="level 5"):
        check_name("g" * 250, 4)
