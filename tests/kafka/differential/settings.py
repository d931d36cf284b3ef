"""Steps on the settings of topics, groups and brokers, and on client quotas."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from tests.kafka.differential.topics import create, one_topic, topics

if TYPE_CHECKING:
    from tests.kafka.differential.session import Session

TOPIC, BROKER, GROUP = 2, 4, 32
SET, DELETE, APPEND, SUBTRACT = range(4)
_LONG_MAX = str(2**63 - 1)
_TOPIC_VALUES = {
    "cleanup.policy": ("compact", "delete", "compact,delete", "delete, compact", ""),
    "compression.type": ("producer", "uncompressed", "zstd", "none"),
    "compression.gzip.level": ("-1", "0", "9"),
    "compression.lz4.level": ("1", "18"),
    "compression.zstd.level": ("5", "23"),
    "delete.retention.ms": ("0", _LONG_MAX),
    "errors.deadletterqueue.group.enable": ("true", "false"),
    "file.delete.delay.ms": ("1000",),
    "flush.messages": ("0", "1"),
    "flush.ms": ("1000",),
    "follower.replication.throttled.replicas": ("", "*", "0:1,1:1"),
    "leader.replication.throttled.replicas": ("*", "0:1", "0"),
    "index.interval.bytes": ("8192", _LONG_MAX),
    "local.retention.bytes": ("-2", "1000"),
    "local.retention.ms": ("-2", "1000"),
    "max.compaction.lag.ms": ("0", "86400000", _LONG_MAX),
    "max.message.bytes": ("1000", "20971520", "2147483647"),
    "message.timestamp.after.max.ms": ("1000", _LONG_MAX),
    "message.timestamp.before.max.ms": ("1000", _LONG_MAX),
    "message.timestamp.type": ("CreateTime", "LogAppendTime", "createtime"),
    "min.cleanable.dirty.ratio": ("0.01", "1", "1.5"),
    "min.compaction.lag.ms": ("1000", _LONG_MAX),
    "min.insync.replicas": ("0", "1", "2"),
    "preallocate": ("false", "FALSE"),
    "remote.log.copy.disable": ("false",),
    "remote.log.delete.on.disable": ("false", "true"),
    "remote.storage.enable": ("false", "true"),
    "retention.bytes": ("-1", "1000000", _LONG_MAX),
    "retention.ms": ("-1", " 86400000", _LONG_MAX),
    "segment.bytes": ("1000", "52428800"),
    "segment.index.bytes": ("1048576",),
    "segment.jitter.ms": ("1",),
    "segment.ms": ("0", "600000"),
    "unclean.leader.election.enable": ("false",),
    "no.such.setting": ("1",),
}
_GROUP_VALUES = {
    "consumer.session.timeout.ms": ("50000", "60000", "1"),
    "consumer.heartbeat.interval.ms": ("5000", "10000", "100000"),
    "no.such.setting": ("1",),
}
_SHARE_VALUES = {
    "errors.deadletterqueue.copy.record.enable": ("true", "FALSE"),
    "errors.deadletterqueue.topic.name": ("dlq.a", "", "__a"),
    "share.auto.offset.reset": ("earliest", "by_duration:PT1H", "by_duration:1", "none", ""),
    "share.delivery.count.limit": ("1", "2", "10", "11"),
    "share.heartbeat.interval.ms": ("1000", "15000"),
    "share.isolation.level": ("read_committed", "read_uncommitted", ""),
    "share.partition.max.record.locks": ("99", "100", "4000", "4001"),
    "share.record.lock.duration.ms": ("99", "15000", "86400001"),
    "share.renew.acknowledge.enable": ("true", "false"),
    "share.session.timeout.ms": ("1000", "60000"),
}
_THROTTLES = ("leader.replication.throttled.rate", "follower.replication.throttled.rate")


def _settings(s: Session, values: dict[str, tuple[str, ...]]) -> list[tuple[str, Any]]:
    return [
        (name, s.rarely(s.pick(*values[name]), "soon", "-3", None)) for name in s.some(list(values))
    ]


def _alter(s: Session, kind: int, name: str, changes: list[tuple[str, int, Any]]) -> None:
    resources = [(kind, name, changes)]
    s.change("IncrementalAlterConfigs", resources=resources, validate_only=s.chance(0.15))
    s.call("DescribeConfigs", resources=[(kind, name, [change[0] for change in changes])])


def create_topic_with_settings(s: Session) -> None:
    name = topics(s)[2]
    s.change("DeleteTopics", 5, topic_names=[name], timeout_ms=60_000)
    create(s, [(name, 1, 1, [], _settings(s, _TOPIC_VALUES))])


def alter_topic(s: Session) -> None:
    changes = [
        (name, s.pick(SET, SET, SET, DELETE), value) for name, value in _settings(s, _TOPIC_VALUES)
    ]
    _alter(s, TOPIC, one_topic(s), changes * s.rarely(1, 1, 2))


def alter_list(s: Session) -> None:
    name = s.rarely("cleanup.policy", "retention.ms", "leader.replication.throttled.replicas")
    _alter(s, TOPIC, one_topic(s), [(name, s.pick(APPEND, SUBTRACT), s.pick(*_TOPIC_VALUES[name]))])


def replace_topic_settings(s: Session) -> None:
    resources = [(TOPIC, one_topic(s), _settings(s, _TOPIC_VALUES))]
    s.change("AlterConfigs", resources=resources, validate_only=s.chance(0.15))


def describe_topics(s: Session) -> None:
    resources = [(TOPIC, name, None) for name in s.some(topics(s))]
    s.call("DescribeConfigs", resources=resources, include_synonyms=s.chance())


def alter_group(s: Session) -> None:
    changes = [
        (name, s.pick(SET, SET, DELETE), value) for name, value in _settings(s, _GROUP_VALUES)
    ]
    _alter(s, GROUP, s.prefix + "g", changes)


def alter_share_group(s: Session) -> None:
    changes = [
        (name, s.pick(SET, SET, DELETE), value) for name, value in _settings(s, _SHARE_VALUES)
    ]
    _alter(s, GROUP, s.prefix + "i", changes)
    renewals = ("share.renew.acknowledge.enable", SET, s.pick("true", "false"))
    _alter(s, GROUP, s.prefix + "g", [renewals])


def alter_throttle(s: Session) -> None:
    name = s.pick(*_THROTTLES)
    _alter(s, BROKER, "1", [(name, s.pick(SET, SET, DELETE), s.rarely("1000000", "fast", "-1"))])
    s.inspect("IncrementalAlterConfigs", 1, resources=[(BROKER, "1", [(name, DELETE, None)])])


def list_resources(s: Session) -> None:
    kinds = s.rarely(s.some((TOPIC, GROUP)), [], [99])
    s.list_own("ListConfigResources", 1, "config_resources", resource_types=kinds)


def alter_quota(s: Session) -> None:
    user, client = ("user", s.pick(*s.names("u", "u@example.com"))), ("client-id", s.prefix + "app")
    entity = s.pick([user], [client], [user, client], [user, ("client-id", None)])
    changes = [
        (s.rarely(key, "no_such_rate"), s.rarely(s.pick(1e6, 2e6), 0.0, -1.0, 1.5), s.chance(0.3))
        for key in s.some(("producer_byte_rate", "consumer_byte_rate"))
    ]
    entries = [(s.rarely(entity, [], [("planet", "x")], [user, ("ip", None)]), changes)]
    s.change("AlterClientQuotas", s.pick(0, 1), entries=entries, validate_only=s.chance(0.15))


def describe_quotas(s: Session) -> None:
    exact, default, any_name = range(3)
    user = s.pick(("user", exact, s.prefix + "u"), ("user", any_name, None))
    client = ("client-id", *s.pick((exact, s.prefix + "app"), (default, None), (any_name, None)))
    wanted = s.rarely(s.some((user, client)), [], [user, user], [("planet", any_name, None)])
    version = s.pick(0, 1)
    s.list_own("DescribeClientQuotas", version, "entries", components=wanted, strict=s.chance())
