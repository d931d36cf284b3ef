"""Steps that change the membership of a group, in both group protocols.

Each step ends with a stable group. Kafka leaves open which member leads a classic group, and which
member of a KIP-848 group gets which partition, so the transcript does not show that.
"""

from __future__ import annotations

import select
import struct
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from tests.kafka.differential.session import APIS, build, poll
from tests.kafka.differential.topics import topics

if TYPE_CHECKING:
    from tests.kafka.differential.session import Session

_SESSION_MS = 600_000
_NAMES = ("m1", "m2", "static")
_EMPTY_ASSIGNMENT = struct.pack(">hii", 0, 0, -1)


@dataclass
class Member:
    """A member of the sequence's group; ``epoch`` is the generation in the classic protocol."""

    name: str
    topics: list[str]
    id: str = ""
    epoch: int = 0
    user_data: bytes = b""
    owned: tuple[Any, ...] = ()

    @property
    def instance_id(self) -> str | None:
        return self.name if self.name == "static" else None


def group(s: Session) -> str:
    """The group that has members."""
    return s.prefix + "g"


def identity(s: Session) -> tuple[str, int, str | None]:
    """Choose a member id, epoch and instance id: usually those of a member."""
    member = s.members.get(s.pick(*_NAMES)) or next(iter(s.members.values()), None)
    if member is None:
        return "stranger", 1, None
    return s.rarely(
        (member.id, member.epoch, member.instance_id),
        (member.id, member.epoch + 1000, member.instance_id),
        ("stranger", member.epoch, member.instance_id),
    )


def _join_fields(s: Session, member: Member) -> dict[str, Any]:
    subscription = struct.pack(">hi", 0, len(member.topics))
    subscription += b"".join(struct.pack(">h", len(name)) + name.encode() for name in member.topics)
    subscription += struct.pack(">i", len(member.user_data)) + member.user_data
    protocols = ["range"] if member.name == "m2" else ["sticky", "range"]
    return {
        "group_id": group(s),
        "session_timeout_ms": _SESSION_MS,
        "rebalance_timeout_ms": _SESSION_MS,
        "member_id": member.id,
        "group_instance_id": member.instance_id,
        "protocol_type": "consumer",
        "protocols": [(name, subscription) for name in protocols],
    }


def _generation_fields(s: Session, member_id: str, epoch: int, instance: Any) -> dict[str, Any]:
    return {
        "group_id": group(s),
        "generation_id": epoch,
        "member_id": member_id,
        "group_instance_id": instance,
    }


def _send_join(s: Session, member: Member, version: int) -> None:
    request = build(APIS["JoinGroup"].request, version, _join_fields(s, member))
    s.client(member.name).send(request, version)


def _is_rebalancing(s: Session) -> bool:
    [described] = s.inspect("DescribeGroups", 5, groups=[group(s)]).groups
    return described.group_state == "PreparingRebalance"


def _finish_rebalance(s: Session, version: int, joined: list[Member]) -> None:
    """Let the other members join too if the group rebalances, and then sync them all."""
    for member in s.members.values() if _is_rebalancing(s) else ():
        if member not in joined:
            s.call(
                "Heartbeat", **_generation_fields(s, member.id, member.epoch, member.instance_id)
            )
            _send_join(s, member, version)
            joined.append(member)
    responses = [s.client(member.name).receive() for member in joined]
    for member, response in zip(joined, responses, strict=True):
        member.id, member.epoch = response.member_id, response.generation_id
        s.alias(member.id, member.name)
    leaders = {response.leader for response in responses}
    for member, response in zip(joined, responses, strict=True):
        shown = response._replace(leader=len(leaders), members=(), skip_assignment=False)
        s.record("JoinGroup", version, _join_fields(s, member), shown)
    for response in responses:
        if response.member_id in leaders and len(joined) == len(s.members):
            s.record("JoinGroup", version, {}, response._replace(leader="", member_id=""))
    version, synced = s.version("SyncGroup", 3), {}
    assignments = [(each.id, _EMPTY_ASSIGNMENT + each.name.encode()) for each in s.members.values()]
    for member in sorted(joined, key=lambda each: each.id not in leaders):
        synced[member.name] = s.send(
            "SyncGroup",
            version,
            **_generation_fields(s, member.id, member.epoch, member.instance_id),
            protocol_type="consumer",
            protocol_name=responses[0].protocol_name,
            assignments=assignments if member.id in leaders else [],
        )
    s.record("SyncGroup", version, {}, synced)


def classic_join(s: Session) -> None:
    """Add a member, change its subscription, or restart the static member."""
    name, version = s.pick(*_NAMES), s.version("JoinGroup", 5)
    member = s.members.setdefault(name, Member(name, topics(s)[:1]))
    if member.instance_id:
        member.id = ""
    else:
        member.topics, member.user_data = s.some(topics(s)), s.random.randbytes(4)
        member.id = member.id or s.call("JoinGroup", version, **_join_fields(s, member)).member_id
    _send_join(s, member, version)
    poll(lambda: _is_rebalancing(s) or select.select([s.client(name).socket], [], [], 0)[0])
    _finish_rebalance(s, version, [member])


def classic_invalid_join(s: Session) -> None:
    faults = [{"group_id": ""}, {"session_timeout_ms": 1}, {"session_timeout_ms": 2**31 - 1}]
    faults.append({"member_id": "stranger"})
    if s.members:
        faults += [{"protocol_type": "connect"}, {"protocols": [("other", b"")]}, {"protocols": []}]
    s.call("JoinGroup", **_join_fields(s, Member("new", [])) | s.pick(*faults))


def classic_heartbeat(s: Session) -> None:
    s.call("Heartbeat", **_generation_fields(s, *identity(s)))


def classic_sync(s: Session) -> None:
    protocol = {"protocol_type": s.rarely("consumer", "connect"), "protocol_name": "range"}
    s.call("SyncGroup", **_generation_fields(s, *identity(s)), **protocol)


def classic_leave(s: Session) -> None:
    member_id, _, instance_id = identity(s)
    leaving = s.rarely((member_id, instance_id), ("", "static"))
    s.call("LeaveGroup", group_id=group(s), member_id=member_id, members=[leaving])
    [described] = s.inspect("DescribeGroups", 5, groups=[group(s)]).groups
    remaining = {each.member_id for each in described.members}
    s.members = {name: each for name, each in s.members.items() if each.id in remaining}
    _finish_rebalance(s, s.version("JoinGroup", 5), [])


def _heartbeat(s: Session, member: Member, *, is_recorded: bool = True, **changes: Any) -> None:
    fields = {
        "group_id": group(s),
        "member_id": member.id,
        "member_epoch": member.epoch,
        "instance_id": member.instance_id,
        "rack_id": "rack-1",
        "rebalance_timeout_ms": _SESSION_MS,
        "subscribed_topic_names": member.topics,
        "topic_partitions": member.owned,
        **changes,
    }
    response = s.send("ConsumerGroupHeartbeat", 1, **fields)
    if not response.error_code:
        member.epoch = response.member_epoch
        if response.assignment is not None:
            member.owned = response.assignment.topic_partitions
    if is_recorded or response.error_code:
        shown = response._replace(assignment=None, member_epoch=min(response.member_epoch, 1))
        s.record("ConsumerGroupHeartbeat", 1, fields, shown)


def _reconcile(s: Session) -> None:
    """Heartbeat until partitions are revoked and assigned, and record which have an owner."""
    for _ in range(4):
        for member in s.members.values():
            _heartbeat(s, member, is_recorded=False)
    owned = sorted(
        (s.aliases[topic_id], partition, topic_id in map(s.topic_id, member.topics))
        for member in s.members.values()
        for topic_id, partitions in member.owned
        for partition in partitions
    )
    s.record("ConsumerGroupHeartbeat", 1, {}, {"owned": owned})


def consumer_join(s: Session) -> None:
    """Add a member, change its subscription, or restart the static member."""
    name = s.pick(*_NAMES)
    if name == "static" and name in s.members:
        _heartbeat(s, s.members.pop(name), member_epoch=-2)
    member = s.members.setdefault(name, Member(name, [], f"{name}-{s.random.randbytes(8).hex()}"))
    member.topics = s.some(topics(s))
    _heartbeat(s, member)
    _reconcile(s)


def consumer_invalid_heartbeat(s: Session) -> None:
    faults = [
        {"group_id": ""}, {"member_id": ""}, {"member_epoch": 5}, {"member_epoch": -1},
        {"member_epoch": -2}, {"member_epoch": -3}, {"rebalance_timeout_ms": -1}, {"rack_id": ""},
        {"instance_id": ""}, {"subscribed_topic_names": None}, {"server_assignor": "other"},
        {"topic_partitions": None},
    ]  # fmt: skip
    if s.members:
        faults.append({"subscribed_topic_regex": "("})
    if "static" in s.members:
        faults += [{"instance_id": "static"}, {"instance_id": "static", "member_epoch": 1}]
    faults += [{"member_id": each.id, "member_epoch": 1000} for each in s.members.values()]
    _heartbeat(s, Member("new", topics(s), "stranger"), **s.pick(*faults))


def consumer_leave(s: Session) -> None:
    name = s.pick(*_NAMES)
    if name == "static" and s.chance():
        s.call("LeaveGroup", 5, group_id=group(s), members=[("", name)])
        s.members.pop(name, None)
    elif name in s.members:
        _heartbeat(s, s.members.pop(name), member_epoch=-1)
    _reconcile(s)
