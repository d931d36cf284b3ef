"""Every API that is served to Kafka's clients, called with no grant and with all of them."""

from __future__ import annotations

import re
import typing
from typing import TYPE_CHECKING, Annotated, Any

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_broker.kafka.table import SUPPORTED_APIS
from streambus_client import Admin
from streambus_protocol import kafka
from streambus_protocol.kafka import KafkaErrorCode
from streambus_protocol.kafka.errors import InvalidKafkaMessageError
from streambus_protocol.kafka.messages.describe_cluster import DescribeClusterRequest
from tests.broker.conftest import config_for
from tests.broker.secured import Certificates
from tests.support.kafka_client import KafkaClient
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from collections.abc import Iterator

SECRET = "secret"
OPEN = {
    "kafka_describe_cluster": "it names the brokers, which every client needs",
    "kafka_list_groups": "it lists what the caller may see",
    "kafka_list_transactions": "it lists what the caller may see",
    "kafka_list_config_resources": "it lists what the caller may see",
    "kafka_sasl_authenticate": "it is the login",
}
"""The requests that every authenticated user may make, with reasons."""
DENIED = {
    KafkaErrorCode.TOPIC_AUTHORIZATION_FAILED,
    KafkaErrorCode.GROUP_AUTHORIZATION_FAILED,
    KafkaErrorCode.CLUSTER_AUTHORIZATION_FAILED,
    KafkaErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED,
    KafkaErrorCode.UNKNOWN_TOPIC_ID,  # a caller does not learn whether an id exists
}
NUMBERS = {"acks": -1, "max_wait_ms": 0, "timeout_ms": 1000, "partition_max_bytes": 1000}


class Callers(typing.NamedTuple):
    """A broker with a topic that only its administrator knows."""

    address: str
    root: Any
    bob: Any
    topic_id: bytes


@pytest.fixture(scope="module")
def callers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callers]:
    certificates = Certificates(tmp_path_factory.mktemp("certificates"))
    config = config_for(
        tmp_path_factory.mktemp("data"), security=certificates.broker(1), kafka_listen="127.0.0.1:0"
    )
    root, bob = certificates.user("admin"), certificates.user("bob")
    with EmbeddedBroker(config) as broker, Admin(broker.address, security=root) as admin:
        admin.create_topic(SECRET)
        running = broker.broker
        assert running is not None
        assert broker.kafka_address is not None
        wait_until(lambda: SECRET in running.node.state.topics)
        topic_id = running.node.state.topics[SECRET].topic_id
        yield Callers(broker.kafka_address, root.context(), bob.context(), topic_id)


def filled(kind: Any, topic_id: bytes, name: str = "") -> Any:
    """A value of a type, with one item in each list, about the secret topic and a secret group."""
    if typing.get_origin(kind) is Annotated:
        return filled(typing.get_args(kind)[0], topic_id, name)
    arguments = typing.get_args(kind)
    if typing.get_origin(kind) is tuple:
        return (filled(arguments[0], topic_id, name),)
    if arguments and type(None) in arguments:
        return filled(arguments[0], topic_id, name)
    if hasattr(kind, "_fields"):
        hints = typing.get_type_hints(kind, include_extras=True)
        return kind(*(filled(hints[each], topic_id, each) for each in kind._fields))
    if kind is str:
        return SECRET
    if kind is bool:
        return False
    if kind in (bytes, memoryview):
        return topic_id if name == "topic_id" else b""
    if kind is float:
        return 0.0
    if name == "resource_type":
        return 2
    return NUMBERS.get(name, 0)


def in_version(request: Any, version: int) -> Any:
    """Omit the fields that this version of the request does not support."""
    while True:
        try:
            kafka.encode_request(request, version, 1, "streambus")
        except InvalidKafkaMessageError as error:
            field = re.split(r"[.\]]", str(error.field))[-1]
            request = without(request, field)
        else:
            return request


def without(value: Any, field: str) -> Any:
    """Give a field its default, wherever it is."""
    if not isinstance(value, tuple):
        return value
    if not hasattr(value, "_fields"):
        return tuple(without(each, field) for each in value)
    default = value._field_defaults  # type: ignore[attr-defined]  # a NamedTuple's
    kept = {
        name: default[name] if name == field else without(getattr(value, name), field)
        for name in value._fields
    }
    return type(value)(**kept)


def codes_of(value: Any) -> set[int]:
    """Every error code in a response."""
    if isinstance(value, tuple):
        found = set().union(*map(codes_of, value)) if value else set()
        for name in getattr(value, "_fields", ()):
            if name.endswith("error_code"):
                found.add(int(getattr(value, name)))
        return found
    return set()


@pytest.mark.parametrize("served", SUPPORTED_APIS.values(), ids=lambda served: served.name)
def test_each_api_is_refused_without_a_grant(callers: Callers, served: Any) -> None:
    request_type = kafka.APIS[served.key].request
    for version in {served.version_min, served.version_max}:
        request = filled(request_type, callers.topic_id)
        if "transactional_id" in request._fields:
            request = request._replace(transactional_id=None)
        request = in_version(request, version)
        with KafkaClient(callers.address, callers.bob) as client:
            if served.name == "kafka_sasl_authenticate":
                continue
            answer = client.ask(request, version)
        codes = codes_of(answer)
        if served.name in OPEN:
            assert not codes & DENIED
        elif served.name == "kafka_describe_log_dirs" and version < 3:
            assert not answer.results, "these versions have no word for a refusal"
        else:
            assert codes & DENIED, (version, codes)
        with KafkaClient(callers.address, callers.root) as client:
            codes = codes_of(client.ask(request, version))
            assert not codes & DENIED, "the administrator may"


def test_callers_learn_their_own_operations(callers: Callers) -> None:
    request = DescribeClusterRequest(include_cluster_authorized_operations=True)
    for caller, count in ((callers.root, 7), (callers.bob, 0)):
        with KafkaClient(callers.address, caller) as client:
            assert client.ask(request, 1).cluster_authorized_operations.bit_count() == count
