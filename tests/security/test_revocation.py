"""Every cached permission ends with every kind of revocation, with and without tracing.

Each cache is a generator. It fills the cache, yields for the revocation and a new record, and then
checks that the same connection gets nothing.
"""

import asyncio
from itertools import count

import pytest

import streambus_protocol as p
from streambus_broker.controller.state import ClusterState
from streambus_client import TopicPartition
from streambus_protocol.kafka import KafkaErrorCode, encode_record_batch
from streambus_protocol.kafka.messages import fetch, share_fetch
from tests.broker.collector import running_collector
from tests.broker.fetch_template import FetchTemplate
from tests.broker.matrices import diagonal
from tests.security.secured_site import running_site
from tests.support.waiting import wait_until

NUMBERS = count()
WAIT_MS = 30_000


@pytest.fixture(scope="module", params=["plain", "traced"])
def site(request, tmp_path_factory):
    settings = {"tracing": "otlp"} if request.param == "traced" else {}
    with running_collector() as collector, pytest.MonkeyPatch.context() as patch:
        patch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", collector.endpoint)
        with running_site(tmp_path_factory.mktemp("revocation"), **settings) as site:
            site.node = site.broker.broker.node
            wait_until(lambda: site.node.server.uses_fast_paths != bool(settings))
            yield site


def payload(message):
    if isinstance(message, tuple):
        return b"".join(map(payload, message))
    return bytes(message) if isinstance(message, bytes | memoryview) else b""


def repeated(site, request):
    with site.native() as client:
        for _ in range(3):
            assert not client.call(request).partitions[0].error
        yield
        assert client.call(request).error == p.ErrorCode.NOT_ALLOWED


def waiting(site, request, version=0):
    with site.native() as client:
        client.send(request, version)
        assert client.call(p.HealthRequest()).live  # the fetch has arrived, and waits
        yield
        assert b"secret" not in payload(client.receive())


def fetch_request(topic, offset, wait_ms):
    return p.FetchRequest(wait_ms, 1, 9999, (p.FetchPartition(topic, 0, offset, -1, 9999),))


def authorizer(site, topic):
    return repeated(site, p.ListOffsetsRequest((p.OffsetQuery(topic, 0, -1),)))


def produce_fast_path(site, topic):
    batch = p.encode_batch([b"v"], base_timestamp_ms=1_000)
    return repeated(site, p.ProduceRequest(1, 9000, (p.ProducePartition(topic, 0, batch),)))


def repeated_fetch(site, topic):
    frame = FetchTemplate(fetch_request(topic, 0, 0), 0).frame(7, 0)  # with an eight-byte offset
    with site.native() as client:
        for _ in range(3):
            client.socket.sendall(frame)
            assert b"public" in payload(client.receive())
        yield
        client.socket.sendall(frame)
        assert client.receive().error == p.ErrorCode.NOT_ALLOWED


def waiting_fetch(site, topic):
    return waiting(site, fetch_request(topic, 1, WAIT_MS))


def fetch_waiting_for_its_turn(site, topic):
    node = site.node
    with site.native() as client:
        client.socket.sendall(FetchTemplate(fetch_request(topic, 1, WAIT_MS), 0).frame(7, 1))
        assert client.call(p.HealthRequest()).live
        [wait] = node.waits.by_partition[node.logs[topic, 0].partition_id]
        flow = wait.wake.__self__._call.connection.flow

        async def block_flow():
            flow.waiting.append(bool)  # later work waits behind it, but the flow is in no queue yet

        # The health request's turn may still run, and its end would queue the flow.
        asyncio.run_coroutine_threadsafe(block_flow(), node.loop).result()
        try:
            yield
            wait_until(lambda: len(flow.waiting) > 1, "the fetch to wait for its turn")
        finally:
            node.loop.call_soon_threadsafe(node.server.scheduler._enqueue, flow)
        assert b"secret" not in payload(client.receive())


def waiting_queue_fetch(site, topic):
    site.admin.create_queue(topic, topic, start="latest")
    partitions = (p.QueuePartition(topic, 0),)
    return waiting(site, p.QueueFetchRequest(topic, "m", partitions, 9, 9999, WAIT_MS))


def waiting_link_fetch(site, topic):
    position = p.LinkPosition(topic, site.node.state.topics[topic].topic_id, 0, 1, -1)
    return waiting(site, p.LinkFetchRequest(WAIT_MS, 9999, (position,)))


def fetch_session(site, topic):
    request = fetch_request(topic, 1, 0)._replace(session_epoch=0, slots=(0,))
    with site.native() as client:
        assert client.call(request, 3).session_epoch
        yield
        response = client.call(request._replace(partitions=(), slots=(), session_epoch=1), 3)
        assert (response.session_epoch, response.partitions) == (0, ())


def woken_fetch_session(site, topic):
    node = site.node
    request = fetch_request(topic, 1, 0)._replace(session_epoch=0, slots=(0,))
    with site.native() as client:
        assert client.call(request, 3).session_epoch
        again = request._replace(wait_max_ms=WAIT_MS, partitions=(), slots=(), session_epoch=1)
        client.send(again, 3)
        [session] = node.waits.sessions[node.logs[topic, 0].partition_id]
        wait_until(lambda: session.wait is not None)
        node.loop.call_soon_threadsafe(node.waits.remove, session.wait)  # due, but not yet served
        yield
        node.loop.call_soon_threadsafe(node.server.complete_fetches, [session.wait])
        assert b"secret" not in payload(client.receive())


def standing_fetch(site, topic, *, is_woken=True):
    node = site.node
    request = fetch_request(topic, 1, WAIT_MS)._replace(session_epoch=0, slots=(0,), pushes_max=9)
    with site.native() as client:
        client.send(request, 4)
        assert client.call(p.HealthRequest()).live
        [session] = node.waits.sessions[node.logs[topic, 0].partition_id]
        assert session.push is not None
        with pytest.MonkeyPatch.context() as patch:
            if not is_woken:  # as if the record came before the woken fetch had its turn
                patch.setattr(node.waits, "pop_all", list)
            yield
        response = client.receive()
        assert isinstance(response, p.FetchResponse)
        assert b"secret" not in payload(response)


def standing_fetch_with_a_due_push(site, topic):
    return standing_fetch(site, topic, is_woken=False)


def heartbeat_fast_path(site, topic):
    site.admin.reset_group(topic, {TopicPartition(topic, 0): 0})  # waits for the coordinator
    request = p.GroupHeartbeatRequest(
        topic, "consumer", "m", 0, False, False, None, "c", None, (topic,), (), (), (), True, 0, 0
    )
    with site.native() as client:
        interval_ms = client.call(request._replace(joining=True), 1).interval_ms
        wait_until(lambda: client.call(request, 1).gained)
        held = (client.call(request, 1).gained[0].epoch,)
        request = request._replace(held=held, wait_max_ms=interval_ms)
        assert not client.call(request._replace(wait_max_ms=1), 1).error
        yield
        assert client.call(request, 1).error == p.ErrorCode.NOT_ALLOWED


def kafka_repeated_requests(site, topic):
    batch = encode_record_batch([b"v"], base_timestamp_ms=1_000)
    with site.kafka() as client:

        def codes():
            return {client.produce(topic, batch).error_code, client.fetch(topic).error_code}

        assert codes() == codes() == codes() == {0}
        yield
        assert codes() == {KafkaErrorCode.TOPIC_AUTHORIZATION_FAILED}


def kafka_fetch_session(site, topic):
    partition = fetch.FetchPartition(0, fetch_offset=1, partition_max_bytes=9999)
    topics = (fetch.FetchTopic(topic, partitions=(partition,)),)
    with site.kafka() as client:
        session_id = client.ask(fetch.FetchRequest(session_epoch=0, topics=topics), 12).session_id
        assert session_id
        yield
        request = fetch.FetchRequest(session_id=session_id, session_epoch=1)
        assert b"secret" not in payload(client.ask(request, 12))


def kafka_share_session(site, topic):
    site.admin.create_queue(topic, topic)
    topic_id = site.node.state.topics[topic].topic_id
    topics = (share_fetch.FetchTopic(topic_id, (share_fetch.FetchPartition(0),)),)
    request = share_fetch.ShareFetchRequest(
        topic, "A" * 21 + "Q", 0, WAIT_MS, 1, 9999, 9, 9, topics=topics
    )
    with site.kafka() as client:
        assert b"public" in payload(client.ask(request, 1))
        client.send(request._replace(share_session_epoch=1, topics=()), 1)
        yield
        assert b"secret" not in payload(client.receive())


CACHES = (
    authorizer, produce_fast_path, repeated_fetch, heartbeat_fast_path, fetch_session,
    waiting_fetch, waiting_queue_fetch, waiting_link_fetch, kafka_repeated_requests,
    kafka_fetch_session, kafka_share_session, fetch_waiting_for_its_turn, woken_fetch_session,
    standing_fetch, standing_fetch_with_a_due_push,
)  # fmt: skip


def load_snapshot_without_grants(site):
    async def load():
        state = ClusterState()
        state.load(site.node.state.encode())
        state.grants = {}
        machine = site.broker.broker.quorum.machine
        machine.restore([state.encode()])
        machine.query(None)

    asyncio.run_coroutine_threadsafe(load(), site.node.loop).result()


REVOCATIONS = {
    "grant": (["admin"], [], lambda site: site.permit()),
    "role": (["role:all"], [], lambda site: site.admin.alter_grants("role:all", remove=["admin"])),
    "allow": ([], ["all topic *", "all group *"], lambda site: site.permit()),
    "deny": (["admin"], [], lambda site: site.permit("admin", deny=["all topic *"])),
    "snapshot": (["admin"], [], load_snapshot_without_grants),
}


@diagonal
@pytest.mark.parametrize("revocation", REVOCATIONS)
@pytest.mark.parametrize("cache", CACHES)
def test_revocation_ends_a_cached_permission(site, cache, revocation):
    (grants, allow, revoke), topic = REVOCATIONS[revocation], f"t{next(NUMBERS)}"
    site.admin.create_topic(topic, partitions=1)
    site.producer.send(topic, b"public")
    site.admin.alter_grants("role:all", add=["admin"])
    site.permit(*grants, allow=allow)
    for _ in cache(site, topic):
        revoke(site)
        site.producer.send(topic, b"secret")
