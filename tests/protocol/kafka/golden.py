"""Regenerate golden.json: ``hatch run kafka:golden``.

It holds a message of every API and version as three foreign codecs encode it: Kafka's own classes,
kio and kafka-python. The messages themselves come from the declarations and one seed.
"""

from __future__ import annotations

import json
import random
import sys
from pathlib import Path

from streambus_protocol import kafka
from tests.protocol.kafka.random_messages import kinds, random_message
from tests.protocol.kafka.reference_codecs import (
    Sample,
    differences,
    run_java,
    run_kafka_python,
    run_kio,
)

GOLDEN = Path(__file__).with_name("golden.json")
SEED = 12


def samples(seed: int) -> list[Sample]:
    """A random message of every API and version, encoded by us."""
    rng = random.Random(seed)
    found = []
    for api, declaration, version in kinds():
        message = random_message(rng, declaration, version)
        found.append(Sample(api, version, message, kafka.encode_message(message, version)))
    return found


def find_mismatches(made: list[Sample]) -> list[str]:
    """Describe where a reference codec decodes or encodes differently from ours."""
    found = []
    for ask in (run_java, run_kio, run_kafka_python):
        for sample, body, fields in ask(made):
            if body != sample.body:
                found.append(f"{ask.__name__}: {sample.name} is {body.hex()}, {sample}")
            if fields is not None:
                wrong = differences(sample.message, fields, sample.version)
                found += [f"{ask.__name__}: {sample.name}: {one}" for one in wrong]
    return found


def main() -> int:
    """Write the file where all agree."""
    made = samples(SEED)
    found = find_mismatches(made)
    if found:
        print("\n".join(found), file=sys.stderr)
        return 1
    rows = [f'"{sample.name}": "{sample.body.hex()}"' for sample in made]
    GOLDEN.write_text("{\n" + ",\n".join(rows) + "\n}\n", encoding="utf-8")
    json.loads(GOLDEN.read_text(encoding="utf-8"))
    print(f"{len(rows)} messages, the same by all")
    return 0


if __name__ == "__main__":
    sys.exit(main())
