"""Beside a later protocol library, broker and client offer only versions that they implement."""

import socket

import pytest

from streambus_broker import EmbeddedBroker
from streambus_client._network.connection import ConnectionCore
from streambus_protocol import (
    APIS,
    ApiKey,
    FetchRequest,
    FrameDecoder,
    FrameFlags,
    HandshakeResponse,
    decode_message,
    encode_frame,
    encode_message,
    supported_ranges,
)

IMPLEMENTED = APIS[ApiKey.FETCH].version_max


@pytest.fixture(autouse=True)
def later_library(monkeypatch):
    later = APIS[ApiKey.FETCH]._replace(version_max=IMPLEMENTED + 1)
    monkeypatch.setitem(APIS, ApiKey.FETCH, later)


def test_the_broker_advertises_its_own_version():
    with EmbeddedBroker() as broker:
        host, _, port = broker.address.rpartition(":")
        with socket.create_connection((host, int(port)), timeout=60) as connection:
            connection.sendall(ConnectionCore(broker.address, "me", None).handshake())
            decoder = FrameDecoder()
            while not (frames := decoder.receive(data := connection.recv(1 << 16))):
                assert data, "the broker closed the connection"
    response = decode_message(HandshakeResponse, frames[0].body, 0)
    assert [x.version_max for x in response.apis if x.api == ApiKey.FETCH] == [IMPLEMENTED]


def test_the_client_sends_its_own_version_to_a_later_broker():
    core = ConnectionCore("here:1", "me", None)
    core.handshake()
    response = HandshakeResponse(0, "", "cluster", 1, "99.0.0", 1 << 24, supported_ranges())
    body = encode_message(response, 0)
    core.receive(encode_frame(ApiKey.HANDSHAKE, 0, FrameFlags.RESPONSE, 1, body))
    _, sent = core.request(FetchRequest(wait_max_ms=0, bytes_min=1, bytes_max=1, partitions=()))
    [frame] = FrameDecoder().receive(sent)
    assert frame.version == IMPLEMENTED
