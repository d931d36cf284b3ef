"""Attempts to bypass grants with requests that a well-behaved client would not send."""

from __future__ import annotations

import json
import ssl
import urllib.error
import urllib.request
from typing import TYPE_CHECKING

import pytest
from crc32c import crc32c

from streambus_broker.embedded import EmbeddedBroker
from streambus_client import Admin, Producer
from streambus_protocol import (
    COORDINATION_PARTITIONS,
    AlterGroupRequest,
    BindProducerRequest,
    EndTransactionRequest,
    ErrorCode,
    FetchPartition,
    FetchRequest,
    GroupOffset,
    HealthRequest,
    MetadataRequest,
    ProducePartition,
    ProduceRequest,
    coordination_partition,
    encode_batch,
    kafka,
)
from streambus_protocol.kafka import KafkaErrorCode
from streambus_protocol.kafka.messages.create_acls import AclCreation, CreateAclsRequest
from streambus_protocol.kafka.messages.delete_topics import DeleteTopicsRequest, DeleteTopicState
from streambus_protocol.kafka.messages.find_coordinator import FindCoordinatorRequest
from streambus_protocol.kafka.messages.metadata import MetadataRequest as KafkaMetadataRequest
from streambus_protocol.kafka.messages.metadata import MetadataRequestTopic
from streambus_protocol.kafka.messages.offset_commit import (
    OffsetCommitRequest,
    OffsetCommitRequestPartition,
    OffsetCommitRequestTopic,
)
from tests.broker.collector import running_collector
from tests.broker.conftest import config_for
from tests.broker.kafka.test_kafka_acls import READ, deny
from tests.broker.raw import RawClient
from tests.broker.secured import Certificates
from tests.support.kafka_client import KafkaClient
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from collections.abc import Iterator

    from streambus_client import Security

NAMES = ("secret", "missing")
"""An existing and a missing topic: an unauthorised caller cannot tell them apart."""


class Tried:
    """A broker that creates topics on demand, its administrator, and bob."""

    def __init__(self, broker: EmbeddedBroker, admin: Security, bob: Security) -> None:
        self.address = broker.address
        self.kafka_address = broker.kafka_address or ""
        self.bob = bob
        self.root = admin
        self.embedded = broker
        self.admin = Admin(broker.address, security=admin)

    def grant(self, *grants: str) -> None:
        """Let bob do this, and nothing else."""
        held = self.admin.alter_grants().get("bob", ())
        removed = [each for each in held if each not in grants]
        self.admin.alter_grants("bob", add=grants, remove=removed)

    def raw(self) -> RawClient:
        return RawClient(self.address, tls=self.bob.context())

    def kafka(self) -> KafkaClient:
        return KafkaClient(self.kafka_address, self.bob.context())


@pytest.fixture(scope="module")
def tried(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Tried]:
    certificates = Certificates(tmp_path_factory.mktemp("certificates"))
    with running_collector() as collector, pytest.MonkeyPatch.context() as patch:
        patch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", collector.endpoint)
        config = config_for(
            tmp_path_factory.mktemp("data"),
            security=certificates.broker(1),
            kafka_listen="127.0.0.1:0",
            http="127.0.0.1:0",
            auto_create_topics=True,
            tracing="otlp",
        )
        with EmbeddedBroker(config) as broker:
            running = broker.broker
            assert running is not None
            wait_until(lambda: running.node.server.tracer is not None)
            found = Tried(broker, certificates.user("admin"), certificates.user("bob"))
            with found.admin:
                for name in ("mine", "secret"):
                    found.admin.create_topic(name)
                yield found


def test_revocation_applies_immediately_on_a_traced_broker(tried: Tried) -> None:
    tried.grant("write mine")
    batch = encode_batch([b"v"], base_timestamp_ms=1_000)
    request = ProduceRequest(1, 1_000, (ProducePartition("mine", 0, batch),))
    with tried.raw() as client:
        for _ in range(3):
            assert client.call(request).partitions[0].error == 0
        tried.grant()
        assert client.call(request).error == ErrorCode.NOT_ALLOWED


def test_new_acl_ends_a_fetch_session_on_a_traced_broker(tried: Tried) -> None:
    tried.admin.create_topic("denied")
    tried.grant("read denied")
    wanted = (FetchPartition("denied", 0, 0, -1, 9999),)
    full = FetchRequest(0, 1, 9999, wanted, session_epoch=0, slots=(0,))
    with tried.raw() as client, KafkaClient(tried.kafka_address, tried.root.context()) as root:
        assert client.call(full, 3).session_epoch == 1
        denial = CreateAclsRequest((AclCreation(*deny(READ, "denied")),))
        assert root.ask(denial, 2).results[0].error_code == 0
        root.produce("denied", kafka.encode_record_batch([b"secret"], base_timestamp_ms=1))
        assert client.call(FetchRequest(0, 1, 9999, (), session_epoch=1), 3).partitions == ()
        assert client.call(full, 3).error == ErrorCode.NOT_ALLOWED


def test_topic_auto_creation_requires_permission(tried: Tried) -> None:
    request = MetadataRequest(("on-demand",))
    with tried.raw() as client:
        for grant, error in (
            ("monitor", ErrorCode.UNKNOWN_TOPIC),
            ("read *", ErrorCode.UNKNOWN_TOPIC),
            ("manage on-*", 0),
        ):
            tried.grant(grant)
            assert client.call(request).topics[0].error == error, grant


def test_kafka_metadata_does_not_reveal_which_topics_exist(tried: Tried) -> None:
    tried.grant("read mine")
    with RawClient(tried.address, tls=tried.root.context()) as client:
        topic_id = client.call(MetadataRequest(("secret",))).topics[0].topic_id
    with tried.kafka() as client:
        for name in NAMES:
            wanted = (MetadataRequestTopic(name=name),)
            request = KafkaMetadataRequest(wanted, allow_auto_topic_creation=False)
            [found] = client.ask(request, 9).topics
            assert found.error_code == KafkaErrorCode.TOPIC_AUTHORIZATION_FAILED, name
        by_id = (MetadataRequestTopic(topic_id=topic_id, name=None),)
        [found] = client.ask(KafkaMetadataRequest(by_id), 12).topics
        assert (found.error_code, found.name) == (KafkaErrorCode.UNKNOWN_TOPIC_ID, None)
        deleted = DeleteTopicsRequest((DeleteTopicState(None, topic_id),))
        [gone] = client.ask(deleted, 6).responses
        assert (gone.error_code, gone.name) == (KafkaErrorCode.UNKNOWN_TOPIC_ID, None)


def test_corrupt_batch_does_not_reveal_which_topics_exist(tried: Tried) -> None:
    tried.grant("write mine")
    good = kafka.encode_record_batch([b"value"], base_timestamp_ms=1_000)
    value_length_at = 66
    checked = good[21:value_length_at] + b"\x7e" + good[value_length_at + 1 :]
    broken = good[:17] + crc32c(checked).to_bytes(4, "big") + checked
    with tried.kafka() as client:
        for name in NAMES:
            found = client.produce(name, broken)
            assert found.error_code == KafkaErrorCode.TOPIC_AUTHORIZATION_FAILED, name
        assert client.produce("mine", broken).error_code == KafkaErrorCode.CORRUPT_MESSAGE


def test_offsets_are_for_topics_that_the_group_may_read(tried: Tried) -> None:
    tried.grant("read group:g", "manage group:g", "read mine")
    with tried.kafka() as client:
        client.ask(FindCoordinatorRequest("g"), 3)  # the first question makes one
        wait_until(lambda: commit(client, "mine") == 0)
        for name in NAMES:
            assert commit(client, name) == KafkaErrorCode.TOPIC_AUTHORIZATION_FAILED, name
    with tried.raw() as native:
        for name in NAMES:
            request = AlterGroupRequest("g", (GroupOffset(name, 0, 1),), False, True)
            assert native.call(request).error == ErrorCode.UNKNOWN_TOPIC, name


def test_a_reader_does_not_end_the_transactions_of_others(tried: Tried) -> None:
    tried.grant("monitor", "read mine")
    with Producer(tried.address, security=tried.root, batch_bytes_max=100) as producer:
        with producer.transaction() as tx:
            tx.send("mine", bytes(200))  # more than a batch: it is sent before the end

            def is_open() -> list[int]:
                found = tried.admin.list_transactions()
                return [each.transaction_id for each in found if each.state == "open"]

            wait_until(is_open, timeout_s=60)
            [known] = is_open()
            with tried.raw() as client:
                later = known + COORDINATION_PARTITIONS  # it would end the one before it
                for transaction_id in (known, later):
                    for commit in (True, False):
                        request = EndTransactionRequest(transaction_id, commit, False, "", "", ())
                        assert client.call(request).error == ErrorCode.NOT_ALLOWED
        assert not is_open()


def test_a_binding_does_not_abort_the_transactions_of_others(tried: Tried) -> None:
    with Producer(tried.address, security=tried.root) as producer, tried.raw() as client:
        with producer.transaction() as tx:
            tx.send("mine", b"first")
        request = BindProducerRequest(tx._core._sequencer.producer_id, "g", "gone")
        tx._core._default_coordinator = coordination_partition("g")
        tried.grant("read group:g")
        assert client.call(request).error == ErrorCode.NOT_ALLOWED
        tried.grant("read group:g", "write mine")
        assert client.call(request).error == ErrorCode.NONE
        with producer.transaction() as tx:
            tx.send("mine", b"second")
        assert tx.committed


def test_failure_reason_requires_cluster_permission(tried: Tried) -> None:
    running = tried.embedded.broker
    assert running is not None
    untrusted = ssl.create_default_context(cafile=str(tried.bob.authority))
    url = f"https://{tried.embedded.http_address}/health/ready"
    running.node.closing = True
    try:
        with tried.raw() as client:
            for grants, is_told in (((), False), (("monitor",), True)):
                tried.grant(*grants)
                found = client.call(HealthRequest())
                assert not found.ready
                assert any(part.reason for part in found.components) == is_told
        with pytest.raises(urllib.error.HTTPError) as refused:
            urllib.request.urlopen(url, context=untrusted, timeout=20)
        with refused.value as answer:
            assert json.load(answer) == {"ok": False, "reasons": ["network"]}
    finally:
        running.node.closing = False


def commit(client: KafkaClient, topic: str) -> int:
    """Commit an offset without being a member; gives the error."""
    partitions = (OffsetCommitRequestPartition(0, 0),)
    request = OffsetCommitRequest(
        "g", topics=(OffsetCommitRequestTopic(topic, partitions=partitions),)
    )
    [found] = client.ask(request, 5).topics[0].partitions
    return int(found.error_code)
