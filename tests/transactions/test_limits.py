"""A coordinator refuses a writer at its limit, serves the others, and evicts no outcome."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

import pytest

from streambus_broker.coordinators.entries import Entry, decode_entry, encode_entry
from streambus_broker.coordinators.txn import limits, state
from streambus_broker.coordinators.txn.transactional_ids import NAME_LENGTH_MAX
from streambus_broker.errors import RefusedError
from streambus_broker.testing import SimulatedCluster
from streambus_client import AsyncAdmin
from streambus_protocol import COORDINATION_PARTITIONS, EndTransactionRequest, Enlistment, ErrorCode

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from streambus_broker.coordinators.transactor import TransactionCoordinator

LIMIT = 20


def id_of(producer: int, number: int = 0) -> int:
    return (producer << 32) + number * COORDINATION_PARTITIONS


def end(
    transactor: TransactionCoordinator, transaction_id: int, *, commit: bool, wrote: bool = False
) -> int:
    try:
        transactor.end(EndTransactionRequest(transaction_id, commit, wrote, "", "", ()), "client a")
    except RefusedError as error:
        return error.code
    return 0


def add_to_transaction(transactor: TransactionCoordinator, transaction_id: int, address="a") -> int:
    return transactor.add_to_transaction(
        [Enlistment(transaction_id, 0, 1, "t", 0, address, False)]
    )[0].error


def play(script: Callable[[TransactionCoordinator], Awaitable[None]], limit: int = LIMIT) -> None:
    cluster = SimulatedCluster(brokers=1, seed=1, transaction_outcomes_max=limit)

    async def whole() -> None:
        async with AsyncAdmin(cluster.address, random=cluster.random) as admin:
            await admin.create_topic("t")
            await admin.reset_group("first", {})  # has the coordination log made
        broker = cluster.machines[1].broker
        assert broker is not None
        await script((await broker.coordinators.wait_loaded(0)).transactor)

    cluster.run(whole)


def test_a_flood_of_producers_is_refused_and_every_outcome_stays() -> None:
    async def script(transactor: TransactionCoordinator) -> None:
        assert not add_to_transaction(transactor, id_of(1))
        assert not add_to_transaction(transactor, id_of(2))
        transactor.abort(id_of(2))
        codes = [end(transactor, id_of(each), commit=each % 2 == 0) for each in range(3, 200)]
        assert codes == [0] * (LIMIT - 2) + [ErrorCode.TOO_BUSY] * (199 - LIMIT)
        assert add_to_transaction(transactor, id_of(500)) == ErrorCode.TOO_BUSY
        assert len(transactor.known.by_id) == LIMIT

        assert add_to_transaction(transactor, id_of(2)) == ErrorCode.TRANSACTION_ENDED
        assert end(transactor, id_of(3), commit=True) == ErrorCode.TRANSACTION_ENDED
        assert not end(transactor, id_of(4), commit=True, wrote=True)

        assert not end(transactor, id_of(1), commit=True, wrote=True)
        for number in range(1, 5):  # a known producer continues, reservations included
            assert not add_to_transaction(transactor, id_of(1, number))
            assert not end(transactor, id_of(1, number), commit=True, wrote=True)

    play(script)


def test_each_writer_leaves_room_for_the_next_also_after_a_replay():
    async def script(transactor):
        producers = iter(range(1, 1000))
        accepted = [
            sum(
                not add_to_transaction(transactor, id_of(next(producers)), address)
                for _ in range(50)
            )
            for address in "abca"
        ]
        assert accepted == [LIMIT, LIMIT // 2, LIMIT // 4, 0]
        replayed = state.Transactions()
        for transaction_id, value in transactor.known.by_id.items():
            entry = Entry(state.key_of(transaction_id), value)
            replayed.apply(decode_entry(*encode_entry(entry)))
        assert [replayed.outcome_usage.count_for(f"client {each}") for each in "abc"] == accepted[
            :3
        ]
        for transaction_id in transactor.known.by_id:
            replayed.apply(Entry(state.key_of(transaction_id), None))
        assert replayed.outcome_usage.total == replayed.open_usage.total == 0

    play(script)


def test_known_producers_have_a_limit_too(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "OPEN_MAX", 5)

    async def script(transactor: TransactionCoordinator) -> None:
        codes = [
            add_to_transaction(transactor, id_of(1, number)) for number in range(40)
        ]  # no marker is sent
        assert codes == [0] * 5 + [ErrorCode.TOO_BUSY] * 35
        assert not add_to_transaction(transactor, id_of(2), "b")

    play(script)


def test_names_are_limited_in_number_and_length() -> None:
    async def script(transactor: TransactionCoordinator) -> None:
        with pytest.raises(RefusedError, match="characters"):
            await transactor.init_producer("n" * (NAME_LENGTH_MAX + 1), None, id_of(99), 1000)
        for number in range(LIMIT):
            await transactor.init_producer(f"name-{number}", None, id_of(number), 1000)
        with pytest.raises(RefusedError, match="transaction_outcomes_max"):
            await transactor.init_producer("one more", None, id_of(99), 1000)
        assert await transactor.init_producer("name-3", None, id_of(99), 1000) == (id_of(3), 1)
        await transactor.init_producer("one more", None, id_of(99), 1000, "user b")

    play(script)


def test_space_is_reclaimed_when_cleanup_exceeds_one_batch(monkeypatch: pytest.MonkeyPatch) -> None:
    count = 4200
    monkeypatch.setattr(state, "KEEP_MS", 0)
    monkeypatch.setattr(state, "KEEP_NAME_MS", 0)

    async def script(transactor: TransactionCoordinator) -> None:
        names = [str(number).ljust(NAME_LENGTH_MAX, "\N{BUS}") for number in range(count)]
        await asyncio.gather(
            *(
                transactor.init_producer(name, None, id_of(at), 1000)
                for at, name in enumerate(names)
            )
        )
        transactor.expire()
        assert not transactor.known.producers
        await transactor.init_producer("one more", None, id_of(count), 1000)

    play(script, count)
