"""Kafka's ShareGroupDescribe API, written by ``tools/kafka_messages.py``."""

from streambus_protocol._tuples import NamedTuple
from streambus_protocol.kafka._types import NO_UUID, Int16, Int32, Uuid


class ShareGroupDescribeRequest(NamedTuple):
    """A request of the ShareGroupDescribe API."""

    group_ids: tuple[str, ...] = ()
    include_authorized_operations: bool = False


class TopicPartitions(NamedTuple):
    """One of ``Assignment.topic_partitions``."""

    topic_id: Uuid = NO_UUID
    topic_name: str = ""
    partitions: tuple[Int32, ...] = ()


class Assignment(NamedTuple):
    """The value of ``Member.assignment``."""

    topic_partitions: tuple[TopicPartitions, ...] = ()


class Member(NamedTuple):
    """One of ``DescribedGroup.members``."""

    member_id: str = ""
    rack_id: str | None = None
    member_epoch: Int32 = 0
    client_id: str = ""
    client_host: str = ""
    subscribed_topic_names: tuple[str, ...] = ()
    assignment: Assignment = Assignment()


class DescribedGroup(NamedTuple):
    """One of ``ShareGroupDescribeResponse.groups``."""

    error_code: Int16 = 0
    error_message: str | None = None
    group_id: str = ""
    group_state: str = ""
    group_epoch: Int32 = 0
    assignment_epoch: Int32 = 0
    assignor_name: str = ""
    members: tuple[Member, ...] = ()
    authorized_operations: Int32 = -2147483648


class ShareGroupDescribeResponse(NamedTuple):
    """A response of the ShareGroupDescribe API."""

    throttle_time_ms: Int32 = 0
    groups: tuple[DescribedGroup, ...] = ()
