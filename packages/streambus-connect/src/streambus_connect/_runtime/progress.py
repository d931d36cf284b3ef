"""Measures how far a connector is behind, whether it runs or not."""

from __future__ import annotations

from contextlib import suppress
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING

from streambus_client import ClientError, TopicPartition
from streambus_client.errors import GroupNotFoundError, NotAllowedError, TopicNotFoundError
from streambus_client.runtime.denials import reraise_refused_login, suppress_denial
from streambus_connect._config.options import RecordSinkOptions, SinkOptions
from streambus_connect._runtime.checkpoints import checkpoint_topic
from streambus_connect._runtime.cluster import available_offsets, retained_offsets
from streambus_connect._runtime.stalls import Extent

if TYPE_CHECKING:
    from collections.abc import Mapping

    from streambus_client import GroupPartitionInfo
    from streambus_connect._runtime.task import Task


def input_topics(task: Task) -> tuple[list[str], list[str]]:
    """The topics that a sink reads, and its names and patterns that match none."""
    options = task.connector.options
    assert isinstance(options, SinkOptions)
    topics = [each.name for each in task.admin.list_topics() if options.reads(each.name)]
    return topics, [x for x in options.topics if not any(fnmatchcase(each, x) for each in topics)]


def _begun_topics(task: Task) -> set[str]:
    """The topics that a sink's checkpoint topic lists, in keys that end with TOPIC/PARTITION."""
    keys: set[bytes | None] = set()
    with suppress_denial(), suppress(TopicNotFoundError):
        offsets = available_offsets(task.admin, checkpoint_topic(task.connector.name))
        for batch in task.cluster.read_compacted({x: each for x, each in offsets.items() if each}):
            keys.update(batch.keys)
    return {x.split(b"/")[-2].decode(errors="replace") for x in keys if x and b"/" in x}


def require_visible_inputs(task: Task) -> NotAllowedError | None:
    """Listings omit topics without a grant, so compare them with the sink's other evidence.

    Returns:
        The denial of a pattern that the user sees only in part. It may match further topics.

    Raises:
        NotAllowedError: The user may not see a topic that the sink has begun to read, or any topic
            of one of its names and patterns.
    """
    options, (visible, missing) = task.connector.options, input_topics(task)
    assert isinstance(options, SinkOptions)
    patterns = [each for each in options.topics if "*" in each]
    begun = filter(options.reads, _begun_topics(task).difference(visible) if patterns else ())
    for name in (*missing, *sorted(begun)):
        with suppress(TopicNotFoundError):
            task.admin.describe_topic(name)
    try:
        for name in patterns:
            with suppress(TopicNotFoundError):
                task.admin.describe_topic(name)
    except NotAllowedError as error:
        reraise_refused_login(error)
        return error
    return None


def group_partitions(task: Task) -> dict[TopicPartition, GroupPartitionInfo]:
    """The offset and the lag of each partition of a connector's group."""
    try:
        group = task.admin.describe_group(task.connector.group)
    except GroupNotFoundError:
        return {}
    return {TopicPartition(each.topic, each.partition): each for each in group.partitions}


def group_offsets(task: Task) -> dict[TopicPartition, int]:
    """The committed offsets of a connector's group."""
    return {where: x.offset for where, x in group_partitions(task).items() if x.offset is not None}


def _extents(task: Task, offsets: Mapping[TopicPartition, int]) -> dict[TopicPartition, Extent]:
    """Look up the topics that have records beyond these offsets."""
    retained = available_offsets(task.admin, *{where.topic for where in offsets})
    known = {where: each for where, each in retained.items() if each and where in offsets}
    behind = {where.topic for where, each in known.items() if offsets[where] < each.stop}
    if not (watched := {where: each for where, each in known.items() if where.topic in behind}):
        return {}
    with task.cluster.consumer() as consumer:
        consumer.assign(watched)
        consumer.pause()
        stable = consumer.latest()
    return {where: Extent(x.start, stable[where], x.stop) for where, x in watched.items()}


def find_stalls(task: Task, now: float) -> None:
    """Update the stalled topics of a sink. A wait that has a state of its own is no stall."""
    if task.status.state != "running":
        task.stalls.reset()
        return
    progress = task.stalls.progress
    paused = {topic for topic, each in dict(task.paused_topics).items() if each.phase != "stale"}
    paused |= task.blocked_topics
    offsets = {where: each for where, each in progress.offsets.items() if where.topic not in paused}
    try:
        if offsets and isinstance(task.connector.options, RecordSinkOptions):
            offsets = {x: each for x, each in group_offsets(task).items() if x in offsets}
        extents = _extents(task, offsets)
    except ClientError:  # the attempt reports an outage
        task.stalls.reset()
        return
    task.stalls.observe(progress._replace(offsets=offsets), extents, now, task.stalled_after_s)


def measure(task: Task) -> None:
    """Set the lag or the retained bytes in the task's status, and the warnings about them."""
    status = task.status
    try:
        if status.kind == "source":
            with task.plugin() as source:
                size = source.retained_bytes()
            status.retained_bytes, status.warnings = None if size is None else int(size), ()
            return
        topics, missing = input_topics(task)
        lags = {where: x.lag for where, x in group_partitions(task).items() if x.lag is not None}
        retained = retained_offsets(task.admin, *topics)
        status.lag = sum(lags.get(where, len(offsets)) for where, offsets in retained.items())
        status.warnings = tuple(f"no topic matches {each}; waiting for one" for each in missing)
    except Exception as error:  # noqa: BLE001 - a plugin can raise anything
        status.lag = status.retained_bytes = None
        status.warnings = (f"cannot measure the backlog: {task.describe(error)}",)
