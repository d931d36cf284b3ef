"""Which transactions a producer's binding affects, and how long it is kept."""

import pytest

from streambus_broker.coordinators.entries import (
    Entry,
    Key,
    Kind,
    MemberValue,
    Participant,
    encode_entry,
)
from streambus_broker.coordinators.shard import Shard
from streambus_broker.coordinators.txn import bindings, state
from streambus_broker.coordinators.txn.limits import enforce_limits
from streambus_broker.errors import RefusedError
from streambus_protocol import BindProducerRequest, transaction_id

PRODUCER = 7 << 32
TRANSACTION = transaction_id(PRODUCER, 0, 3)
REQUEST = BindProducerRequest(PRODUCER, "g", "m")
JOIN = Entry(Key(Kind.MEMBER, "g", "m"), MemberValue(None, "c", "h", None, ("t",)))
LEAVE = JOIN._replace(value=None)


def store(shard, *entries):
    for entry in entries:
        shard.replay(shard.next_offset, *encode_entry(entry))
    return shard


def bind(shard, request=REQUEST, owner="user ann", now_ms=0):
    return store(shard, bindings.bind(shard.transactions, request, owner, 2, now_ms))


def opened(owner="user ann"):
    shard = Shard()
    entries = state.add_to_transaction(
        shard.transactions, TRANSACTION, 0, [Participant(1, "t", 0)], "h", 0
    )
    return store(shard, JOIN, *enforce_limits(shard.transactions, entries, owner, 2))


def is_orphaned(shard):
    return bool(bindings.orphaned(shard, shard.transactions.incomplete))


@pytest.mark.parametrize(
    ("writer", "binder", "applies"),
    [
        ("user ann", "user ann", True),
        ("user ann", "user bob", False),
        ("user ann", "client ann", False),
        ("client 10.0.0.1", "user bob", False),
        ("client 10.0.0.1", "client 10.0.0.2", True),  # brokers may see different addresses
    ],
)
def test_a_binding_applies_only_to_its_users_transactions(writer, binder, applies):
    shard = bind(opened(writer), owner=binder)
    assert not is_orphaned(shard)
    compacted = store(Shard(), *shard.entries())
    assert is_orphaned(store(compacted, LEAVE)) is applies


def test_another_user_neither_fences_a_producer_nor_prevents_its_binding():
    shard = bind(bind(opened(), REQUEST._replace(member_id="gone"), "user bob"))
    bindings.check_member(shard, TRANSACTION, "user ann")
    with pytest.raises(RefusedError, match="has left group 'g'"):
        bindings.check_member(store(shard, LEAVE), TRANSACTION, "user ann")


def test_a_decided_commit_stays_while_its_markers_are_outstanding():
    shard = bind(opened())
    store(shard, *state.end(shard.transactions, TRANSACTION, 0, commit=True, wrote=True), LEAVE)
    assert shard.transactions.incomplete
    assert not is_orphaned(shard)


@pytest.mark.parametrize(
    "fields",
    [(PRODUCER, "g", "n"), (PRODUCER, "h", "m"), (-1, "g", "m"), (0, "g", ""), (0, "g", "m" * 250)],
)
def test_an_invalid_or_changed_binding_is_refused(fields):
    shard = bind(Shard())
    with pytest.raises(RefusedError):
        bind(shard, BindProducerRequest(*fields))


def test_bindings_are_limited_until_unused_ones_expire():
    shard = bind(bind(opened()), REQUEST._replace(producer_id=8 << 32))
    third = REQUEST._replace(producer_id=9 << 32)
    with pytest.raises(RefusedError, match="too many producers"):
        bind(shard, third)
    bind(shard, REQUEST._replace(producer_id=8 << 32), now_ms=1)
    assert not bindings.expire(shard.transactions, state.KEEP_MS)
    bind(store(shard, *bindings.expire(shard.transactions, state.KEEP_MS + 1)), third)
    assert [key.part for key in shard.transactions.bindings] == [7, 9]
