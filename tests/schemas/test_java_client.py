"""Confluent's client for Java, unchanged, as Apache Flink ships it: ``hatch run kafka:test``."""

from __future__ import annotations

import base64
import json
import subprocess
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from tests.kafka.conftest import ON_REQUEST
from tests.support.kafka import FRUGAL_JVM, KafkaMissingError, jars_of

if TYPE_CHECKING:
    from tests.schemas.conftest import RestClient

FOLDER = Path(__file__).parent / "java"

pytestmark = ON_REQUEST

ANSWERS = {
    "read": "true",
    "fits": "true",
    "reasons": "1",
    "unfit": "error 409",
    "second": "2",
    "id": "2",
    "version": "2",
    "latest": "2",
    "versions": "[1, 2]",
    "subjects": "[java-value]",
    "subjects of id": "[java-value]",
    "schemas": "2",
    "set rule": "FULL",
    "rule": "FULL",
    "mode": "READWRITE",
    "referring": "true",
    "referred to": "[3]",
    "tagged": "2",  # version 2 inherits the tag, and version 3 replaces it
    "JSON": "JSON",
    "PROTOBUF": "PROTOBUF",
    "delete version": "2",
    "delete referred": "error 42206",
    "delete": "[1]",
    "gone": "error 40401",
}


def test_the_calls_of_confluents_java_client_are_understood(rest: RestClient) -> None:
    try:
        jars = jars_of(FOLDER / "pom.xml")
    except KafkaMissingError as missing:
        pytest.skip(str(missing))
    command = ["java", *FRUGAL_JVM, "-cp", f"{jars}/*", str(FOLDER / "Client.java"), rest.url]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=600)
    assert done.returncode == 0, done.stdout + done.stderr
    answers = dict(line.split("=", 1) for line in done.stdout.splitlines())
    record = base64.b64encode(bytes.fromhex(answers.pop("record"))).decode()
    assert answers == ANSWERS
    [decoded] = rest.call("POST", "/decode", {"records": [record]}).body
    assert json.loads(decoded["text"]) == {"id": "from Java"}
