"""Commit appended records: a record is committed once every in-sync replica has it on disk.

Three things move a partition's high watermark, and with it what consumers may read:

- The leader's own disk has synced. Concurrent writes share one sync.
- A follower says how far it has synced (`fetch_sessions`).
- The controller has changed the in-sync set (`node`), or refused a change (`in_sync_requests`).

A partition with one replica waits for nobody: its records are readable when they are written. They
are synced when an acknowledgement needs it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_storage import StorageError

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable

    from streambus_broker.log.partition import PartitionLog
    from streambus_broker.partitions.node import Node
    from streambus_broker.partitions.replica import Replica, Waiting

COMMIT_S = 10.0
"""How long a response waits for its records to be committed. After that, the client retries."""
_READABLE = 1 << 40
"""The byte count to report when the real one is unknown: large enough to wake any fetch."""


def appended(node: Node, replica: Replica, sequence: int, size_bytes: int) -> None:
    """Start to replicate and sync an append. Without followers, make it readable at once.

    Args:
        node: This broker.
        replica: The partition; this broker leads it.
        sequence: The storage tree's sequence number of the write.
        size_bytes: How much was appended.
    """
    leading, log = replica.leading, replica.stored.log
    assert leading is not None
    leading.appended(log.next_offset)
    if leading.followers:
        synced_later(node, replica, sequence)
        node.fetch_sessions.grown(log.partition_id)
    else:
        log.high_watermark = log.next_offset
        if node.waits.count:
            node.server.due += node.waits.grown(log.partition_id, size_bytes)


def call_when_committed(
    node: Node, replica: Replica, offset: int, call: Callable[[str | None], None]
) -> Waiting:
    """Call back when everything before ``offset`` is committed: see `Replica.when_committed`."""
    waiting = replica.when_committed(offset, call)
    if replica.leading is not None and not replica.leading.followers:
        synced_later(node, replica, node.store.tree.last_sequence)
    return waiting


def synced_later(node: Node, replica: Replica, sequence: int) -> None:
    """Count a leader's own writes once they are durable."""
    written, leading = replica.stored.written(), replica.leading

    def synced(error: Exception | None) -> None:
        if error is not None:
            assert isinstance(error, StorageError)
            _, detail = node.storage.failed("sync", error)
            if replica.leading is leading and leading is not None:
                replica.stop_leading(detail)
            return
        if replica.leading is leading and leading is not None:
            replica.stored.synced(written)
            leading.synced(written.end)
            watermark_moved(node, replica)

    node.durability.when_durable(sequence, synced)


def watermark_moved(node: Node, replica: Replica) -> None:
    """Expose committed records to consumers, and complete the requests that wait for them."""
    leading = replica.leading
    if leading is None:
        return
    log = replica.stored.log
    has_moved = log.advance_high_watermark(leading.high_watermark)  # first: callbacks use the log
    if replica.waiting:
        replica.committed(leading.high_watermark)
    if has_moved:
        node.fetch_sessions.watermark_moved(log.partition_id)
        readable(node, log)


def readable(node: Node, log: PartitionLog) -> None:
    """Wake the fetches that wait on a log whose high watermark has advanced."""
    if node.waits.count:
        node.server.due += node.waits.grown(log.partition_id, _READABLE)
    node.server.flush_soon()


# --- for a limited time --------------------------------------------------------------------------


def when_committed(
    node: Node, replica: Replica, end: int, call: Callable[[str | None], None]
) -> None:
    """Call back once: with None when everything before ``end`` is committed, or with a problem.

    Args:
        node: This broker.
        replica: A partition that it leads.
        end: The offset that the high watermark has to reach.
        call: Called with None on commit, or with a reason if the outcome is unknown after at most
            `COMMIT_S`. It may be called at once.
    """
    leading = replica.leading
    if leading is not None and leading.high_watermark >= end:
        call(None)
        return
    called = False

    def once(problem: str | None) -> None:
        nonlocal called
        if not called:
            called = True
            timer.cancel()
            call(problem)

    def late() -> None:
        replica.forget(waiting)
        once("it is not on enough replicas yet")

    timer = node.loop.call_later(COMMIT_S, late)
    waiting = call_when_committed(node, replica, end, once)


async def committed(node: Node, replica: Replica, end: int) -> str | None:
    """As `when_committed`, awaited."""
    future: asyncio.Future[str | None] = node.loop.create_future()

    def told(problem: str | None) -> None:
        if not future.done():
            future.set_result(problem)

    when_committed(node, replica, end, told)
    return await future
