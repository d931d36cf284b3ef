"""Seeded sequences of steps. A step that is listed several times is chosen more often."""

from __future__ import annotations

from random import Random
from typing import TYPE_CHECKING

from tests.kafka.differential import access, groups, members, settings, shares, topics, transactions
from tests.kafka.differential.session import Session
from tests.kafka.differential.systems import ADMIN, USER

if TYPE_CHECKING:
    from tests.kafka.differential.comparison import Call
    from tests.kafka.differential.systems import System

_STEP_COUNT = 40
_TOPICS = (
    topics.create_topics, topics.create_topics, topics.delete_topic, topics.create_partitions,
    topics.metadata, topics.describe_partitions, topics.describe_cluster, topics.describe_log_dirs,
    topics.move_to_unknown_log_dir, topics.elect_leaders, topics.reassign,
)  # fmt: skip
_RECORDS = (
    topics.produce, topics.produce, topics.fetch, topics.list_offsets, topics.delete_records,
    topics.end_of_current_epoch,
)  # fmt: skip
_SETTINGS = (
    settings.create_topic_with_settings, settings.alter_topic, settings.alter_topic,
    settings.alter_list, settings.replace_topic_settings, settings.describe_topics,
    settings.alter_group, settings.alter_throttle, settings.list_resources,
)  # fmt: skip
_QUOTAS = (settings.alter_quota, settings.describe_quotas)
_ACLS = (access.create_acls, access.create_invalid_acl, access.describe_acls, access.delete_acls)
_CREDENTIALS = (access.alter_credentials, access.describe_credentials)
_OFFSETS = (groups.commit_offsets, groups.fetch_offsets)
_GROUPS = (
    *_OFFSETS * 2, groups.delete_offsets, groups.delete_groups, groups.list_groups,
    groups.describe_groups, groups.describe_consumer_groups, groups.find_coordinator,
)  # fmt: skip
_CLASSIC = (
    *[members.classic_join] * 3, members.classic_leave, members.classic_invalid_join,
    members.classic_heartbeat, members.classic_sync,
)  # fmt: skip
_CONSUMER = (members.consumer_join, members.consumer_leave, members.consumer_invalid_heartbeat)
_TRANSACTIONS = (
    *[transactions.produce, transactions.end] * 2, transactions.restart,
    transactions.add_partitions, transactions.describe_transactions, transactions.list_transactions,
    transactions.describe_producers,
)  # fmt: skip
_SHARES = (
    shares.visit, shares.invalid_heartbeat, shares.describe, shares.describe_offsets,
    shares.alter_offsets, shares.delete_offsets,
)  # fmt: skip

SUBJECTS = {
    "topics": _TOPICS,
    "records": _RECORDS,
    "settings": (*_SETTINGS, topics.produce),
    "quotas": _QUOTAS,
    "users": (*_ACLS, *_CREDENTIALS),
    "offsets": (*_GROUPS, topics.delete_topic, topics.create_topics),
    "classic": (*_GROUPS, *_CLASSIC),
    "consumer": (
        *(step for step in _GROUPS if step is not groups.commit_offsets),
        *[groups.commit_with_member_epoch, *_CONSUMER] * 2, members.consumer_join,
    ),
    "transactions": (*_TRANSACTIONS, transactions.produce, topics.fetch, topics.end_offset),
    "pending": (
        *[transactions.commit_offsets, transactions.end, groups.fetch_offsets] * 3, *_OFFSETS,
        groups.delete_offsets, groups.delete_groups, members.classic_join, members.classic_leave,
    ),
    "share": _SHARES,
    "share_delivery": (shares.consume, settings.alter_share_group),
    "share_names": (
        *_OFFSETS, groups.delete_offsets, groups.list_groups, groups.describe_groups,
        groups.describe_consumer_groups, transactions.commit_offsets,
        *[shares.use_as_consumer_group] * 3,
    ),
    "share_acls": (access.replace_permissions, shares.probe_session, *_SHARES),
    "permissions": (
        *[access.replace_permissions] * 3, *_TOPICS, *_GROUPS, *_QUOTAS, *_CREDENTIALS,
        *_TRANSACTIONS, transactions.commit_offsets, transactions.start_idempotent_producer,
        topics.produce, topics.fetch, topics.end_offset, topics.delete_records,
        settings.alter_topic, settings.describe_topics, settings.alter_group,
        settings.alter_throttle, settings.list_resources, access.describe_acls,
        members.classic_heartbeat,
    ),
}  # fmt: skip


def run(system: System, subject: str, seed: int) -> list[Call]:
    """Run one sequence, and return its transcript."""
    with Session(system, f"{subject}-{seed}-") as s:
        s.prepare()
        s.callback(access.clear_acls, s)
        topics.set_up(s)
        transactions.set_up(s)
        if subject.startswith("share"):
            shares.set_up(s)
        user = USER if subject in ("permissions", "share_acls") else ADMIN
        if user == USER:
            access.replace_permissions(s)
        with s.acting_as(user):
            for number in range(_STEP_COUNT):
                s.random = Random(f"{subject} {seed} {number}")
                s.pick(*SUBJECTS[subject])(s)
        return s.transcript
