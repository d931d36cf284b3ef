"""The records of an import or a link's copy that must not move to the object store yet."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from streambus_broker.log.partition import PartitionLog
    from streambus_broker.partitions.node import Node


def import_upload_limit(node: Node, log: PartitionLog) -> int:
    """Return the batch boundary at which uploads stop; the log end unless the log is importing.

    A forced promotion can drop only local records. The batch before them stays too: it has the
    source's leader epoch, so that copying and promotion need no store.

    Raises:
        StorageError: The log cannot be read.
    """
    topic = node.state.topics.get(log.topic)
    if topic is None or not log.settings.importing:
        return log.next_offset
    stop, copy = log.high_watermark, topic.read_only_copy
    if copy and (checkpoint := node.state.checkpoints.get(copy.link)):
        final = checkpoint.compaction_limit(log.topic, topic.topic_id, log.partition)
        stop = stop if final is None else min(stop, final)
    end, _, _ = node.store.end_after_truncation(log, stop)
    return node.store.end_after_truncation(log, max(0, end - 1))[0]
