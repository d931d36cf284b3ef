"""``hatch run bench kafka``: the Kafka protocol codec compared with kio and kafka-python.

All three read and write the same bytes in the same run, in turns. A figure is the fastest of many
short loops: other programs on the machine can only slow a loop down. Kafka's own bytes are read,
and written back as they were; different output is an error.
"""

from __future__ import annotations

import argparse
import timeit
from dataclasses import replace
from importlib import import_module
from importlib.util import find_spec
from io import BytesIO
from typing import TYPE_CHECKING, Any

from bench.report import Report, Row, at_most, compare, interleave
from streambus_protocol import encode_batch, kafka
from streambus_protocol.kafka.messages.fetch import (
    FetchableTopicResponse,
    FetchResponse,
    PartitionData,
)
from streambus_protocol.kafka.messages.produce import (
    PartitionProduceData,
    ProduceRequest,
    TopicProduceData,
)

if TYPE_CHECKING:
    from collections.abc import Callable

OURS = "StreamBus"
_LOOPS = 100
_NOW_MS = 1_700_000_000_000


def per_call(function: Callable[[], Any], loops: int = _LOOPS) -> Callable[[], float]:
    """Measure a function: microseconds a call, the best of many loops."""

    def measure() -> float:
        return min(timeit.repeat(function, number=loops, repeat=50)) / loops * 1e6

    return measure


def messages(batch: bytes) -> dict[str, dict[str, Callable[[], Any]]]:
    """Reading a Produce 9 request and writing a Fetch 12 response, header not included."""
    partition = PartitionProduceData(0, batch)
    request = ProduceRequest(
        acks=-1, timeout_ms=30_000, topic_data=(TopicProduceData("orders", b"", (partition,)),)
    )
    fetched = PartitionData(0, 0, 10, 10, 0, aborted_transactions=None, records=batch)
    response = FetchResponse(responses=(FetchableTopicResponse("orders", b"", (fetched,)),))
    produced = kafka.encode_message(request, 9)
    answered = kafka.encode_message(response, 12)
    read: dict[str, Callable[[], Any]] = {
        OURS: lambda: kafka.decode_message(ProduceRequest, produced, 9)
    }
    write: dict[str, Callable[[], Any]] = {OURS: lambda: kafka.encode_message(response, 12)}
    if find_spec("kio"):
        serial = import_module("kio.serial")
        kio_request = import_module("kio.schema.produce.v9.request").ProduceRequest
        kio_response = import_module("kio.schema.fetch.v12.response").FetchResponse
        reader, writer = serial.entity_reader(kio_request), serial.entity_writer(kio_response)
        value, _ = serial.entity_reader(kio_response)(answered, 0)

        def kio_write() -> bytes:
            out = BytesIO()
            writer(out, value)
            return out.getvalue()

        read["kio"] = lambda: reader(produced, 0)
        write["kio"] = kio_write
    if find_spec("kafka"):
        python_request = import_module("kafka.protocol.producer").ProduceRequest
        python_response = import_module("kafka.protocol.consumer").FetchResponse
        known = python_response.decode(answered, version=12)
        known._header = None
        read["kafka-python"] = lambda: python_request.decode(produced, version=9)
        write["kafka-python"] = lambda: known.encode(version=12)
    for name, function in write.items():
        assert function() == answered, f"{name} writes other bytes"
    return {"decode a Produce v9 request": read, "encode a Fetch v12 response": write}


def records(count: int, key_bytes: int) -> dict[str, dict[str, Callable[[], Any]]]:
    """Whole batches, from columns or records to bytes with a checksum and back."""
    values: list[bytes | None] = [b"x" * 100] * count
    keys: list[bytes | None] | None = [b"k" * key_bytes] * count if key_bytes else None
    batch = kafka.encode_record_batch(values, keys, base_timestamp_ms=_NOW_MS)
    assert kafka.decode_record_batch(batch).values == values
    read: dict[str, Callable[[], Any]] = {OURS: lambda: kafka.decode_record_batch(batch)}
    write: dict[str, Callable[[], Any]] = {
        OURS: lambda: kafka.encode_record_batch(values, keys, base_timestamp_ms=_NOW_MS)
    }
    if find_spec("kafka"):
        module = import_module("kafka.record.memory_records")
        key = keys[0] if keys else None

        def python_write() -> bytes:
            builder = module.MemoryRecordsBuilder(2, 0, 1 << 30)
            for value in values:
                builder.append(_NOW_MS, key, value, ())
            builder.close()
            return bytes(builder.buffer())

        def python_read() -> list[Any]:
            found = module.MemoryRecords(batch).next_batch()
            assert found.validate_crc()
            return list(found)

        assert kafka.decode_record_batch(python_write()).values == values
        read["kafka-python"], write["kafka-python"] = python_read, python_write
    suffix = f"{count:,} records of 100 bytes" + (f", keys of {key_bytes}" if key_bytes else "")
    return {f"decode a batch: {suffix}": read, f"encode a batch: {suffix}": write}


def storage_cases() -> dict[str, dict[str, Callable[[], Any]]]:
    """Time a broker's work on a batch of 1,000 records: storing, serving, translating."""
    values: list[bytes | None] = [b"x" * 100] * 1000
    batch = kafka.encode_record_batch(values, base_timestamp_ms=_NOW_MS)
    native = encode_batch(values, base_timestamp_ms=_NOW_MS)
    kept = kafka.wrap_record_batch(batch)
    unwrap = kafka.unwrap_record_batch
    return {
        "store a Kafka batch": {OURS: lambda: kafka.wrap_record_batch(batch)},
        "serve a stored Kafka batch": {OURS: lambda: unwrap(kept, verify=False)},
        "convert a native batch to Kafka's format": {OURS: lambda: unwrap(native, verify=False)},
    }


def rows(
    functions: dict[str, dict[str, Callable[[], Any]]],
    repeats: int,
    loops: int,
    targets: list[float],
) -> list[Row]:
    """Measure each group of contenders in turns; the target applies to the first comparison."""
    found = []
    for (what, contenders), limit in zip(functions.items(), targets, strict=True):
        measured = {name: per_call(one, loops) for name, one in contenders.items()}
        samples = interleave(measured, repeats=repeats, warm_up=True)
        others = [name for name in samples if name != OURS]
        group = [compare(what, samples, "µs", ours=OURS, baseline=name) for name in others]
        if not group:
            group = [Row(what, samples[OURS].median, "µs", sample=samples[OURS])]
        found += [replace(group[0], target=at_most(limit)), *group[1:]]
    return found


def main(arguments: list[str]) -> int:
    """Run the suite; returns an exit code."""
    parser = argparse.ArgumentParser(prog="hatch run bench kafka", description=__doc__)
    parser.add_argument("--repeats", type=int, default=5, help="rounds of each measurement")
    parser.add_argument("--strict", action="store_true", help="exit 1 if a target is missed")
    parser.add_argument("--record", action="store_true", help="save the results for the README")
    options = parser.parse_args(arguments)
    report = Report("kafka", title="Kafka's protocol", options={"repeats": options.repeats})
    small = kafka.encode_record_batch([b"x" * 30], base_timestamp_ms=_NOW_MS)
    report.add(*rows(messages(small), options.repeats, _LOOPS, [3.6, 2.6]))
    report.add(*rows(records(1000, 0), options.repeats, 2, [1650, 570]))
    report.add(*rows(records(1000, 8), options.repeats, 2, [1970, 750]))
    report.add(*rows(storage_cases(), options.repeats, 5, [20, 20, 750]))
    return report.finish(save=options.record, strict=options.strict)
