"""Reference codecs of the Kafka protocol, used to check our encoding.

Each codec decodes a body and encodes it again. Kafka's own classes and kafka-python also report the
fields by name, so swapped fields are detected even if both are numbers.
"""

from __future__ import annotations

import base64
import json
import re
import subprocess
import uuid
from importlib import import_module
from io import BytesIO
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from streambus_protocol.kafka._declarations import Field, fields_of
from tests.support.kafka import jars

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from streambus_protocol import kafka

_PROGRAM = Path(__file__).with_name("Referee.java")
_WORD = re.compile(r"_(.)")
_RENAMED = {"partitionIndex": "index", "partitionCount": "count"}


class Sample(NamedTuple):
    """A message of one version with its body as we encode it."""

    api: kafka.Api
    version: int
    message: tuple[Any, ...]
    body: bytes

    @property
    def name(self) -> str:
        """For the output of a failed test."""
        return f"{type(self.message).__name__} {self.version}"

    @property
    def is_request(self) -> bool:
        """Whether it is a request."""
        return type(self.message) is self.api.request


class CodecResult(NamedTuple):
    """A reference codec's result: the encoded body, and the fields if it reports them."""

    sample: Sample
    body: bytes
    fields: dict[str, Any] | None


def run_java(samples: Iterable[Sample]) -> Iterator[CodecResult]:
    """Ask Kafka's own classes, in one process for all samples.

    Raises:
        KafkaMissingError: there is no Kafka to be had here.
    """
    samples = list(samples)
    lines = [
        f"{one.api.key} {one.version} {'request' if one.is_request else 'response'} "
        f"{one.body.hex()}\n"
        for one in samples
    ]
    done = subprocess.run(
        ["java", "-XX:TieredStopAtLevel=1", "-cp", f"{jars()}/*", str(_PROGRAM)],
        input="".join(lines),
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr[-2000:]
    for sample, answer in zip(samples, done.stdout.splitlines(), strict=True):
        body, _, fields = answer.partition(" ")
        yield CodecResult(sample, bytes.fromhex(body), json.loads(fields))


def run_kio(samples: Iterable[Sample]) -> Iterator[CodecResult]:
    """Run the samples through kio, skipping APIs and versions that it does not support."""
    index, serial = import_module("kio.index"), import_module("kio.serial")
    for sample in samples:
        load = index.load_request_schema if sample.is_request else index.load_response_schema
        try:
            schema = load(sample.api.key, sample.version)
        except index.UnknownEntity, index.UnknownAPIKey:
            continue
        value, _ = serial.entity_reader(schema)(sample.body, 0)
        out = BytesIO()
        serial.entity_writer(schema)(out, value)
        yield CodecResult(sample, out.getvalue(), None)


def run_kafka_python(samples: Iterable[Sample]) -> Iterator[CodecResult]:
    """Run the samples through kafka-python, skipping those that it does not support."""
    modules = [
        import_module(f"kafka.protocol.{name}")
        for name in ("admin", "consumer", "metadata", "producer", "sasl")
    ]
    for sample in samples:
        name = type(sample.message).__name__
        known = next((getattr(one, name) for one in modules if hasattr(one, name)), None)
        if known is None or sample.version > known.max_version:
            continue
        if name == "ApiVersionsResponse" and sample.message[0]:
            continue  # kafka-python decodes every error response as version 0
        value = known.decode(sample.body, version=sample.version)
        value._header = None
        yield CodecResult(sample, value.encode(version=sample.version), None)


def differences(message: tuple[Any, ...], fields: dict[str, Any], version: int) -> Iterator[str]:
    """Compare a message with the fields that Kafka's classes found, by their names there."""
    for field, value in zip(fields_of(type(message), version), message, strict=True):
        if not field.is_present or field.kind == "records":
            continue
        name = _WORD.sub(lambda match: match[1].upper(), field.name)
        if name not in fields:
            name = _RENAMED.get(name, name)
        if name not in fields:
            if field.tag is None or value != field.default:
                yield f"{name} is missing"
        elif not _is_equal(field, value, fields[name], version):
            yield f"{name}: {value!r} is {fields[name]!r} there"


def _is_equal(field: Field, ours: Any, theirs: Any, version: int) -> bool:
    if ours is None or theirs is None:
        return ours is theirs
    if field.is_array:
        inner = field._replace(is_array=False)
        return len(ours) == len(theirs) and all(
            _is_equal(inner, one, other, version) for one, other in zip(ours, theirs, strict=True)
        )
    if not isinstance(field.kind, str):
        return not list(differences(ours, theirs, version))
    if field.kind == "uuid":
        return bool(uuid.UUID(bytes=ours).bytes == base64.urlsafe_b64decode(theirs + "=="))
    if field.kind == "bytes":
        return bool(ours == base64.b64decode(theirs))
    return bool(ours == theirs)
