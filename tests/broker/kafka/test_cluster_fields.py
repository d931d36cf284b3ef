"""The less common fields of Kafka's requests about records, transactions and the cluster."""

from __future__ import annotations

from contextlib import ExitStack

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_broker.kafka.table import describe_unsupported
from streambus_broker.partitions.append import append_internal
from streambus_protocol import (
    AbortTransactionRequest,
    BatchFlags,
    ErrorCode,
    ProducerStamp,
    encode_batch,
    kafka,
)
from streambus_protocol.kafka import KafkaErrorCode as Code
from streambus_protocol.kafka.messages import (
    describe_quorum,
    describe_topic_partitions,
    fetch,
    list_offsets,
    metadata,
    offset_for_leader_epoch,
    write_txn_markers,
)
from streambus_protocol.kafka.messages.describe_cluster import DescribeClusterRequest
from streambus_protocol.kafka.messages.elect_leaders import ElectLeadersRequest
from streambus_protocol.kafka.messages.end_txn import EndTxnRequest
from tests.broker.raw import RawClient
from tests.support.classic_groups import connect
from tests.support.kafka_client import KafkaClient
from tests.support.waiting import wait_until
from tests.transactions.test_kafka_epochs import Writer
from tests.upgrades.releases import two_releases

BATCH = kafka.encode_record_batch([b"v"], base_timestamp_ms=-1)


@pytest.fixture(scope="module")
def running():
    with EmbeddedBroker(kafka=True, handshake_timeout_ms=1000) as broker:
        with connect(broker) as client:
            client.create("first")  # so that topic t has a leader epoch above 1
            client.create("t")
            assert client.produce("t", BATCH).error_code == 0
        yield broker


@pytest.fixture
def client(running):
    with connect(running) as connected:
        yield connected


def abort(writer, epoch, *, commit=False, partition=0):
    topics = (write_txn_markers.WritableTxnMarkerTopic(writer.name, (partition,)),)
    marker = write_txn_markers.WritableTxnMarker(writer.id, epoch, commit, topics)
    response = writer.client.ask(write_txn_markers.WriteTxnMarkersRequest((marker,)), 1)
    return response.markers[0].topics[0].partitions[0].error_code


def test_an_operator_aborts_a_transaction(client):
    writer = Writer(client, "aborted")
    assert writer.end(0, commit=False) == (0, 1)
    assert writer.send(b"hangs", 1) == 0
    assert abort(writer, 0) == Code.INVALID_PRODUCER_EPOCH
    assert abort(writer, 1, commit=True) == Code.INVALID_REQUEST
    assert abort(writer, 1, partition=9) == Code.UNKNOWN_TOPIC_OR_PARTITION
    assert client.fetch(writer.name).last_stable_offset == 0
    assert abort(writer, 1) == abort(writer, 1) == 0
    assert client.fetch(writer.name).last_stable_offset == 2
    assert writer.end(1, commit=True)[0] == Code.INVALID_TXN_STATE
    assert writer.committed() == []


@pytest.mark.parametrize(("level", "code"), [(5, Code.UNSUPPORTED_VERSION), (6, 0)])
def test_an_abort_needs_a_coordinator_of_level_6_whatever_the_newest_level(level, code):
    with two_releases(level), EmbeddedBroker(kafka=True) as broker, connect(broker) as client:
        writer = Writer(client, "aborted")
        assert writer.send(b"hangs", 0) == 0
        assert abort(writer, 0) == code


@pytest.mark.parametrize("other", ["partition", "offsets"])
def test_an_abort_of_part_of_a_running_transaction_is_refused(client, other):
    writer = Writer(client, f"with-{other}")
    assert writer.send(b"kept", 0) == 0
    assert (writer.add("first", 0)[0] if other == "partition" else writer.commit_offset(0)) == 0
    assert abort(writer, 0) == Code.INVALID_TXN_STATE
    assert writer.end(0, commit=True) == (0, 1)
    assert writer.committed() == [b"kept"]


@pytest.mark.parametrize("outcome", ["unknown", "aborted", "committed"])
def test_a_hanging_transaction_is_aborted_unless_it_was_committed(monkeypatch, outcome):
    monkeypatch.setattr("streambus_broker.broker.HANGING_S", 3600)  # no automatic repair
    with EmbeddedBroker(kafka=True) as broker, connect(broker) as client:
        writer, node = Writer(client, "hanging"), broker.broker.node
        if outcome != "unknown":
            assert writer.commit_offset(0) == 0
            assert writer.end(0, commit=outcome == "committed") == (0, 1)
        # An unclean election can leave such a batch, of which the coordinator has no record.
        stamp, flags = ProducerStamp(writer.id, 0, 0), BatchFlags.TRANSACTIONAL
        batch = encode_batch(
            [b"v"], base_timestamp_ms=node.time.latest_ms(), flags=flags, producer=stamp
        )
        replica = node.replicas[node.logs[writer.name, 0].partition_id]
        node.loop.call_soon_threadsafe(append_internal, node, replica, batch)
        wait_until(lambda: client.fetch(writer.name).high_watermark == 1)
        expected = (Code.INVALID_TXN_STATE, 0) if outcome == "committed" else (0, 2)
        assert (abort(writer, 0), client.fetch(writer.name).last_stable_offset) == expected
        assert writer.committed() == []


def test_a_delayed_abort_spares_the_producers_next_transaction(running, client):
    writer = Writer(client, "spared")
    assert writer.send(b"first", 0) == 0
    assert writer.end(0, commit=True) == (0, 1)
    wait_until(lambda: writer.send(b"second", 1) == 0)
    own, other = (running.broker.node.logs[each, 0].partition_id for each in (writer.name, "t"))

    with RawClient(running.address) as peer:
        stale = peer.call(AbortTransactionRequest(writer.id, 0, own), 1)
        elsewhere = peer.call(AbortTransactionRequest(writer.id, 1, other), 1)
    assert stale.error == ErrorCode.INVALID_PRODUCER_EPOCH
    assert elsewhere.error == ErrorCode.TRANSACTION_ENDED
    assert writer.end(1, commit=True) == (0, 2)
    wait_until(lambda: writer.committed() == [b"first", b"second"])


def test_an_ended_transaction_never_reports_the_other_outcome(client):
    writer = Writer(client, "ended")
    assert writer.end(0, commit=True, version=3)[0] == Code.INVALID_TXN_STATE
    assert writer.add(writer.name, 0) == [0]
    codes = [writer.end(0, commit=each, version=3)[0] for each in (False, False, True)]
    assert codes == [0, 0, Code.INVALID_TXN_STATE]
    stranger = EndTxnRequest(writer.name, writer.id + 1)
    assert client.ask(stranger, 3).error_code == Code.INVALID_PRODUCER_ID_MAPPING
    assert writer.initialize(writer.id, -1).error_code == Code.INVALID_REQUEST


def test_offset_lookups_check_the_leader_epoch(running, client):
    epoch = running.broker.node.logs["t", 0].leader_epoch
    for change, code in ((-1, Code.FENCED_LEADER_EPOCH), (0, 0), (1, Code.UNKNOWN_LEADER_EPOCH)):
        rows = (list_offsets.ListOffsetsPartition(0, epoch + change, -1),)
        listed = list_offsets.ListOffsetsRequest(-1, 0, (list_offsets.ListOffsetsTopic("t", rows),))
        rows = (offset_for_leader_epoch.OffsetForLeaderPartition(0, epoch + change, epoch),)
        topics = (offset_for_leader_epoch.OffsetForLeaderTopic("t", rows),)
        for request in (listed, offset_for_leader_epoch.OffsetForLeaderEpochRequest(-1, topics)):
            assert client.ask(request, 4).topics[0].partitions[0].error_code == code


def test_fetch_fields(running, client):
    def fetched(offset=0, last_epoch=-1, **fields):
        topics = (
            fetch.FetchTopic(
                "t", partitions=(fetch.FetchPartition(0, -1, offset, last_epoch, -1, 1000),)
            ),
        )
        return (
            client.ask(fetch.FetchRequest(topics=topics, **fields), 12).responses[0].partitions[0]
        )

    epoch = running.broker.node.logs["t", 0].leader_epoch
    assert fetched(isolation_level=2).error_code == Code.INVALID_REQUEST
    assert fetched(replica_id=2).error_code == Code.NOT_LEADER_OR_FOLLOWER
    assert fetched(1, epoch).diverging_epoch == (-1, -1)
    assert fetched(5, epoch).diverging_epoch == (epoch, 1)


def test_invalid_fields_are_refused(client):
    for kind, code in ((2, Code.MISMATCHED_ENDPOINT_TYPE), (3, Code.UNSUPPORTED_ENDPOINT_TYPE)):
        assert client.ask(DescribeClusterRequest(endpoint_type=kind), 2).error_code == code
    assert client.ask(ElectLeadersRequest(7, None), 2).error_code == Code.INVALID_REQUEST
    pages = describe_topic_partitions
    request = pages.DescribeTopicPartitionsRequest((pages.TopicRequest("t"),), 9, pages.Cursor("u"))
    assert client.ask(request, 0).topics[0].error_code == Code.INVALID_REQUEST
    topics = (describe_quorum.RequestTopicData("t", (describe_quorum.RequestPartitionData(),)),)
    quorum = client.ask(describe_quorum.DescribeQuorumRequest(topics), 2)
    assert quorum.topics[0].partitions[0].error_code == Code.UNKNOWN_TOPIC_OR_PARTITION
    request = metadata.MetadataRequest((metadata.MetadataRequestTopic(b"x" * 16, "t"),))
    assert client.ask(request, 12).topics[0][:2] == (Code.UNKNOWN_TOPIC_ID, None)


def test_many_quiet_connections_stay_open(running):
    server = running.broker.node.server
    with ExitStack() as stack:
        clients = [stack.enter_context(KafkaClient(running.kafka_address)) for _ in range(270)]
        until = server.tick + 3
        wait_until(lambda: server.tick >= until)
        assert not any(each.ask(DescribeClusterRequest(), 0).error_code for each in clients)


def test_an_old_version_is_named(running, client):
    client.socket.sendall(bytes.fromhex("0000000a 0013 0001 00000001 0000"))
    with pytest.raises(ConnectionError):
        client.receive_frame()
    assert running.broker.node.server.close_counts["unsupported"] == 1
    assert "CreateTopics is served in versions 2 to 7, not 1" in describe_unsupported(19, 1)
