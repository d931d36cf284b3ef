"""Builds the C accelerator from the working tree, and compares it with the Python decoder."""

import importlib.util
import runpy
from pathlib import Path

from crc32c import crc32c
from xxhash import xxh3_64_intdigest

from streambus_protocol import (
    BatchHeader,
    ProducerStamp,
    ReplicaFetchResponse,
    decode_columns,
    encode_batch,
    kafka,
    read_batch_header,
    thin_batch,
)
from streambus_protocol._wire.decoder import MismatchError, compiled_decoder
from streambus_protocol.errors import CorruptBatchError
from streambus_protocol.kafka._batches import build_record_batch
from streambus_protocol.kafka._produce import join_produced, split_produce
from streambus_protocol.kafka._records import decode_records_slow, encode_records
from streambus_protocol.kafka._restoring import restore_record_batches
from streambus_protocol.kafka._stored import wrap_regular
from streambus_protocol.kafka._translating import encode_section, kafka_header
from streambus_protocol.kafka.messages import fetch, produce

PACKAGE = Path(__file__).parents[3] / "packages/streambus-protocol"


def build(folder, *flags):
    hook = runpy.run_path(str(PACKAGE / "build_accelerator.py"))
    return hook["compile_accelerator"](folder, "-Wall", "-Wextra", "-Werror", *flags)


def load(path, kernel="check_records"):
    spec = importlib.util.spec_from_file_location("_speedups", path)
    return getattr(importlib.util.module_from_spec(spec), kernel)


def reference(section, count):
    """The largest timestamp delta, or None if the records are invalid."""
    try:
        columns = decode_records_slow(section, count)
    except IndexError, CorruptBatchError:
        return None
    return None if columns.offset_deltas else max(columns.timestamp_deltas or (0,))


def random_records(rng):
    """A valid section, and its number of records."""
    count = rng.choice([1, 1, 2, 3, 70])
    fields = [None, b"", b"a", b"\x80" * 64, bytes(9000)]
    values, keys = (rng.choices(fields, [20, 20, 20, 5, 1], k=count) for _ in range(2))
    deltas = rng.choices([0, -1, 70, -(1 << 62), (1 << 62) - 1], k=count)
    headers = rng.choices([None, ["h", b"v"], ["", None] * 2], k=count)
    return encode_records(values, keys, deltas, headers), count


def restored_in_python(stored, start):
    pieces = []
    stop = restore_record_batches(stored, start, pieces)
    return b"".join(pieces), stop


def as_stored_batch(data):
    """Give any bytes the length and the magic of a stored Kafka batch."""
    return data[:20] + len(data).to_bytes(4) + b"\2" + data[25:]


def random_batch(rng):
    count = rng.choice([1, 2, 5])
    return kafka.encode_record_batch(
        [bytes(rng.randrange(80)) for _ in range(count)],
        base_timestamp_ms=rng.getrandbits(41),
        timestamp_deltas=[rng.randrange(200) for _ in range(count)],
        codec=rng.choice([0, 0, 3]),
        flags=rng.randrange(2),
        producer=ProducerStamp(rng.getrandbits(62), rng.randrange(-1, 999), rng.getrandbits(31)),
    )


def random_native_batch(rng):
    """A batch with any of the columns, and with every width of msgpack's lengths and numbers."""
    count = rng.choice([1, 1, 2, 3, 20])
    fields = [None, b"", b"a", b"\x80" * 64, bytes(300), bytes(70_000)]
    values, keys = (rng.choices(fields, [50, 50, 50, 20, 10, 1], k=count) for _ in range(2))
    edges = [sign * (1 << bits) for bits in (0, 5, 6, 7, 8, 15, 16, 31, 32, 62) for sign in (1, -1)]
    names = [None, [], ["h", b"v"], ["", None] * 9, ["n" * 40, b""], ["n" * 300, None]]
    batch = encode_batch(
        values,
        rng.choice([keys, None]),
        base_timestamp_ms=rng.getrandbits(41),
        timestamp_deltas=rng.choice([rng.choices([0, *edges], k=count), None]),
        flat_headers=rng.choice([rng.choices(names, k=count), None]),
        offset_deltas=rng.choice([[0, *sorted(rng.sample(range(1, 2**31), count - 1))], None]),
        flags=rng.choice([0, 1, 4, 5]),
        producer=ProducerStamp(rng.getrandbits(62), rng.randrange(-1, 999), rng.getrandbits(31)),
        base_offset=rng.getrandbits(62),
    )
    kept = rng.choices([False, True], k=count)
    return thin_batch(decode_columns(batch), kept) if any(kept) and rng.random() < 0.3 else batch


def compare_translation(translate, stored, budget=2**40):
    """Check the kernel against the Python decoder and encoder; return where it stops."""
    found, stop, left = translate(crc32c, stored, 0, budget, 7)
    at, expected = 0, b""
    while at < stop:
        assert budget > 0
        columns = decode_columns(stored[at:], verify=False)
        header = columns.header
        expected += build_record_batch(kafka_header(header), encode_section(columns))
        at, budget = at + header.length, budget - header.columns_length - 7 * header.record_count
    assert (found, stop, left) == (expected, at, budget)
    return stop


def random_request(rng, *, has_ids):
    """A produce request's frame, and the position of its topics."""
    topics = []
    for name in rng.sample(["a", "é", "t" * 130], rng.randrange(4)):
        rows = [produce.PartitionProduceData(p, rng.randbytes(rng.randrange(140))) for p in (-1, 7)]
        topics.append(produce.TopicProduceData(name, rng.randbytes(16), tuple(rows)))
    request = produce.ProduceRequest(None, -1, 1, tuple(topics))
    frame = kafka.encode_request(request, 13 if has_ids else 9, 5)[4:]
    return frame, kafka.ProduceCodec(frame)._topics_at


def random_fetch(rng):
    """A fetch request's body, and the other arguments of ``split_fetch``."""
    at, version, row_bytes = rng.choice([(17, 4, 16), (25, 11, 28), (25, 12, 33), (21, 16, 33)])
    rows = tuple(map(fetch.FetchPartition, range(rng.choice([1, 2, 3, 130]))))
    names = rng.sample(["a", "é", "t" * 130], rng.randrange(4))
    topics = tuple(fetch.FetchTopic(name, rng.randbytes(16), rows) for name in names)
    body = kafka.encode_message(fetch.FetchRequest(topics=topics), version)
    return body, at, version, row_bytes, len(topics) * (len(rows) + 1)


def with_valid_crc(batch):
    return batch[:17] + crc32c(batch[21:]).to_bytes(4) + batch[21:]


def compare_wrapping(wrap, batch):
    """Check the kernel against its twin and the general decoder; return whether it accepts."""
    tools = crc32c, xxh3_64_intdigest, BatchHeader._make
    for check_inside in (False, True):
        found, twin = (
            wrap(*tools, batch, check_inside, 9999),
            wrap_regular(*tools, bytes(batch), check_inside, 9999),
        )
        assert found in (None, twin)
        if twin:
            inside = check_inside and not twin[0].codec
            _, stored = kafka.wrap_produced_batch(bytes(batch), check_inside=inside)
            assert twin == (read_batch_header(stored), stored)
    return found is not None


def compare_requests(split, join, frame, *arguments):
    """Check both kernels against their twins; return whether they accept the request."""
    try:
        batches, outline = split(frame, *arguments)
    except ValueError:
        return False
    assert ([(*e[:2], bytes(e[2])) for e in batches], outline) == split_produce(
        bytes(frame), *arguments
    )
    results = [(0, None, partition << 32, -1, len(batch)) for _, partition, batch in batches]
    for layout in ((18, b"", b"end"), (26, b"\1\0\0", b"")):
        assert join(outline, results, *layout) == join_produced(outline, results, *layout)
    return True


def compare_rows(convert_rows, rng):
    """Decode possibly damaged rows with and without the kernel; return whether they are valid."""
    edges = [
        sign * (1 << bits) - less for bits in (0, 16, 31, 63) for sign in (1, -1) for less in (0, 1)
    ]
    others = [None, True, 1.0, "", b"", {}, [], [0], [[1, 2, 3, [], [4], b"", 5]]]
    rows = [[7, 0, 1, 2, 3, -1, -1, rng.randbytes(3), []] for _ in range(rng.randrange(4))]
    damaged = rng.choice([rows, *rows])
    at = rng.randrange(len(damaged) + 1)
    damaged[at : at + 1] = rng.choices(edges + others, k=rng.choice([0, 1, 1, 1, 2]))

    def decode(kernel):
        try:
            return repr(compiled_decoder(ReplicaFetchResponse, 2, kernel)([0, None, rows]))
        except MismatchError:
            return None

    found = decode(convert_rows)
    assert found == decode(None)
    return found is not None
