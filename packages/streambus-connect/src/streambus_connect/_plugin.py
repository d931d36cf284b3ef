"""The contract between the runtime and a source or sink.

Rules:
    1. A constructor does no I/O: ``check``, ``status`` and ``reset`` create instances too.
    2. After an exception the runtime closes the instance and creates another, so a plugin needs no
       code to reconnect. The exceptions are ``InvalidRecordError`` and those of ``handle``,
       and a source that sets ``reopens``.
    3. One thread calls an instance, except for ``RecordSink.handle``.
"""

from __future__ import annotations

import logging
import shlex
from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, ClassVar, Literal, NamedTuple, TypeAlias

from streambus_client import TopicPartition
from streambus_connect.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence
    from pathlib import Path

    from streambus_client import Admin, Record, RecordColumns

_log = logging.getLogger("streambus_connect")
_WARNINGS_MAX, _TABLES_MAX = 20, 100

Json: TypeAlias = Any
"""A value that JSON can represent."""


class SourceRecord(NamedTuple):
    """A record that a source has read.

    Attributes:
        topic: The topic to write to. It is created if it is missing.
        value: The record's value; None for a tombstone.
        key: The record's key. Records with equal keys keep their order.
        origin: Where the record was read, such as a file and an offset. Its ``str`` appears in
            errors and dead letters.
        headers: Pairs of a name and a value.
        timestamp_ms: Milliseconds since 1970-01-01 UTC; the time of writing by default.
        error: Why the input is invalid. Such a record becomes a dead letter, or stops the source.
    """

    topic: str
    value: bytes | None
    key: bytes | None = None
    origin: object = None
    headers: Sequence[tuple[str, bytes | None]] | None = None
    timestamp_ms: int | None = None
    error: str | None = None


class Limits(NamedTuple):
    """``Source.read`` returns when it reaches one of these. Its last item may exceed them.

    Attributes:
        records_max: The number of records.
        bytes_max: The total size of the records.
        wait_s: The duration of the call, in seconds.
    """

    records_max: int = 5000
    bytes_max: int = 4 * 1024 * 1024
    wait_s: float = 0.1


class Position(NamedTuple):
    """A sink's progress in one partition. Both numbers fit a signed 64-bit integer.

    Attributes:
        offset: The next offset to read.
        fingerprint: Identifies the last record read, to detect a re-created topic; 0 if unknown.
    """

    offset: int
    fingerprint: int = 0


Positions: TypeAlias = Mapping[TopicPartition, Position]
"""A sink's progress. A partition that has no stored position is absent."""


class Finding(NamedTuple):
    """A problem that ``check`` has found.

    Attributes:
        problem: A description of the problem.
        remedy: How to fix it, for example as SQL.
        is_error: Whether it prevents the connector from working; otherwise it is a warning.
    """

    problem: str
    remedy: str
    is_error: bool = True


class PositionFinding(Finding):
    """Depends on the stored position. If that is unreadable, its remedy could lose data."""

    __slots__ = ()


class RecordFinding(Finding):
    """A sink refuses its samples. It becomes a warning if the runtime may skip those records."""

    __slots__ = ()


class Reset(NamedTuple):
    """A request of ``streambus connect reset`` to a source.

    Attributes:
        action: ``earliest`` starts over, ``latest`` skips to the present, ``snapshot`` copies
            tables again, ``accept-gap`` skips only the data that is gone, and ``drop`` releases
            what the source holds in the external system.
        tables: The tables of a snapshot; empty for all.
    """

    action: Literal["earliest", "latest", "snapshot", "accept-gap", "drop"]
    tables: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The progress of a source's snapshot.

    Attributes:
        table: The table being copied.
        rows: The rows copied from this table.
        rows_estimate: The table's approximate size; None if unknown.
        tables_left: The unfinished tables, including this one.
    """

    table: str
    rows: int
    rows_estimate: int | None
    tables_left: int


@dataclass(frozen=True, slots=True)
class TableState:
    """Why a table's copy differs from its source, even without lag.

    Attributes:
        table: The table's name. Connectors without tables name a file or a topic.
        phase: ``copying`` awaits the end of a snapshot, ``paused`` awaits its remedy, ``stale`` has
            missed changes, and ``withheld`` omits data that may be excluded. A table without a
            state is streaming.
        reason: A stable code for the cause.
        problem: A description of the cause.
        remedy: The action that ends this state.
        is_error: Whether it makes the task unhealthy; otherwise it may be intended.
    """

    table: str
    phase: Literal["copying", "paused", "stale", "withheld"]
    reason: str
    problem: str
    remedy: str
    is_error: bool = True

    def __str__(self) -> str:
        return f"{self.problem}; remedy: {self.remedy}"


@dataclass(slots=True)
class Context:
    """Gives a plugin information about its connector, and takes its reports for ``status``.

    Attributes:
        name: The connector's name. A sink stores its positions under it.
        folder: The folder of the configuration file, to which paths are relative.
        admin: A client of the cluster, for the schema registry.
        topics: A sink's topic names and patterns.
        snapshot: A source sets this during a snapshot, and to None afterwards.
        warnings: The latest distinct warnings.
        last_records: Reads the last record of each partition of a topic, to verify a position
            that another program has left.
        tables: The tables that differ from their source now, errors first.
        notes: Facts that ``check`` prints after its findings.
        absent_rows: By topic, the rows that a sink could not create from an incomplete change.
        arguments: The brokers and the configuration file, quoted for the commands in remedies.
    """

    name: str
    folder: Path
    admin: Admin
    topics: tuple[str, ...] = ()
    snapshot: Snapshot | None = None
    warnings: list[str] = field(default_factory=list)
    last_records: Callable[[str], list[Record]] = lambda _: []
    tables: tuple[TableState, ...] = ()
    absent_rows: dict[str, frozenset[int]] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)
    arguments: str = "FILE"

    def command(self, verb: str, *words: str, connector: str = "") -> str:
        """A ``streambus connect`` command for a remedy, by default about this connector."""
        rest = shlex.join([connector or self.name, *words])
        return f"streambus connect {verb} {self.arguments} {rest}"

    def set_tables(self, states: Iterable[TableState]) -> None:
        """Replace ``tables``, and warn about the first ones."""
        self.tables = tuple(sorted(states, key=lambda each: not each.is_error))[:_TABLES_MAX]
        for each in self.tables[: _WARNINGS_MAX // 4]:
            if each.phase != "copying":
                self.warn(str(each))

    def warn(self, message: str) -> None:
        """Log a warning once, and show it in ``status``."""
        if message not in self.warnings:
            _log.warning("%s", message)
            self.warnings = [*self.warnings, message][-_WARNINGS_MAX:]


class Plugin:
    """The base class of sources and sinks.

    Attributes:
        settings: The connector's settings. Annotate this attribute with a dataclass to declare
            them. Fields with ``repr=False`` are secrets, and ``__post_init__`` may raise
            ``ConfigError``.
        context: The connector's name and environment.
    """

    settings: Any

    def __init__(self, settings: Any, context: Context) -> None:
        self.settings = settings
        self.context = context

    def check_settings(self) -> None:
        """Test what the settings need on this host, before a reload replaces a working task.

        Raises:
            ConfigError: The connector could not work, so nothing is reloaded.
        """

    def close(self) -> None:
        """Release connections and files. It is also called if the instance was never used."""


class Source(Plugin, ABC):
    """Reads an external system. Its records and its position are committed atomically.

    Attributes:
        keyless_partition: The partition for a topic's records if they have no keys, so that they
            keep their order. None spreads them.
        reopens: Whether the instance survives a retry, which then calls ``open`` again. It can so
            keep what it could not open again, such as a deleted file.
        restart_option: The option of ``reset`` that skips the least if the checkpoint is lost.
    """

    keyless_partition: ClassVar[int | None] = None
    reopens: ClassVar[bool] = False
    restart_option: ClassVar[str] = "--to earliest"

    @abstractmethod
    def open(self, position: Json | None) -> None:
        """Prepare to read after a position; None at the first start.

        Raises:
            GapError: The data after the position is gone.
        """

    @abstractmethod
    def read(self, limits: Limits) -> tuple[list[SourceRecord], Json]:
        """Return the next records, and the position after them.

        Without records, the runtime waits for the rest of ``limits.wait_s``. It then commits a
        changed position within a second, and the first one after ``open`` at once.
        """

    def committed(self, position: Json) -> None:
        """The result of the last ``read`` is durable, so the external system may discard it."""

    def check(self, position: Json | None) -> Iterable[Finding]:
        """Test the external system, without changing it. ``open`` is not called first."""
        return ()

    def samples_of_check(self) -> Iterable[SourceRecord]:
        """Unwritten records that ``check`` has seen. Their sinks may be tested on them."""
        return ()

    def topics(self) -> Iterable[str]:
        """The topics for which ``check`` tests the grants. A trailing ``*`` marks a prefix."""
        return ()

    def retained_bytes(self) -> int | None:
        """How much log the external system keeps for this source. ``open`` is not called first."""
        return None

    def reset_warnings(self, position: Json | None, request: Reset) -> list[str]:
        """Describe the side effects of a `reset`, which the command shows before it asks."""
        return []

    def reset(self, position: Json | None, request: Reset) -> Json | None:
        """Return the position that fulfils a request. ``open`` is not called first.

        Raises:
            ConfigError: The source does not support the action.
        """
        if request.action != "earliest":
            raise ConfigError(request.action, "is not a reset that this source supports")
        return None


class Sink(Plugin, ABC):
    """Writes exactly once, by storing its positions atomically with the data.

    Attributes:
        flush_ms: The default for how long records are collected before a ``write``.
        flush_bytes: The default for how many bytes are collected, over all partitions.
        writes_by_topic: Whether each ``write`` gets one topic, because topics commit separately.
        record_order: The order of a topic's records. ``partition`` keeps only each partition's.
            With ``timestamp`` or ``source``, one task merges all partitions, by the records'
            timestamps or by the positions in Debezium's envelopes. A constructor may set it.
    """

    flush_ms: ClassVar[int] = 50
    flush_bytes: ClassVar[int] = 4 * 1024 * 1024
    writes_by_topic: ClassVar[bool] = False
    record_order: Literal["partition", "timestamp", "source"] = "partition"

    @abstractmethod
    def positions(self, partitions: list[TopicPartition]) -> Positions:
        """Read these partitions' positions from the destination, without changing it."""

    def rival_positions(self, partitions: list[TopicPartition]) -> dict[str, Positions]:
        """The positions of other sinks in this destination, by name, to detect a renamed sink."""
        return {}

    def wants_source_samples(self) -> bool:
        """Whether ``check`` also gets the sources' samples, which may be parts of records."""
        return False

    def remedy_for(self, value: bytes | None) -> str:
        """A change of the settings that would make a refused value valid, if one is known.

        The value has its schema id in front, also if the record has that in a header.
        """
        return ""

    def recover(self, partitions: list[TopicPartition]) -> None:
        """Finish what a crashed writer has committed. A new owner calls it after ``positions``."""

    @abstractmethod
    def write(self, batches: list[RecordColumns], old: Positions, new: Positions) -> None:
        """Store the records and ``new``, if the stored positions still equal ``old``.

        This must be atomic for each partition of ``new``. A partition may have several batches,
        in offset order, or none.

        Raises:
            ConflictError: For a partition of ``new``, the stored position is not ``old.get(…)``.
            InvalidRecordError: A record can never be written. Nothing was written.
        """

    def check(self, samples: list[RecordColumns]) -> Iterable[Finding]:
        """Test the destination without changing it, given a few recent records of each topic."""
        return ()

    def reset(self, old: Positions, new: Positions) -> None:
        """Store other positions. Unlike in ``write``, they may move backwards."""
        self.write([], old, new)


class RecordSink(Plugin, ABC):
    """Handles each record at least once, in the order of its key."""

    @abstractmethod
    def handle(self, record: Record) -> None:
        """Deliver a record. With the setting ``workers``, several threads call this.

        Raises:
            InvalidRecordError: The record can never be delivered.
            streambus_client.RetryAfter: The record should be retried after a given time. Any
                other exception is retried with backoff.
        """

    def check(self, samples: list[RecordColumns]) -> Iterable[Finding]:
        """Test the destination without changing it, given a few recent records of each topic."""
        return ()
