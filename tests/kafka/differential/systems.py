"""One Kafka broker and one StreamBus broker, both with authorization."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, NamedTuple

from streambus_broker.demo.server import ServerProcess
from streambus_protocol.kafka.messages.sasl_authenticate import SaslAuthenticateRequest
from streambus_protocol.kafka.messages.sasl_handshake import SaslHandshakeRequest
from streambus_protocol.sasl import PLAIN, write_plain
from tests.broker.secured import Certificates
from tests.support.kafka import KafkaBroker
from tests.support.kafka_client import KafkaClient
from tests.support.ports import free_ports

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

ADMIN, USER = "admin", "ann"
_KAFKA_SETTINGS = """
listener.security.protocol.map=CONTROLLER:PLAINTEXT,PLAINTEXT:SASL_PLAINTEXT
inter.broker.listener.name=PLAINTEXT
sasl.enabled.mechanisms=PLAIN
sasl.mechanism.inter.broker.protocol=PLAIN
listener.name.plaintext.plain.sasl.jaas.config=\\
  org.apache.kafka.common.security.plain.PlainLoginModule required \\
  username="admin" password="secret" user_admin="secret" user_ann="secret";
authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer
super.users=User:ANONYMOUS;User:admin
auto.create.topics.enable=false
controller.quorum.append.linger.ms=1
group.consumer.assignment.interval.ms=0
group.consumer.assignor.offload.enable=false
group.share.assignment.interval.ms=0
group.share.assignor.offload.enable=false
log.initial.task.delay.ms=86400000
"""


class System(NamedTuple):
    """A running broker.

    Attributes:
        connect: Opens a connection as `ADMIN` or `USER`.
        applies_changes_late: Whether it acknowledges a metadata change before applying it.
    """

    connect: Callable[[str], KafkaClient]
    applies_changes_late: bool


def log_in(address: str, user: str) -> KafkaClient:
    client = KafkaClient(address)
    client.ask(SaslHandshakeRequest(PLAIN), 1)
    assert client.ask(SaslAuthenticateRequest(write_plain(user, "secret")), 2).error_code == 0
    return client


@contextmanager
def apache_kafka(folder: Path) -> Iterator[System]:
    with KafkaBroker(folder, _KAFKA_SETTINGS) as broker:
        yield System(lambda user: log_in(broker.address, user), applies_changes_late=True)


@contextmanager
def streambus(folder: Path) -> Iterator[System]:
    certificates = Certificates(folder)
    contexts = {user: certificates.user(user).context() for user in (ADMIN, USER)}
    address = f"127.0.0.1:{free_ports(1)[0]}"
    flags = ("--kafka-listen", address, "--security", certificates.broker(1))
    server = ServerProcess(str(folder), flags=(*flags, "--retention-check-ms", "3600000"))
    server.start()
    try:
        yield System(lambda user: KafkaClient(address, contexts[user]), applies_changes_late=False)
    finally:
        server.stop()
