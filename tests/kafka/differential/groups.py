"""Steps on committed offsets, and the administration of groups."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from tests.kafka.differential.members import group, identity
from tests.kafka.differential.topics import some_partitions

if TYPE_CHECKING:
    from tests.kafka.differential.session import Session


def _groups(s: Session) -> list[str]:
    return [group(s), *s.names("h", "größe " * 50)]


def one_group(s: Session) -> str:
    return s.rarely(*_groups(s))


def commit_fields(s: Session) -> dict[str, Any]:
    """Choose the fields that OffsetCommit and TxnOffsetCommit share."""
    outsider = ("", -1, None)
    member_id, epoch, instance_id = (
        s.rarely(identity(s), outsider) if s.members else s.rarely(outsider, identity(s))
    )

    def offset(partition: int) -> tuple[Any, ...]:
        metadata = s.rarely("", None, "note", "x" * 5000)
        return partition, s.rarely(s.random.randrange(100), 0, -1), s.pick(-1, 0, 3), metadata

    return {
        "group_id": one_group(s),
        "generation_id_or_member_epoch": epoch,
        "member_id": member_id,
        "group_instance_id": instance_id,
        "topics": [
            (name, s.topic_id(name), [offset(each) for each in partitions])
            for name, partitions in some_partitions(s)
        ],
    }


def find_coordinator(s: Session) -> None:
    keys = s.some(s.names("g", "x"))
    s.call("FindCoordinator", key=keys[0], coordinator_keys=keys, key_type=s.pick(0, 1))


def commit_offsets(s: Session) -> None:
    s.call("OffsetCommit", **commit_fields(s))


def commit_with_member_epoch(s: Session) -> None:
    """Commit in the versions for KIP-848 members; only StreamBus accepts older ones from them."""
    s.call("OffsetCommit", s.version("OffsetCommit", 9), **commit_fields(s))


def fetch_offsets(s: Session) -> None:
    name, wanted = one_group(s), s.pick(None, some_partitions(s))
    with_ids = wanted and [(topic, s.topic_id(topic), partitions) for topic, partitions in wanted]
    member = s.rarely((None, -1), identity(s)[:2])
    s.call(
        "OffsetFetch",
        s.version("OffsetFetch", 1 if wanted else 2),
        group_id=name,
        topics=wanted,
        groups=[(name, *member, with_ids)],
        require_stable=s.chance(),
    )


def delete_offsets(s: Session) -> None:
    wanted = [(name, [(each,) for each in partitions]) for name, partitions in some_partitions(s)]
    s.call("OffsetDelete", group_id=one_group(s), topics=wanted)


def delete_groups(s: Session) -> None:
    s.call("DeleteGroups", groups_names=s.some(_groups(s)))


def list_groups(s: Session) -> None:
    s.list_own(
        "ListGroups",
        s.version("ListGroups"),
        "groups",
        states_filter=s.pick([], [], ["Stable"], ["empty"], ["other"]),
        types_filter=s.pick([], [], ["classic"], ["Consumer"]),
    )


def describe_groups(s: Session) -> None:
    s.call("DescribeGroups", groups=s.some(_groups(s)), include_authorized_operations=s.chance())


def describe_consumer_groups(s: Session) -> None:
    """Record whether epochs and assignments agree with what the members were told."""
    version = s.version("ConsumerGroupDescribe")
    fields = {"group_ids": s.some(_groups(s)), "include_authorized_operations": s.chance()}
    known = {each.id: each for each in s.members.values()}

    def partitions(topics: Any) -> set[tuple[bytes, int]]:
        return {(topic.topic_id, each) for topic in topics for each in topic.partitions}

    def check(member: Any) -> Any:
        if (told := known.get(member.member_id)) is None:
            return member
        owned = partitions(told.owned)
        return member._replace(
            member_epoch=member.member_epoch == told.epoch,
            assignment=partitions(member.assignment.topic_partitions) == owned,
            target_assignment=partitions(member.target_assignment.topic_partitions) == owned,
        )

    groups = tuple(
        each._replace(
            group_epoch=all(one.member_epoch <= each.group_epoch for one in each.members),
            assignment_epoch=each.assignment_epoch == each.group_epoch or not each.members,
            members=tuple(map(check, each.members)),
        )
        for each in s.send("ConsumerGroupDescribe", version, **fields).groups
    )
    s.record("ConsumerGroupDescribe", version, fields, {"groups": groups})
