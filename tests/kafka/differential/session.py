"""Sends the requests of one sequence to one system, and keeps the transcript."""

from __future__ import annotations

import itertools
import time
from contextlib import ExitStack, contextmanager
from random import Random
from typing import TYPE_CHECKING, Any

from streambus_broker.kafka.table import SUPPORTED_APIS
from streambus_protocol import kafka
from streambus_protocol.kafka import KafkaErrorCode as Code
from streambus_protocol.kafka._declarations import fields_of
from tests.kafka.differential.comparison import Call, error_codes, normalize
from tests.kafka.differential.systems import ADMIN

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from tests.kafka.differential.systems import System
    from tests.support.kafka_client import KafkaClient

APIS = {api.name: api for api in kafka.APIS.values()}
TIMEOUT_MS = 50_000
_UNKNOWN_TOPIC_ID = b"no such topic: "
_TRANSIENT = {
    Code.COORDINATOR_LOAD_IN_PROGRESS,
    Code.COORDINATOR_NOT_AVAILABLE,
    Code.NOT_COORDINATOR,
    Code.CONCURRENT_TRANSACTIONS,
}
_barriers = itertools.count(time.time_ns())


def build(declaration: Any, version: int, given: dict[str, Any] | tuple[Any, ...]) -> Any:
    """Build a message from nested dicts or tuples, without the fields that ``version`` lacks."""
    fields = {field.name: field for field in fields_of(declaration, version)}
    named = given if isinstance(given, dict) else dict(zip(fields, given, strict=False))

    def convert(field: Any, value: Any) -> Any:
        if value is None or isinstance(field.kind, str):
            return value
        if field.is_array:
            return tuple(build(field.kind, version, each) for each in value)
        return build(field.kind, version, value)

    present = (name for name in named if fields[name].is_present)
    return declaration(**{name: convert(fields[name], named[name]) for name in present})


def poll(attempt: Callable[[], Any], is_done: Callable[[Any], object] = bool) -> Any:
    """Repeat ``attempt`` until its result is final, and return that result."""
    deadline = time.monotonic() + TIMEOUT_MS / 1000
    while not is_done(result := attempt()):
        assert time.monotonic() < deadline, f"timed out; the last result was {result}"
        time.sleep(0.01)
    return result


class Session(ExitStack):
    """The client state of one sequence on one system.

    Attributes:
        prefix: Begins every name, so that sequences can share a broker.
        random: The source of the current step's choices.
        transcript: The calls so far.
        aliases: Names for the ids that the system chose, equal on both systems.
        topic_ids: The id of each topic that exists.
        members: The members of the sequence's groups, by name.
        producers: The transactional producers, by transactional id.
    """

    def __init__(self, system: System, prefix: str) -> None:
        super().__init__()
        self.prefix = prefix
        self.random = Random(prefix)
        self.transcript: list[Call] = []
        self.aliases: dict[Any, str] = {}
        self.topic_ids: dict[str, bytes] = {}
        self.members: dict[str, Any] = {}
        self.producers: dict[str, Any] = {}
        self._system = system
        self._user = ADMIN
        self._clients: dict[tuple[str, str], KafkaClient] = {}

    def pick(self, *choices: Any) -> Any:
        return self.random.choice(choices)

    def chance(self, probability: float = 0.5) -> bool:
        return self.random.random() < probability

    def rarely(self, usual: Any, *unusual: Any) -> Any:
        """Choose the usual value, or now and then an unusual one."""
        return self.pick(*unusual) if self.chance(0.15) else usual

    def some(self, choices: Sequence[Any]) -> list[Any]:
        """Choose one or two different values."""
        return self.random.sample(choices, self.pick(1, 2))

    def names(self, *suffixes: str) -> list[str]:
        return [self.prefix + suffix for suffix in suffixes]

    def version(self, api: str, first: int = 0) -> int:
        """Choose among the versions that StreamBus serves; half of the time, the newest."""
        served = SUPPORTED_APIS[APIS[api].key]
        older = self.random.randint(max(first, served.version_min), served.version_max)
        return self.pick(older, served.version_max)

    def topic_id(self, name: str) -> bytes:
        return self.topic_ids.get(name, _UNKNOWN_TOPIC_ID + name[-1].encode())

    def alias(self, value: Any, name: str) -> None:
        """Name an id that the system chose. A new id gets a new name."""
        self.aliases.setdefault(value, f"<{name}, call {len(self.transcript)}>")

    @contextmanager
    def acting_as(self, user: str) -> Iterator[None]:
        """Send the recorded calls as ``user``."""
        previous, self._user = self._user, user
        try:
            yield
        finally:
            self._user = previous

    def client(self, name: str = "") -> KafkaClient:
        """Return the current user's connection of that name."""
        key = (self._user, name)
        if key not in self._clients:
            self._clients[key] = self.enter_context(self._system.connect(self._user))
            # Also reads the TLS session tickets, so that a readable socket means a response.
            self._clients[key].ask(APIS["ApiVersions"].request(), 0)
        return self._clients[key]

    def send(self, api: str, version: int, /, **fields: Any) -> Any:
        """Send a request without recording it, and retry transient errors as clients do."""
        request = build(APIS[api].request, version, fields)
        return poll(
            lambda: self.client().ask(request, version),
            lambda response: _TRANSIENT.isdisjoint(error_codes(response)),
        )

    def inspect(self, api: str, version: int, /, **fields: Any) -> Any:
        """Send a request as the administrator, without recording it."""
        with self.acting_as(ADMIN):
            return self.send(api, version, **fields)

    def call(self, api: str, version: int | None = None, /, **fields: Any) -> Any:
        """Send a request, by default in a random version, and record its response."""
        version = self.version(api) if version is None else version
        response = self.send(api, version, **fields)
        self.record(api, version, fields, response)
        return response

    def change(self, api: str, version: int | None = None, /, **fields: Any) -> Any:
        """Like `call`, for a request that changes metadata."""
        response = self.call(api, version, **fields)
        self.wait_for_metadata()
        return response

    def list_own(self, api: str, version: int, items: str, /, **fields: Any) -> None:
        """Like `call`, but drop the ``items`` of the response that belong to other sequences."""
        response = self.send(api, version, **fields)
        own = tuple(each for each in getattr(response, items) or () if self.prefix in repr(each))
        self.record(api, version, fields, response._replace(**{items: own}))

    def record(self, api: str, version: int, request: dict[str, Any], response: Any) -> None:
        normalized = normalize(response, self.aliases)
        self.transcript.append(Call(api, version, self._user, request, normalized))

    def wait_for_metadata(self) -> None:
        """Wait until the broker has applied all acknowledged metadata changes.

        Kafka's metadata cache shows a change before its other components have applied it. They
        have done so once the cache shows a change of a later batch, so this makes two changes.
        """
        for _ in range(2 if self._system.applies_changes_late else 0):
            self._change_and_read_back(str(next(_barriers)))

    def _change_and_read_back(self, value: str) -> None:
        resource = (2, "barrier")
        self.inspect("AlterConfigs", 2, resources=[(*resource, [("retention.ms", value)])])
        poll(
            lambda: self.inspect("DescribeConfigs", 4, resources=[(*resource, ["retention.ms"])]),
            lambda response: value in [each.value for each in response.results[0].configs],
        )

    def prepare(self) -> None:
        """Wait for the coordinators, and create the topic that `wait_for_metadata` changes."""
        for key_type in (0, 1):
            self.inspect("FindCoordinator", 3, key="any", key_type=key_type)
        self.inspect("CreateTopics", 7, topics=[("barrier", 1, 1)])
