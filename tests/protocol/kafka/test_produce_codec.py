"""The broker's codec for Produce agrees with the compiled one, on good and on damaged requests."""

import random

import pytest

from streambus_protocol import kafka
from streambus_protocol.kafka.errors import MalformedKafkaMessageError
from streambus_protocol.kafka.messages.produce import (
    PartitionProduceData,
    PartitionProduceResponse,
    ProduceRequest,
    ProduceResponse,
    TopicProduceData,
    TopicProduceResponse,
)

VERSIONS = range(kafka.APIS[0].version_min, kafka.APIS[0].version_max + 1)


def random_frame(rng, version, sizes):
    def partitions():
        for _ in range(rng.choice(sizes[:5])):
            records = rng.choice([None, *[bytes(rng.choice(sizes))] * 4])
            yield PartitionProduceData(rng.randrange(-1, 300), records)

    topics = tuple(
        TopicProduceData("é" * rng.choice(sizes[:5]), rng.randbytes(16), tuple(partitions()))
        for _ in range(rng.randrange(4))
    )
    request = ProduceRequest(rng.choice([None, "", "tx"]), rng.randrange(-1, 2), 900, topics)
    return kafka.encode_request(request, version, -7, rng.choice([None, "c"]))[4:]


def compare(frame, version, entries_max=1000):
    try:
        request = kafka.decode_request(frame, entries_max=entries_max)
    except MalformedKafkaMessageError:
        with pytest.raises(MalformedKafkaMessageError):
            kafka.ProduceCodec(frame, entries_max).read(frame)
        return
    codec = kafka.ProduceCodec(frame, entries_max)
    batches, outline = codec.read(frame)
    assert (codec.acks, codec.timeout_ms) == (request.acks, request.timeout_ms)
    assert codec.is_transactional == bool(request.transactional_id)
    assert batches == [
        (topic_id if version >= 13 else name, partition, records or b"")
        for name, topic_id, several in request.topic_data
        for partition, records in several
    ]
    topics = tuple(
        TopicProduceResponse(
            name, topic_id, tuple(PartitionProduceResponse(at, 0, at, 5, 6) for at, _ in several)
        )
        for name, topic_id, several in request.topic_data
    )
    expected = kafka.encode_response(ProduceResponse(topics, 3), version, -7)
    found = codec.acknowledge(outline, [(at, 5, 6) for _, at, _ in batches], 3)
    assert int.from_bytes(found[:4]) == len(found) - 4
    assert (
        found == expected
        or (  # a number may have a longer encoding than it needs
            kafka.decode_response(ProduceResponse, found[4:], version)
            == kafka.decode_response(ProduceResponse, expected[4:], version)
        )
    )


@pytest.mark.parametrize("version", VERSIONS)
def test_requests_of_every_shape(version):
    rng = random.Random(version)
    for _ in range(12):
        compare(random_frame(rng, version, [0, 1, 1, 2, 127, 126, 16_382, 16_383]), version)


@pytest.mark.parametrize("version", VERSIONS)
def test_damaged_tagged_and_oversized_requests(version):
    rng = random.Random(version)
    for _ in range(600):
        frame = bytearray(random_frame(rng, version, [0, 1, 2]))
        at = rng.randrange(8, len(frame))
        frame[at : at + rng.choice([1, 1, 1, 999])] = rng.choice(
            [b"", b"\0", b"\1", b"\xff", b"\x80\0", b"\x81\0", b"\1\7\2ab", rng.randbytes(1)]
        )
        compare(bytes(frame), version, rng.choice([3, 1000]))


def test_codec_reads_only_requests_with_its_own_settings():
    def frame(version=9, correlation_id=1, client="c", **fields):
        return kafka.encode_request(ProduceRequest(**fields), version, correlation_id, client)[4:]

    codec = kafka.ProduceCodec(frame())
    assert codec.reads(frame(correlation_id=2, topic_data=(TopicProduceData("t"),)))
    others = frame(10), frame(acks=1), frame(timeout_ms=1), frame(transactional_id="t")
    assert not any(map(codec.reads, others))
    padded = frame(client="c" * 2000)
    assert not kafka.ProduceCodec(padded).reads(padded)
