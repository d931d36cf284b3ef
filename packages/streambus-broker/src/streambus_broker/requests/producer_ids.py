"""INIT_PRODUCER_ID: ids for idempotent producers, and the next epoch of an id.

An id consists of a number that counts up and 32 random bits. The number makes it unique. The random
bits make it hard to guess, so a batch with a forged id cannot block the producer that gets this id
later. Brokers reserve the numbers in blocks. A reservation is durable before its first id is given
out, and a broker that stops leaves the rest of its block unused.

An epoch bump returns the epoch in the request plus one; the broker stores no
state for it. Only the id's owner requests a bump, and the partitions learn the epoch
from the batches they see.

Source: KIP-98, KIP-360.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from streambus_broker.controller.commands import TakeProducerIds
from streambus_broker.errors import RefusedError, UncertainError
from streambus_protocol import ErrorCode, InitProducerIdRequest, InitProducerIdResponse, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable
    from random import Random

    from streambus_broker.network.calls import Call
    from streambus_broker.partitions.node import Node
    from streambus_broker.quorum.metadata import MetadataQuorum

ID_BLOCK_SIZE = 1_000
"""The number of ids that a broker reserves at once."""
RANDOM_BITS = 32
PRODUCER_EPOCH_MAX = 2**15 - 1  # the batch header has 16 bits for it


class ProducerIdentity(NamedTuple):
    """The identity that a producer puts into its batches."""

    producer_id: int
    epoch: int


class ProducerIdAllocator:
    """A broker's producer id allocator.

    Args:
        take_block: Permanently reserves a block of id numbers of the given size, and returns the
            block's first number.
        first_unreserved: Returns the first unreserved number, according to this broker's metadata.
        random: Makes ids that cannot be guessed.
    """

    def __init__(
        self,
        take_block: Callable[[int], Awaitable[int]],
        first_unreserved: Callable[[], int],
        random: Random,
    ) -> None:
        self._reserve_block = take_block
        self._first_unreserved = first_unreserved
        self._random = random
        self._next = self._stop = 0
        self._lock = asyncio.Lock()

    async def take(self) -> ProducerIdentity:
        """Allocate an unused id.

        Raises:
            RefusedError: The metadata cannot be changed now.
            UncertainError: The metadata quorum has not responded.
        """
        async with self._lock:
            if self._next == self._stop:
                first = await self._reserve_block(ID_BLOCK_SIZE)
                self._next, self._stop = first, first + ID_BLOCK_SIZE
            number = self._next
            self._next += 1
        return ProducerIdentity(number << RANDOM_BITS | self._random.getrandbits(RANDOM_BITS), 0)

    async def bump_epoch(self, before: ProducerIdentity) -> ProducerIdentity:
        """Bump a producer's epoch; allocate a new id if the epochs are exhausted.

        Raises:
            RefusedError: There is no such id, or as `take`.
            UncertainError: As `take`.
        """
        producer_id, epoch = before
        if producer_id < 0 or not 0 <= epoch <= PRODUCER_EPOCH_MAX:
            raise RefusedError(
                ErrorCode.INVALID_REQUEST,
                f"producer {producer_id} of epoch {epoch}: ids are 0 or more, epochs 0 to"
                f" {PRODUCER_EPOCH_MAX}, and both -1 ask for a new id",
            )
        if producer_id >> RANDOM_BITS >= self._first_unreserved():
            raise RefusedError(
                ErrorCode.UNKNOWN_PRODUCER_ID, f"producer id {producer_id} was never allocated"
            )
        if epoch == PRODUCER_EPOCH_MAX:
            return await self.take()
        return ProducerIdentity(producer_id, epoch + 1)


class ProducersApi:
    """Handles INIT_PRODUCER_ID.

    Args:
        node: This broker.
        quorum: The metadata quorum, which records the reserved blocks of ids.

    Attributes:
        ids: The allocator.
    """

    def __init__(self, node: Node, quorum: MetadataQuorum) -> None:
        def take_block(count: int) -> Awaitable[int]:
            return quorum.propose(TakeProducerIds(count))

        self.ids = ProducerIdAllocator(take_block, lambda: node.state.next_producer_id, node.random)

    async def init(self, call: Call, request: InitProducerIdRequest) -> InitProducerIdResponse:
        """Handle INIT_PRODUCER_ID: allocate a producer id, or bump a producer's epoch."""
        del call
        before = ProducerIdentity(request.producer_id, request.producer_epoch)
        try:
            known = before != (-1, -1)
            identity = await (self.ids.bump_epoch(before) if known else self.ids.take())
        except RefusedError as error:
            return InitProducerIdResponse(error.code, error.detail, -1, -1)
        except UncertainError as error:
            return InitProducerIdResponse(ErrorCode.REQUEST_TIMED_OUT, str(error), -1, -1)
        return InitProducerIdResponse(0, None, *identity)
