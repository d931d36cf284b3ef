"""The requests of an incremental fetch session. No sockets."""

from __future__ import annotations

import pytest

from streambus_client.errors import ConnectionLostError, ProtocolViolationError
from streambus_protocol import ErrorCode, FetchedPartition, FetchResponse
from tests.client.consumer.test_fetcher import batch, learn, make, only


def respond(fetcher, call, results, epoch=None):
    """Respond with batches or an error code for each given slot."""
    parts = tuple(
        FetchedPartition(0, None, 100, 0, each)
        if isinstance(each, bytes)
        else FetchedPartition(each, None, -1, -1, b"")
        for each in results.values()
    )
    epoch = call.request.session_epoch + 1 if epoch is None else epoch
    fetcher.on_response(call, FetchResponse(0, parts, epoch, tuple(results)), 0.0)


def established():
    fetcher = make(3)
    call = only(fetcher)
    respond(fetcher, call, {})
    return fetcher, call.request.slots


def added(call):
    return [(each.partition, each.offset) for each in call.request.partitions]


def test_request_names_only_partitions_that_had_records():
    fetcher, slots = established()
    respond(fetcher, only(fetcher), {slots[1]: batch(0, 5), slots[2]: b""})
    learn(fetcher._session, [1, 1, 1])
    request = only(fetcher).request
    assert (request.session_epoch, request.partitions, request.forgotten) == (2, (), ())
    assert (request.moved, request.offsets) == ((slots[1],), (5,))


def test_seek_replaces_the_slot_and_drops_its_result():
    fetcher, slots = established()
    call = only(fetcher)
    fetcher.readers["t", 0].seek(50)
    respond(fetcher, call, {slots[0]: batch(60, 5)})
    assert not fetcher.has_records()
    call = only(fetcher)
    assert (added(call), call.request.forgotten) == ([(0, 50)], (slots[0],))


def test_pause_keeps_the_result_in_flight():
    fetcher, slots = established()
    call = only(fetcher)
    fetcher.readers["t", 0].paused = True
    assert fetcher.plan(0.0) == []
    respond(fetcher, call, {slots[0]: batch(0, 5)})
    call = only(fetcher)
    assert (call.request.forgotten, call.request.moved) == ((slots[0],), ())
    respond(fetcher, call, {})
    fetcher.readers["t", 0].paused = False
    assert len(fetcher.take_records(9)) == 5
    assert added(only(fetcher)) == [(0, 5)]


def test_lost_session_restarts_with_the_served_partitions_last():
    fetcher, slots = established()
    respond(fetcher, only(fetcher), {slots[0]: batch(0, 5)}, epoch=0)
    call = only(fetcher)
    assert (call.request.session_epoch, added(call)) == (0, [(1, 0), (2, 0), (0, 5)])


def test_failed_request_restarts_the_session():
    fetcher, _ = established()
    fetcher.on_failure(only(fetcher), ConnectionLostError("a", "gone"), 0.0)
    learn(fetcher._session, [1, 1, 1])
    call = only(fetcher, 5.0)
    assert (call.request.session_epoch, len(added(call))) == (0, 3)


def test_refused_partition_rejoins_after_its_backoff():
    fetcher, slots = established()
    respond(fetcher, only(fetcher), {slots[2]: ErrorCode.NOT_LEADER})
    learn(fetcher._session, [1, 1, 1])
    call = only(fetcher)
    assert added(call) == []
    respond(fetcher, call, {})
    assert added(only(fetcher, 5.0)) == [(2, 0)]


def test_new_leader_takes_the_partition_from_the_old_session():
    fetcher, slots = established()
    learn(fetcher._session, [1, 2, 1], epoch=2)
    old, new = fetcher.plan(0.0)
    assert (old.request.forgotten, new.node_id, added(new)) == ((slots[1],), 2, [(1, 0)])


def test_results_must_match_their_slots():
    fetcher, slots = established()
    fetcher.on_response(only(fetcher), FetchResponse(0, (), 2, slots), 0.0)
    with pytest.raises(ProtocolViolationError):
        fetcher.raise_failure()


def test_partition_withheld_longest_gives_up_its_buffer():
    fetcher, slots = established()
    respond(fetcher, only(fetcher), dict.fromkeys(slots, batch(0, 5)))
    fetcher.take_records(2)
    for reader in fetcher.readers.values():
        fetcher.suspend(reader, buffers_max=2)
    assert not fetcher.has_records()
    fetcher.release(lambda _: True)
    assert [record.partition for record in fetcher.take_records(99)] == [1] * 5 + [2] * 5
    assert added(only(fetcher)) == [(0, 2)]
