"""Stores a source's position in a compacted topic, and fences former owners.

The member of the source's group that is assigned the topic's only partition owns the source. Each
transaction consumes the previous checkpoint and writes the next one. The coordinator refuses the
consumed offset, and with it the transaction, once the partition belongs to another member.

The first transaction consumes a record with the key ``initial``. That record is written without
fencing, so it holds no position and never replaces a checkpoint.

An earlier release drops the members of a position that it does not know. They are therefore also
stored under the key ``extension``, which that release ignores, so that they outlast a rollback.
"""

from __future__ import annotations

import time
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Any

import msgspec

from streambus_client import TopicPartition
from streambus_client.errors import TopicNotFoundError
from streambus_connect._config.options import INTERNAL_PREFIX, SourceOptions
from streambus_connect._failure_points import failure_points
from streambus_connect._rows.tables import TableSource
from streambus_connect._runtime.cluster import ensure_topic, retained_offsets
from streambus_connect.errors import ConflictError, FatalError, GapError, OutageError

if TYPE_CHECKING:
    from collections.abc import Iterator

    from streambus_client import Producer, Record, Transaction
    from streambus_connect._plugin import Json
    from streambus_connect._runtime.task import Task

_KEY, _INITIAL_KEY, _EXTENSION_KEY = b"checkpoint", b"initial", b"extension"
_VERSION = 1
_POLL_S = 0.1


class _Checkpoint(msgspec.Struct):
    version: int
    position: Any
    type: str = ""


def checkpoint_topic(name: str) -> str:
    """The topic that holds a source's checkpoints."""
    return f"{INTERNAL_PREFIX}checkpoints.{name}"


def _type(task: Task) -> str:
    """A plugin's class may move to another module, and keep its position."""
    return task.connector.type_name.rpartition(":")[2]


def stored_position(task: Task) -> Json | None:
    """The position from which the source would start. Changes nothing."""
    try:
        return _position(task, *_last_checkpoint(task))
    except TopicNotFoundError:
        return _position(task, None, None)


def _last_checkpoint(task: Task) -> tuple[Record | None, bytes | None]:
    """Read to the high watermark: the last owner's commit may not have its marker yet."""
    last = extension = None
    topic = checkpoint_topic(task.connector.name)
    for batch in task.cluster.read_compacted(retained_offsets(task.admin, topic)):
        for record in batch.records():
            if record.key == _KEY and record.partition == 0:
                last = record
            elif record.key == _EXTENSION_KEY:
                extension = record.value
    if last is None and task.has_checkpoint:
        command = f"{task.context.command('reset')} {task.connector.plugin.restart_option}"
        raise GapError(
            f"{topic} was deleted, so the position is lost",
            remedy=f"run `{command}`, which may repeat records",
        )
    task.has_checkpoint = last is not None
    return last, extension


def _position(task: Task, record: Record | None, extension: bytes | None) -> Json | None:
    if record is None or record.key != _KEY:
        assert isinstance(task.connector.options, SourceOptions)
        return task.connector.options.initial_position
    try:
        checkpoint = msgspec.json.decode(record.value or b"", type=_Checkpoint)
    except (msgspec.DecodeError, UnicodeError) as error:
        raise FatalError(
            f"offset {record.offset} of {record.topic} is not a checkpoint ({error})",
            remedy="produce the last valid checkpoint again, or delete the topic to start over,"
            " which discards the source's position",
        ) from error
    if checkpoint.version != _VERSION:
        raise FatalError(
            f"a newer release wrote {record.topic}", remedy="upgrade streambus-connect"
        )
    if checkpoint.type != _type(task):
        raise FatalError(
            f"{record.topic} holds a position of the type {checkpoint.type}",
            remedy="restore that type, or give this connector another name",
        )
    if extension and issubclass(plugin := task.connector.plugin, TableSource):
        return plugin.extended(checkpoint.position, msgspec.json.decode(extension))
    return checkpoint.position


class Checkpoints:
    """One period of ownership of a source. After an error, close it and create another."""

    def __init__(self, task: Task, producer: Producer) -> None:
        self._task = task
        self._producer = producer
        self._where = TopicPartition(checkpoint_topic(task.connector.name), 0)
        self._previous: Record | None = None  # None until it has been read back
        self._expected: tuple[bytes | None, bytes | None] | None = None  # its key and value
        self._extension: bytes | None = None
        self._is_lost = False
        topic, compact = self._where.topic, {"cleanup_policy": "compact"}
        described = ensure_topic(task.admin, topic, partitions=1, config=compact)
        if "delete" in described.config["cleanup_policy"]:
            raise FatalError(
                "retention could delete the checkpoint",
                remedy=f"run `streambus topic alter {topic} --config cleanup_policy=compact`",
            )
        self.consumer = task.cluster.consumer(
            topic,
            group=task.connector.group,
            commit="manual",
            out_of_range="earliest",
            on_assigned=self._on_assigned,
            on_revoked=self._on_revoked,
        )

    def close(self) -> None:
        """Leave the group."""
        self.consumer.close()

    def _on_assigned(self, partitions: list[TopicPartition]) -> None:
        if self._where not in partitions or self._is_lost:
            return
        last, self._extension = _last_checkpoint(self._task)
        if last is not None:
            offset, self._expected = last.offset, (last.key, last.value)
        else:
            written = self._producer.send(self._where.topic, b"", key=_INITIAL_KEY, partition=0)
            offset, self._expected = written.offset, (_INITIAL_KEY, b"")
        self.consumer.seek(*self._where, offset)

    def _on_revoked(self, partitions: list[TopicPartition]) -> None:
        self._is_lost |= self._where in partitions

    def poll(self, timeout_s: float = _POLL_S) -> bool:
        """Return whether this member owns the source and has read its last checkpoint.

        Raises:
            ConflictError: The member has lost the source.
        """
        for record in self.consumer.poll(timeout=timeout_s):
            if self._previous is None and (record.key, record.value) == self._expected:
                self._previous = record
            elif record.key == _KEY:
                self._is_lost = True
            else:
                self.consumer.done(record)
        if self._is_lost:
            raise ConflictError("the source was reassigned")
        return self._previous is not None

    def _await_previous(self) -> Record:
        deadline = time.monotonic() + self._task.cluster.timeout_s
        while self._previous is None:
            if not self.poll() and time.monotonic() > deadline:
                raise OutageError(f"cannot read the last checkpoint from {self._where.topic}")
        return self._previous

    def position(self) -> Json | None:
        """The last committed position."""
        return _position(self._task, self._await_previous(), self._extension)

    @contextmanager
    def commit(self, position: Json, subject: str = "position") -> Iterator[Transaction]:
        """Open a transaction that also stores a position. ``subject`` names its failure points.

        Raises:
            OutageError: The transaction was aborted, or its outcome is unknown.
        """
        value = msgspec.json.encode(_Checkpoint(_VERSION, position, _type(self._task)))
        previous, extension = self._await_previous(), self._extension
        if issubclass(plugin := self._task.connector.plugin, TableSource):
            part = plugin.extension(position)
            extension = extension if part is None else msgspec.json.encode(part)
        transaction = self._producer.transaction(self.consumer, records=[previous])
        with ExitStack() as stack:
            yield stack.enter_context(transaction)
            if extension != self._extension:
                transaction.send(self._where.topic, extension, key=_EXTENSION_KEY, partition=0)
            transaction.send(self._where.topic, value, key=_KEY, partition=0)
            with failure_points(f"commit {subject}"):
                stack.close()
        if not transaction.committed:
            raise OutageError("the brokers did not confirm a transaction")
        self._previous, self._expected, self._extension = None, (_KEY, value), extension
        self._task.has_checkpoint = True
