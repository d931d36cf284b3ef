"""A client that ignores metadata and stays on one broker, to check a deposed leader's acks.

It writes to a topic of its own at the broker that led it, while that broker is paused or cut off,
and a moment longer. All ``acks=all`` acknowledgements are checked. An ``acks=1`` acknowledgement is
checked if another leader had been elected by then. All of them have to be in the log in the end.
"""

from __future__ import annotations

import threading
import time
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from streambus_client import Admin, Security
from streambus_client.errors import ClientError
from streambus_protocol import ErrorCode, encode_batch
from tests.broker.raw import RawClient
from tests.chaos import logs
from tests.chaos.security import tls_context

if TYPE_CHECKING:
    from collections.abc import Sequence

TOPIC = "deposed"
_ACKS = (1, -1)
_PAUSE_S = 0.02
_PATIENCE_S = 3.0


@dataclass(slots=True)
class Acknowledgements:
    """The acknowledgements that pinned clients received during the whole run.

    Attributes:
        kept: Value → offset.
        deposed: How often another leader was elected while a client was pinned.
        refusals: The count of each error code received.
        problems: The invalid responses.
    """

    kept: dict[bytes, int] = field(default_factory=dict)
    deposed: int = 0
    refusals: dict[str, int] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)

    def evaluate(self, address: str) -> list[str]:
        """Read the topic, and list the missing records."""
        log = [each.value for each in logs.read(address, TOPIC, Security.chosen())[0]]
        wrong = [
            f"a leader acknowledged {value!r} at {offset} when it was deposed: it is not there"
            for value, offset in self.kept.items()
            if offset >= len(log) or log[offset] != value
        ]
        return self.problems + wrong[:10]


class PinnedClient:
    """One client, pinned while the context is open.

    Args:
        acknowledgements: Collects the client's acknowledgements.
        leader: The broker's address.
        others: The addresses of the other brokers.
        node: The broker's node id.
    """

    def __init__(
        self, acknowledgements: Acknowledgements, leader: str, others: Sequence[str], node: int
    ) -> None:
        self._acknowledgements = acknowledgements
        self._leader = leader
        self._others = others
        self._node = node
        self._stop = threading.Event()
        self._was_deposed = False
        self._successor_epoch: int | None = None
        self._unconfirmed: list[tuple[int, bytes, int]] = []
        self._threads = [threading.Thread(target=target) for target in (self._produce, self._watch)]

    def __enter__(self) -> None:
        for thread in self._threads:
            thread.start()

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join()

    def _watch(self) -> None:
        """Notice when the others have elected another leader."""
        while not self._stop.wait(0.1):
            try:
                with Admin(
                    self._others, request_timeout_ms=1_000, security=Security.chosen()
                ) as admin:
                    while not self._stop.wait(0.05):
                        self._check_leader(admin)
            except ClientError:
                continue

    def _check_leader(self, admin: Admin) -> None:
        """An ``acks=1`` record counts if the same successor led before and after its response.

        Otherwise the broker may have been elected again, and such a record may rightly be lost.
        """
        earlier = list(self._unconfirmed)
        [partition] = admin.describe_topic(TOPIC).partitions
        is_deposed = partition.leader not in (self._node, -1)
        self._successor_epoch = partition.leader_epoch if is_deposed else None
        self._acknowledgements.deposed += is_deposed and not self._was_deposed
        self._was_deposed |= is_deposed
        for epoch, value, offset in earlier:
            if epoch == self._successor_epoch:
                self._acknowledgements.kept[value] = offset

    def _produce(self) -> None:
        number = 0
        while not self._stop.is_set():
            try:
                with RawClient(self._leader, timeout_s=_PATIENCE_S, tls=tls_context()) as client:
                    while not self._stop.wait(_PAUSE_S):
                        number += 1
                        self._produce_one(client, number)
            except OSError:
                self._stop.wait(_PAUSE_S)

    def _produce_one(self, client: RawClient, number: int) -> None:
        acks = _ACKS[number % 2]
        value = b"%d %d %d" % (id(self), number, acks)
        # While the broker is paused the request waits in its socket, which is the point.
        client.socket.settimeout(_PATIENCE_S if acks == 1 else 90.0)
        batch = encode_batch([value], base_timestamp_ms=time.time_ns() // 1_000_000)
        answer = client.produce_batch(TOPIC, batch, acks=acks)
        if answer.error:
            code = ErrorCode(answer.error)
            refusals = self._acknowledgements.refusals
            refusals[code.name] = refusals.get(code.name, 0) + 1
            if not code.retriable:
                self._acknowledgements.problems.append(
                    f"a producer was refused for good: {code.name}"
                )
        elif acks == -1:
            self._acknowledgements.kept[value] = answer.base_offset
        elif (epoch := self._successor_epoch) is not None:
            self._unconfirmed.append((epoch, value, answer.base_offset))
