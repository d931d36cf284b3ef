"""Warns of clients that are refused repeatedly for a lasting reason, and counts those refusals.

Rules:
    1. Failovers, rebalances and overload resolve themselves, so their errors do not count. The
       exception is a batch with acks=0, which its producer never sends again.
    2. A reason that may end soon, such as a topic that is about to be created, has to persist.
    3. A client is its user and its address: a program may choose a new client id for each run.
    4. Memory and log lines are bounded. Clients beyond the table share one entry for each error.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from typing import TYPE_CHECKING

from streambus_protocol import ErrorCode, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable

    from streambus_broker.telemetry.logs import Logger

INTERVAL_S = 600.0
"""The time between equal warnings. An entry expires after this time without a refusal."""
ENTRIES_MAX = 2_000
WARNINGS_MAX, WARNINGS_PER_CLIENT_MAX = 200, 20  # in one interval
_FLOOD_COUNT = 100  # so many refusals need not persist
_CHARACTERS_MAX = 500


class Threshold(NamedTuple):
    """How often, and for how long, a client is refused before the broker warns."""

    refusals: int
    duration_s: float


AT_ONCE, REPEATED, PERSISTENT = Threshold(1, 0), Threshold(3, 0), Threshold(5, 5)
_CORRECT = "Correct the client's request or settings."
_LASTING: dict[int, tuple[Threshold, str]] = {
    ErrorCode.CORRUPT_BATCH: (REPEATED, "Check the client's library, memory and network."),
    ErrorCode.FRAME_TOO_LARGE: (REPEATED, "Send smaller requests, or raise request_bytes_max."),
    ErrorCode.INVALID_ASSIGNMENT: (REPEATED, _CORRECT),
    ErrorCode.INVALID_CONFIG: (REPEATED, "Correct the setting that the reason names."),
    ErrorCode.INVALID_DELAY: (REPEATED, "Correct the delay, or raise the topic's delay_ms_max."),
    ErrorCode.INVALID_PARTITIONS: (REPEATED, "Correct the count, or raise partitions_max."),
    ErrorCode.INVALID_REQUEST: (REPEATED, _CORRECT),
    ErrorCode.INVALID_TIMESTAMP: (REPEATED, "Correct the client's clock, or the topic's limit."),
    ErrorCode.INVALID_TOPIC_NAME: (REPEATED, ErrorCode.INVALID_TOPIC_NAME.advice),
    ErrorCode.MALFORMED_REQUEST: (REPEATED, "Check the client's port, protocol and TLS settings."),
    ErrorCode.MESSAGE_TOO_LARGE: (
        REPEATED, "Send less; for records, raise the topic's max_message_bytes."
    ),
    ErrorCode.MISSING_KEY: (REPEATED, "Give each record a key, or use an uncompacted topic."),
    ErrorCode.NOT_ALLOWED: (
        REPEATED, "Give the permission with `streambus grant`, or stop the client."
    ),
    ErrorCode.UNKNOWN_SCHEMA: (REPEATED, "Register the schema, and send its id with each record."),
    ErrorCode.UNSUPPORTED_CODEC: (REPEATED, ErrorCode.UNSUPPORTED_CODEC.advice),
    ErrorCode.WRONG_CLUSTER: (REPEATED, "Correct the client's addresses, and restart it."),
    ErrorCode.WRONG_GROUP_KIND: (REPEATED, ErrorCode.WRONG_GROUP_KIND.advice),
    # A member that restarts may have to wait until its former session has expired.
    ErrorCode.DUPLICATE_MEMBER: (Threshold(5, 60), "Give each member of the group its own name."),
    ErrorCode.INVALID_REPLICATION_FACTOR: (PERSISTENT, "Ask for fewer replicas, or add brokers."),
    ErrorCode.TOPIC_IS_IMPORTING: (
        PERSISTENT, "Write to the topic's source until its migration, link or restore has ended."
    ),
    ErrorCode.UNKNOWN_GROUP: (PERSISTENT, "Create the group or queue, or correct its name."),
    ErrorCode.UNKNOWN_PARTITION: (PERSISTENT, "Correct the partition, or add partitions."),
    ErrorCode.UNKNOWN_TOPIC: (
        PERSISTENT, "Run `streambus topic create`, or set auto_create_topics."
    ),
    ErrorCode.UNSUPPORTED_VERSION: (
        PERSISTENT, "Upgrade the older of client and broker, or finalize the cluster's upgrade."
    ),
}  # fmt: skip
_RETRY_REMEDY = "Check `streambus cluster health`. With acks=1 or all, the client would retry."
_LIMIT_REMEDY = "Raise the limit that the reason names, or reduce the client's use."
_RESOURCE_FIELDS = {
    "group": "group",
    "group_id": "group",
    "transactional_id": "transaction",
    "topic": "topic",
}


class Refusal(NamedTuple):
    """The refusal of a request, or of a part of it.

    Attributes:
        resource: Its kind and name, such as ``topic orders``.
        code: The error code.
        reason: The error message.
        is_limit: Whether a configured limit is reached, whatever the code.
        is_dropped: Whether these are records with acks=0.
        remedy: Replaces the code's remedy.
        threshold: Replaces the code's threshold, so that a code which is often temporary counts.
    """

    resource: str
    code: int
    reason: str = ""
    is_limit: bool = False
    is_dropped: bool = False
    remedy: str = ""
    threshold: Threshold | None = None


def refused_login(reason: str, threshold: Threshold = REPEATED) -> Refusal:
    """Describe a refused login, certificate or TLS handshake."""
    remedy = "Correct the client's credentials or security settings, or stop it."
    return Refusal("login", ErrorCode.NOT_AUTHENTICATED, reason, remedy=remedy, threshold=threshold)


def _policy(refusal: Refusal) -> tuple[Threshold | None, str]:
    """Return a refusal's threshold, or None if it does not count, and its remedy."""
    threshold, remedy = _LASTING.get(refusal.code, (None, _RETRY_REMEDY))
    if refusal.is_limit:
        threshold, remedy = AT_ONCE, _LIMIT_REMEDY
    elif refusal.is_dropped:
        threshold = AT_ONCE if threshold else PERSISTENT
    return refusal.threshold or threshold, refusal.remedy or remedy


def is_lasting(code: int) -> bool:
    """Whether an error usually lasts until the client or an operator changes something."""
    return code in _LASTING


def resource_of(request: object) -> str:
    """Name the resource of a native or Kafka request that is refused as a whole."""
    for field, kind in _RESOURCE_FIELDS.items():
        if name := getattr(request, field, None):
            return f"{kind} {name}"
    return "cluster"


@dataclass(slots=True)
class _Entry:
    first_s: float
    last_s: float
    count: int = 0
    reported_count: int = 0
    next_warning_s: float = float("-inf")


class RefusalMonitor:
    """The recent lasting refusals on all ports of a broker.

    Attributes:
        counts: The refusals of clients that have reached a threshold, by the error's name.
    """

    def __init__(self, logger: Logger, clock_s: Callable[[], float]) -> None:
        self.counts: Counter[str] = Counter()
        self._logger, self._clock_s = logger, clock_s
        self._entries: dict[tuple[str, ...], _Entry] = {}
        self._warnings: Counter[tuple[str, str]] = Counter()  # in this interval, by client
        self._interval_end_s = clock_s() + INTERVAL_S

    def record(self, client: tuple[str, str, str], refusal: Refusal) -> None:
        """Count a refusal, and warn if that is due; ``client`` is (user, client id, address)."""
        threshold, remedy = _policy(refusal)
        if threshold is None:
            return
        now_s, code, (user, client_id, address) = self._clock_s(), ErrorCode(refusal.code), client
        resource, error = refusal.resource[:_CHARACTERS_MAX], code.name.lower()
        entry = self._entry((error, user, address, resource), now_s)
        entry.count, entry.last_s = entry.count + 1, now_s
        has_lasted = now_s - entry.first_s >= threshold.duration_s
        if entry.count < (threshold.refusals if has_lasted else _FLOOD_COUNT):
            return
        self.counts[error] += entry.count - entry.reported_count
        entry.reported_count = entry.count
        if (
            now_s >= entry.next_warning_s
            and self._warnings[user, address] < WARNINGS_PER_CLIENT_MAX
            and self._warnings.total() < WARNINGS_MAX
        ):
            entry.next_warning_s = now_s + INTERVAL_S
            self._warnings[user, address] += 1
            self._logger.warning(
                "refuse", "a client is being refused",
                user=user, client=client_id[:_CHARACTERS_MAX], address=address, resource=resource,
                error=error, reason=refusal.reason[:_CHARACTERS_MAX] or code.advice,
                count=entry.count, records_dropped=refusal.is_dropped, remedy=remedy,
            )  # fmt: skip

    def forget(self, client: tuple[str, str, str], refusal: Refusal) -> None:
        """Start counting a refusal again, because the client has overcome it."""
        user, _, address = client
        error = ErrorCode(refusal.code).name.lower()
        self._entries.pop((error, user, address, refusal.resource), None)

    def _entry(self, key: tuple[str, ...], now_s: float) -> _Entry:
        since_s = now_s - INTERVAL_S
        if now_s >= self._interval_end_s:
            self._interval_end_s = now_s + INTERVAL_S
            self._warnings.clear()
            self._entries = {k: each for k, each in self._entries.items() if each.last_s > since_s}
        if key not in self._entries and len(self._entries) >= ENTRIES_MAX:
            key = key[:1]
        if key not in self._entries or self._entries[key].last_s <= since_s:
            self._entries[key] = _Entry(now_s, now_s)
        return self._entries[key]
