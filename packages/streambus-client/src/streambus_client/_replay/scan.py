"""Finds a group's dead letters and writes their records back to the original partitions.

Rules:
    1. A replay ends at the offsets where the dead letter topic ended when it began. A record that
       fails again waits for the next replay.
    2. A letter is marked as finished in the transaction that writes its record. Offsets without a
       letter of the group are finished together with the next letter.
    3. A letter that cannot be replayed is reported and stays unfinished. It blocks no other letter.
    4. Records go only to partitions that the group reads, because any writer of the dead letter
       topic can forge a letter's headers.
"""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from streambus_client._admin.imports import read_slice
from streambus_client._arguments import (
    INT_32_MAX,
    INT_64_MAX,
    check_topic,
    validate_bool,
    validate_int,
    validate_str,
)
from streambus_client._consumer.offsets import list_offsets
from streambus_client._consumer.progress import Progress
from streambus_client._group.description import fetch_description
from streambus_client._group.letter_format import Content, parse_letter, replay_forms, value_digest
from streambus_client._network.operations import Pause, partition_count, refresh_metadata
from streambus_client._replay.result import ReplayResult, side_effects
from streambus_client._replay.writer import ReplayWriter, progress_group
from streambus_client._types import Record, TopicPartition
from streambus_client.errors import (
    BrokerError,
    GroupNotFoundError,
    InvalidArgumentError,
    OffsetOutOfRangeError,
    PartitionLostError,
    ProtocolViolationError,
    TransactionAbortedError,
)
from streambus_protocol import (
    EARLIEST,
    LATEST,
    OFFSET_EXPIRED,
    SHARE_KIND,
    BatchFlags,
    ErrorCode,
    decode_columns,
    iterate_batches,
)
from streambus_protocol.errors import BatchError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from streambus_client._consumer.membership import Claim
    from streambus_client._group.letter_format import DeadLetter
    from streambus_client._network.operations import Operation, Session
    from streambus_protocol import GroupPartition

_FETCH_BYTES = 256 * 1024
_GAPS_MAX = 500
"""A replay by a client before 0.9 would drop further ranges, and so repeat letters."""
_TRANSACTION_BYTES = 512 * 1024
_TRANSACTION_RECORDS = 500
_RESTARTS_MAX = 10
_UNSTABLE_WAIT_S = 3.0
"""How long to wait for an open transaction; a new letter's commit marker takes a moment."""
_UNSTABLE_POLL_S = 0.05
_CLOCK_SKEW_MS = 3_600_000
"""The assumed maximum difference between the clocks of workers and brokers."""
_QUEUE_WARNING = (
    "This group is a queue: `streambus group redrive` retries its dead records without copying"
    " them. A record that is both replayed and redriven runs twice."
)
_RECORD_REJECTIONS = {
    ErrorCode.MESSAGE_TOO_LARGE: "is too large for",
    ErrorCode.FRAME_TOO_LARGE: "is too large for",
    ErrorCode.MISSING_KEY: "has no key, which is required by",
    ErrorCode.UNKNOWN_SCHEMA: "fails the schema validation of",
}


class _Pending(NamedTuple):
    """A record to write back, in the first form that fits, and the offsets that this finishes."""

    target: TopicPartition
    forms: list[Content]
    span: tuple[int, int]


class Replay:
    """One replay. Execute `run`, and then `close` whatever the outcome.

    The arguments are those of ``Admin.replay_dead_letters``; ``now_ms`` returns wall-clock time.

    Raises:
        InvalidArgumentError: an argument is invalid.
    """

    def __init__(
        self,
        session: Session,
        now_ms: Callable[[], int],
        group: str,
        topic: str,
        *,
        letter: tuple[int, int] | None,
        limit: int | None,
        include_unlabeled: bool,
        validate_only: bool,
    ) -> None:
        check_topic(topic)
        self._session = session
        self._group = validate_str("group", group)
        self._topic = topic
        self._letter = None if letter is None else _validate_letter(letter)
        self._limit = INT_64_MAX if limit is None else validate_int("limit", limit, 1, INT_64_MAX)
        self._include_unlabeled = validate_bool("include_unlabeled", include_unlabeled)
        self._dry_run = validate_bool("validate_only", validate_only)
        self._writer = ReplayWriter(session, group, topic, now_ms)
        self._deadline = self._writer.deadline
        self._sources: set[TopicPartition] = set()
        self._stored: dict[tuple[str, int], GroupPartition] = {}
        self._replayed: Counter[str] = Counter()
        self._skipped: Counter[str] = Counter()
        self._has_more = False
        # The state of the partition that is being scanned.
        self._claim: Claim | None = None  # None in a dry run
        self._progress = Progress(0)
        self._span_start = 0
        self._pending: list[_Pending] = []
        self._pending_bytes = 0

    def run(self) -> Operation[ReplayResult]:
        """Replay the letters."""
        session = self._session
        group = yield from fetch_description(session, self._group, self._deadline())
        self._sources = {TopicPartition(each.topic, each.partition) for each in group.partitions}
        with suppress(GroupNotFoundError):
            name = progress_group(self._group)
            stored = yield from fetch_description(session, name, self._deadline())
            self._stored = {(each.topic, each.partition): each for each in stored.partitions}
        yield from refresh_metadata(session, [self._topic], self._deadline())
        count = yield from partition_count(session, self._topic, self._deadline())
        numbers = range(count) if self._letter is None else self._letter[:1]
        queries = {TopicPartition(self._topic, number): LATEST for number in numbers}
        ends = yield from list_offsets(session, queries, self._deadline())
        for where, end in sorted(ends.items()):
            yield from self._replay_partition(where, end)
        topics = sorted(self._replayed)
        warnings = yield from side_effects(session, self._group, topics, self._deadline())
        if topics and group.kind == SHARE_KIND:
            warnings += (_QUEUE_WARNING,)
        return ReplayResult(dict(self._replayed), dict(self._skipped), self._has_more, warnings)

    def close(self) -> Operation[None]:
        """Abort an interrupted transaction, and let the next replay begin."""
        return self._writer.close()

    def _replay_partition(self, where: TopicPartition, end: int) -> Operation[None]:
        """Scan a partition; after a lost session or an abort, resume at the committed progress."""
        skipped_before = self._skipped
        for restarts_left in reversed(range(_RESTARTS_MAX)):
            self._skipped = skipped_before.copy()
            try:
                yield from self._load_progress(where, end)
                if self._letter is None:
                    yield from self._scan(where, end)
                else:
                    yield from self._replay_one(where, self._letter[1])
            except PartitionLostError, TransactionAbortedError:
                if not restarts_left or self._claim is None:
                    raise
                yield from self._writer.abort()
                self._writer.abandon(self._claim)
            else:
                return

    def _load_progress(self, where: TopicPartition, end: int) -> Operation[None]:
        stored = self._stored.get(where)
        start = (yield from list_offsets(self._session, {where: EARLIEST}, self._deadline()))[where]
        if stored is not None and stored.offset > end:
            raise self._unknown_progress_error(where, "is beyond the end of the log")
        if stored is not None and stored.offset == OFFSET_EXPIRED:
            query = {where: stored.committed_ms + _CLOCK_SKEW_MS}
            newer = (yield from list_offsets(self._session, query, self._deadline()))[where]
            if start < (end if newer < 0 else newer):
                raise self._unknown_progress_error(where, "has expired")
        if not self._dry_run:
            self._claim = yield from self._writer.claim(where)
            self._progress = self._claim.progress
        else:
            self._progress = Progress(stored.offset, stored.finished) if stored else Progress(0)
        if self._progress.done_to < 0:
            self._progress.reset(start)
        self._progress.mark_done(0, start)
        self._span_start = self._progress.done_to
        self._pending, self._pending_bytes = [], 0

    def _unknown_progress_error(self, where: TopicPartition, problem: str) -> OffsetOutOfRangeError:
        return OffsetOutOfRangeError(
            ErrorCode.OFFSET_OUT_OF_RANGE,
            str(where),
            f"the progress of earlier replays {problem}; choose the first letter to replay with"
            f" `streambus group reset {progress_group(self._group)} -t {where.topic} --to PLACE`",
        )

    # --- Reading ----------------------------------------------------------------------------------

    def _scan(self, where: TopicPartition, end: int) -> Operation[None]:
        reached = yield from self._queue_letters(where, end)
        yield from self._flush()
        self._has_more |= reached < end
        if self._progress.is_finished(self._span_start - 1):  # so this adds no finished range
            self._progress.mark_done(self._span_start, reached)
        if self._claim is not None:
            yield from self._writer.commit_progress(self._claim)

    def _queue_letters(self, where: TopicPartition, end: int) -> Operation[int]:
        """Queue the group's unfinished letters; return the first offset that was not examined."""
        offset, waited_s = self._progress.done_to, 0.0
        while offset < end and waited_s < _UNSTABLE_WAIT_S:
            yield from self._writer.keep_alive()
            log = yield from read_slice(
                self._session, where, offset, _FETCH_BYTES, self._deadline()
            )
            for record in _records(where, log.batches, range(offset, end)):
                letter = self._own_letter(record)
                if letter is None or self._progress.is_finished(record.offset):
                    continue
                if self._replayed.total() + len(self._pending) >= self._limit:
                    yield from self._flush()  # rejected records do not count
                if self._replayed.total() >= self._limit:
                    return record.offset
                yield from self._queue(letter, record.offset)
            if log.next_offset > offset:
                offset, waited_s = log.next_offset, 0.0
            else:
                waited_s += _UNSTABLE_POLL_S
                yield Pause(_UNSTABLE_POLL_S)
        return min(offset, end)

    def _replay_one(self, where: TopicPartition, offset: int) -> Operation[None]:
        record = yield from self._read_record(where, offset)
        letter = None if record is None else self._own_letter(record)
        if letter is None:
            problem = f"at offset {offset} of {where} is not a dead letter of group {self._group!r}"
            raise InvalidArgumentError("letter", problem)
        if not self._progress.is_finished(offset):
            self._span_start = offset
            yield from self._queue(letter, offset)
            yield from self._flush()

    def _own_letter(self, record: Record) -> DeadLetter | None:
        letter = parse_letter(record)
        return letter if letter is not None and letter.group in (None, self._group) else None

    def _read_record(self, where: TopicPartition, offset: int) -> Operation[Record | None]:
        yield from self._writer.keep_alive()
        try:
            log = yield from read_slice(self._session, where, offset, 1, self._deadline())
        except OffsetOutOfRangeError:
            return None
        return next(_records(where, log.batches, range(offset, offset + 1)), None)

    def _original(self, letter: DeadLetter) -> Operation[Content | str]:
        """Return a letter's failed record, or the reason why it cannot be replayed."""
        if letter.source not in self._sources:
            return "the group does not read the record's partition, or you may not see its topic"
        if letter.group is None and not (self._include_unlabeled or self._letter):
            return "the letter names no group; use --include-unlabeled if it belongs to this group"
        if letter.digest is None:
            return letter.content
        record = yield from self._read_record(letter.source, letter.offset)
        expected = letter.digest, letter.timestamp_ms
        if record is None or (value_digest(record), record.timestamp_ms) != expected:
            return f"the letter points to a record that {letter.source.topic} no longer has"
        return Content(record.key, record.value, record.headers)

    # --- Writing ----------------------------------------------------------------------------------

    def _queue(self, letter: DeadLetter, offset: int) -> Operation[None]:
        span, self._span_start = (self._span_start, offset + 1), offset + 1
        original = yield from self._original(letter)
        if isinstance(original, str):
            self._skipped[original] += 1
            return
        forms = replay_forms(original, letter.source.topic, self._group, letter.timestamp_ms)
        if not forms:
            self._skipped["the record has too many headers"] += 1
            return
        self._pending.append(_Pending(letter.source, forms, span))
        parts = (original.key, original.value, *(p for each in original.headers for p in each))
        self._pending_bytes += sum(len(part) for part in parts if part)
        if self._pending_bytes >= _TRANSACTION_BYTES or len(self._pending) >= _TRANSACTION_RECORDS:
            yield from self._flush()

    def _flush(self) -> Operation[None]:
        pending, self._pending, self._pending_bytes = self._pending, [], 0
        if pending:
            yield from self._write(pending)

    def _write(self, pending: Sequence[_Pending]) -> Operation[None]:
        """Write records; if a topic rejects one, find it by bisection and write the others."""
        try:
            yield from self._commit(pending)
        except BrokerError as error:
            if error.code not in _RECORD_REJECTIONS:
                raise
            yield from self._writer.abort()
            first, half = pending[0], len(pending) // 2
            if half:
                yield from self._write(pending[:half])
                yield from self._write(pending[half:])
            elif len(first.forms) > 1:
                yield from self._write([first._replace(forms=first.forms[1:])])
            else:
                problem = _RECORD_REJECTIONS[error.code]
                self._skipped[f"the record {problem} topic {first.target.topic}"] += 1

    def _commit(self, pending: Sequence[_Pending]) -> Operation[None]:
        done = self._progress.after(each.span for each in pending)
        if len(done.finished) >= _GAPS_MAX:
            reason = "too many earlier letters are not replayed; replay or discard them first"
            self._skipped[reason] += len(pending)
            return
        if self._claim is not None:
            records: dict[TopicPartition, list[Content]] = {}
            for each in pending:
                records.setdefault(each.target, []).append(each.forms[0])
            yield from self._writer.write(records, self._claim, done)
        for each in pending:
            self._progress.mark_done(*each.span)
            self._replayed[each.target.topic] += 1


def _validate_letter(letter: object) -> tuple[int, int]:
    if not isinstance(letter, tuple | list) or len(letter) != 2:
        raise InvalidArgumentError("letter", f"is {letter!r:.80}; use (partition, offset)")
    partition = validate_int("letter", letter[0], 0, INT_32_MAX)
    return partition, validate_int("letter", letter[1], 0, INT_64_MAX)


def _records(where: TopicPartition, batches: bytes, offsets: range) -> Iterator[Record]:
    """Decode the records at these offsets, one batch at a time."""
    try:
        for header, batch in iterate_batches(batches):
            if header.flags & BatchFlags.CONTROL:
                continue
            columns = decode_columns(batch)
            rows = zip(columns.offsets, columns.timestamps_ms, columns.values, strict=True)
            for index, (offset, timestamp_ms, value) in enumerate(rows):
                if offset in offsets:
                    key = None if columns.keys is None else columns.keys[index]
                    yield Record(*where, offset, timestamp_ms, key, value, columns.headers(index))
    except BatchError as error:
        raise ProtocolViolationError(f"{where} has a corrupt batch: {error}") from error
