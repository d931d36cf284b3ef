"""Steps on a share group with one member, which subscribes to the first topic."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from streambus_protocol import kafka
from tests.kafka.differential.members import group
from tests.kafka.differential.session import poll
from tests.kafka.differential.settings import GROUP, SET
from tests.kafka.differential.topics import START_MS, some_partitions, topics, write

if TYPE_CHECKING:
    from tests.kafka.differential.session import Session

MEMBER, STRANGER = "A" * 21 + "Q", "A" * 21 + "g"
GAP, ACCEPT, RELEASE, REJECT, RENEW = range(5)
_RECORDS = 3


def _groups(s: Session) -> list[str]:
    """The share group, a classic group, and a missing group."""
    return [group(s), *s.names("h", "i")]


def set_up(s: Session) -> None:
    name, (shared, classic, _) = topics(s)[0], _groups(s)
    changes = [("share.record.lock.duration.ms", SET, "60000")]
    s.change("IncrementalAlterConfigs", resources=[(GROUP, shared, changes)])
    s.call("AlterShareGroupOffsets", group_id=shared, topics=[(name, [(0, 0), (1, 0)])])
    s.call("OffsetCommit", 9, group_id=classic, topics=[{"name": name, "partitions": [(0, 0)]}])


def _produce(s: Session) -> None:
    batch = kafka.encode_record_batch([b"job"] * _RECORDS, base_timestamp_ms=START_MS)
    write(s, 9, topics(s)[0], 0, batch, acks=-1)


def visit(s: Session) -> None:
    """Join, observe the group while it has a member, and leave."""
    fields = {"group_id": group(s), "member_id": MEMBER}
    joining = {**fields, "rack_id": s.pick(None, "r"), "subscribed_topic_names": topics(s)[:1]}
    told = s.send("ShareGroupHeartbeat", 1, **joining)
    if told.error_code:
        s.record("ShareGroupHeartbeat", 1, joining, told)
        return

    def beat() -> Any:
        nonlocal told
        told = s.send("ShareGroupHeartbeat", 1, **joining, member_epoch=told.member_epoch)
        return told.assignment and told.assignment.topic_partitions

    poll(beat)
    s.record("ShareGroupHeartbeat", 1, joining, told._replace(member_epoch=told.member_epoch > 0))
    s.call("ShareGroupHeartbeat", **fields, member_epoch=told.member_epoch + 5)
    describe(s)
    s.list_own("ListGroups", 5, "groups", types_filter=s.pick([], ["Share"], ["consumer"]))
    s.call("DeleteGroups", groups_names=[group(s)])
    s.pick(alter_offsets, delete_offsets)(s)
    s.call("ShareGroupHeartbeat", **fields, member_epoch=-1)


def invalid_heartbeat(s: Session) -> None:
    shared, classic, missing = _groups(s)
    fields = {"group_id": shared, "member_id": STRANGER, "subscribed_topic_names": topics(s)[:1]}
    fault = s.pick(
        {"group_id": ""}, {"group_id": classic}, {"group_id": missing, "member_epoch": 1},
        {"member_id": ""}, {"rack_id": ""}, {"subscribed_topic_names": s.pick(None, [])},
        {"member_epoch": s.pick(-2, -1, 1)},
    )  # fmt: skip
    s.call("ShareGroupHeartbeat", **fields | fault)


def use_as_consumer_group(s: Session) -> None:
    timeouts = {"rebalance_timeout_ms": 30_000}
    protocols = {"protocol_type": "consumer", "protocols": [("range", b"")]}
    subscription = {"subscribed_topic_names": topics(s), "topic_partitions": []}
    api, fields = s.pick(
        ("JoinGroup", {"member_id": "", "session_timeout_ms": 30_000, **timeouts, **protocols}),
        ("ConsumerGroupHeartbeat", timeouts | subscription),
        ("LeaveGroup", {"members": [(MEMBER,)]}),
        ("Heartbeat", {}),
        ("SyncGroup", {"protocol_type": "consumer", "protocol_name": "range"}),
    )
    s.call(api, **{"group_id": group(s), "member_id": MEMBER} | fields)


def describe(s: Session) -> None:
    """Describe the groups, without the epochs, which a broker chooses freely."""
    fields = {"group_ids": _groups(s), "include_authorized_operations": s.chance()}
    groups = tuple(
        each._replace(
            group_epoch=0,
            assignment_epoch=0,
            members=tuple(one._replace(member_epoch=0) for one in each.members),
        )
        for each in s.send("ShareGroupDescribe", 1, **fields).groups
    )
    s.record("ShareGroupDescribe", 1, fields, {"groups": groups})


def describe_offsets(s: Session) -> None:
    wanted = [(name, s.pick(None, [(s.pick(*topics(s)), [0, 1])])) for name in s.some(_groups(s))]
    s.call("DescribeShareGroupOffsets", groups=wanted)


def alter_offsets(s: Session) -> None:
    wanted = [(name, [(each, 0) for each in numbers]) for name, numbers in some_partitions(s)]
    s.call("AlterShareGroupOffsets", group_id=s.rarely(*_groups(s)[:2], ""), topics=wanted)


def delete_offsets(s: Session) -> None:
    wanted = [(name,) for name in s.some(topics(s)[1:])]
    s.call("DeleteShareGroupOffsets", group_id=s.rarely(*_groups(s), ""), topics=wanted)


def _exchange(
    s: Session, api: str, epoch: int, *batches: Any, expected: int = 0, **fields: Any
) -> Any:
    """Send a request of the session, and record its response.

    A busy broker may deliver separate ranges in separate responses. So a fetch is repeated until
    it has the ``expected`` number of records, and recorded as one.
    """
    fields = {
        "group_id": group(s),
        "member_id": MEMBER,
        "share_session_epoch": epoch,
        "topics": [(s.topic_id(topics(s)[0]), [(0, batches)])],
    } | fields
    version = 2 if "is_renew_ack" in fields else s.version(api)
    response = s.send(api, version, **fields)
    rows = _rows(api, response)
    while expected and len(acquired := rows[0].acquired_records) < expected:
        epoch += 1
        [rest] = _rows(api, s.send(api, version, **fields | {"share_session_epoch": epoch}))
        assert rest.acquired_records, rest
        rows[0] = rows[0]._replace(acquired_records=sorted(acquired + rest.acquired_records))
    s.record(api, version, fields, response._replace(responses=tuple(rows)))
    return rows


def _rows(api: str, response: Any) -> list[Any]:
    """The partitions of a response; of a fetch, only those that have news."""
    rows = [each for topic in response.responses for each in topic.partitions]
    if api != "ShareFetch":
        return rows
    return [
        each._replace(records=None, acquired_records=_acquired(each))
        for each in rows
        if each.error_code or each.acknowledge_error_code or each.acquired_records
    ]


def _acquired(partition: Any) -> list[tuple[int, int]]:
    ranges = partition.acquired_records
    return [(each, count) for first, last, count in ranges for each in range(first, last + 1)]


def probe_session(s: Session) -> None:
    """Open and close a session on an empty partition, which tests the caller's permissions."""
    _exchange(s, "ShareFetch", 0, max_records=1)
    _exchange(s, "ShareAcknowledge", -1, (0, 0, [ACCEPT]))


def consume(s: Session) -> None:
    """Finish a batch in one session, with one unusual request along the way."""
    _produce(s)
    fetch = {"max_records": 10, "batch_size": 10, "min_bytes": 1, "max_wait_ms": 20_000}
    [row] = _exchange(s, "ShareFetch", 0, **fetch)
    first, last = row.acquired_records[0][0], row.acquired_records[-1][0]
    api = s.pick("ShareFetch", "ShareAcknowledge")
    stray = s.pick({"share_session_epoch": s.pick(0, 7, -2)}, {"member_id": s.pick(STRANGER, "")})
    _exchange(s, api, 1, (first, last, [ACCEPT]), **stray)
    limits = {"max_bytes": 0} if api == "ShareFetch" else {}
    elsewhere = s.pick((topics(s)[2], 0), (topics(s)[0], 9))
    unknown = [(s.topic_id(elsewhere[0]), [(elsewhere[1], [(0, 0, [ACCEPT])])])]
    api, batches, fields = s.pick(
        (api, [(first, last, [RENEW])], {"is_renew_ack": True, **limits}),
        (api, [(first, last, s.pick([RENEW], [5], [-1], [], [ACCEPT] * 2))], {}),
        (api, [(last, first, [ACCEPT])], {}),
        (api, [(last, last, [ACCEPT]), (first, first, [ACCEPT])], {}),
        ("ShareAcknowledge", [], {"topics": unknown}),
    )
    _exchange(s, api, 1, *batches, **fields)
    types = [RELEASE, s.pick(GAP, ACCEPT, REJECT), s.pick(ACCEPT, RELEASE)]
    _exchange(s, "ShareAcknowledge", 2, (first, last, types))
    _exchange(s, "ShareAcknowledge", 3, (first + 1, first + 1, [ACCEPT]))
    s.call("DescribeShareGroupOffsets", groups=[(group(s), [(topics(s)[0], [0])])])
    [row] = _exchange(s, "ShareFetch", 4, expected=types.count(RELEASE), **fetch)
    _exchange(s, api, -1, *((each, each, [ACCEPT]) for each, _ in row.acquired_records))
    _exchange(s, api, 5)
