"""Large topics and responses are built over several turns, and arrive whole and in order."""

from streambus_broker.embedded import EmbeddedBroker
from streambus_protocol import kafka
from streambus_protocol.kafka.messages import create_topics, list_offsets, metadata
from tests.support.kafka_client import KafkaClient

NUMBERS = range(1_200)


def test_a_large_topic_is_served_as_soon_as_it_is_created():
    topic = create_topics.CreatableTopic("wide", len(NUMBERS), 1)
    ends = tuple(list_offsets.ListOffsetsPartition(number, -1, -1) for number in NUMBERS)
    with EmbeddedBroker(kafka=True) as running, KafkaClient(running.kafka_address) as client:
        assert not client.ask(create_topics.CreateTopicsRequest((topic,)), 7).topics[0].error_code
        wanted = (list_offsets.ListOffsetsTopic("wide", ends),)
        [found] = client.ask(list_offsets.ListOffsetsRequest(-1, 0, wanted), 7).topics
        assert [each[:2] for each in found.partitions] == [(number, 0) for number in NUMBERS]
        client.send(metadata.MetadataRequest(None), 12)
        client.send(metadata.MetadataRequest(()), 12)
        (_, large), (_, small) = (
            kafka.decode_response(metadata.MetadataResponse, client.receive_frame(), 12)
            for _ in range(2)
        )
    assert [each.partition_index for each in large.topics[0].partitions] == list(NUMBERS)
    assert small.topics == ()
