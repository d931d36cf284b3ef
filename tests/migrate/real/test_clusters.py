"""Migration of whole clusters: under load, remote and secured, and with a thousand topics."""

from __future__ import annotations

import os
import shutil
import subprocess
from typing import TYPE_CHECKING

import pytest

from tests.migrate.cluster import MigrationRunner
from tests.migrate.real.programs import (
    WAIT_S_MAX,
    call_admin,
    confluent_admin,
    create,
    produce,
    producer_of,
)
from tests.migrate.real.rehearsal import rehearse
from tests.support.kafka import KafkaBroker
from tests.support.line import Line
from tests.support.ports import free_ports
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from pathlib import Path

    from streambus_broker.embedded import EmbeddedBroker

pytestmark = pytest.mark.timeout(900)

_SECURED = """
listeners=PLAINTEXT://127.0.0.1:{{port}},CONTROLLER://127.0.0.1:{{controller}},\\
  SAFE://127.0.0.1:{near}
advertised.listeners=PLAINTEXT://127.0.0.1:{{port}},SAFE://127.0.0.1:{far}
listener.security.protocol.map=CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,SAFE:SASL_SSL
ssl.keystore.type=PEM
ssl.keystore.location={{folder}}/broker.pem
sasl.enabled.mechanisms=PLAIN,SCRAM-SHA-512
listener.name.safe.plain.sasl.jaas.config=\\
  org.apache.kafka.common.security.plain.PlainLoginModule required user_mover="secret";
listener.name.safe.scram-sha-512.sasl.jaas.config=\\
  org.apache.kafka.common.security.scram.ScramLoginModule required;
connections.max.reauth.ms=20000
authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer
super.users=User:ANONYMOUS;User:mover
"""
_CLIENT = """
security.protocol=SASL_SSL
ssl.truststore.location={folder}/broker.pem
sasl.mechanism={mechanism}
sasl.jaas.config=LoginModule required username="mover" password="secret";
"""


def test_kafka_under_load_migrates_and_rolls_back(
    kafka: KafkaBroker, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    rehearse(kafka.address, (kafka.data.parent / "broker.log").read_bytes().splitlines(), 5)


def set_password(address: str, password: bytes) -> None:
    how = confluent_admin.ScramCredentialInfo(confluent_admin.ScramMechanism.SCRAM_SHA_512, 4096)
    change = confluent_admin.UserScramCredentialUpsertion("mover", how, password)
    call_admin(address, "alter_user_scram_credentials", [change])


def test_remote_tls_sasl_source_migrates_until_password_expires(
    version: str, target: EmbeddedBroker, tmp_path: Path
) -> None:
    if not shutil.which("openssl"):
        pytest.skip("there is no openssl on this machine")
    request = "req -x509 -newkey rsa:2048 -nodes -keyout - -subj /CN=kafka -addext"
    pem = subprocess.check_output(["openssl", *request.split(), "subjectAltName=IP:127.0.0.1"])
    (tmp_path / "broker.pem").write_bytes(pem)
    near, far = free_ports(2)
    client = tmp_path / "client.properties"
    move = MigrationRunner(
        tmp_path, f"127.0.0.1:{far}", target.address, "--source-config", str(client)
    )
    with (
        KafkaBroker(tmp_path, _SECURED.format(near=near, far=far), version) as kafka,
        Line(rtt_ms=100, mbit=10) as line,
    ):
        line.proxy(f"127.0.0.1:{near}", far)
        set_password(kafka.address, b"secret")
        rules = [
            confluent_admin.AclBinding("TOPIC", "t", "LITERAL", f"User:{user}", "*", "READ", kind)
            for user, kind in (("shop", "ALLOW"), ("eve", "DENY"))
        ]
        call_admin(kafka.address, "create_acls", rules)
        create(kafka.address, "t")
        for mechanism in ("PLAIN", "SCRAM-SHA-512"):
            client.write_text(_CLIENT.format(folder=tmp_path, mechanism=mechanism))
            produce(kafka.address, "t", [os.urandom(1000)] * 1000)
            move.move()
        assert move.verify()["records"] == 2000
        granted = move.run("acls", "--dry-run", code=7)
        assert "shop" in granted
        assert "review manually" in granted
        assert "SCRAM-SHA-512" in move.run("users", code=7)
        with move.running("copy") as said:
            wait_until(lambda: "; caught up" in said())
            set_password(kafka.address, b"another")
            wait_until(lambda: "invalid credentials" in said())
        move.run("copy", code=4)


def test_thousand_topics_migrate(version: str, target: EmbeddedBroker, tmp_path: Path) -> None:
    names = [f"t{number}" for number in range(1000)]
    with KafkaBroker(tmp_path, "log.index.size.max.bytes=4096", version) as kafka:
        create(kafka.address, *names)
        producer = producer_of(kafka.address)
        for name in names:
            producer.produce(name, name)
        assert producer.flush(WAIT_S_MAX) == 0
        move = MigrationRunner(tmp_path, kafka.address, target.address)
        move.move()
        assert move.run("cutover", "--quiet", "1").count(": 1 records are the same") == 1000
