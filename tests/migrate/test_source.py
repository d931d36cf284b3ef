"""Filtering a fetch for committed records, and logging in to the source."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, Mock, patch

import pytest

from streambus_broker.security.authority import Authority
from streambus_migrate.errors import AccessError, SourceLoginError
from streambus_migrate.source.access import access_of, read_security_config
from streambus_migrate.source.committed import filter_committed
from streambus_migrate.source.connection import KafkaConnection
from streambus_protocol import BatchFlags, ProducerStamp, kafka
from tests.protocol.kafka.test_records import old_message

pytest.importorskip("crc32c", reason="the extra 'kafka' is not installed")

T, C = BatchFlags.TRANSACTIONAL, BatchFlags.TRANSACTIONAL | BatchFlags.CONTROL


def batch(offset: int, count: int, producer: int = -1, flags: int = 0) -> bytes:
    return kafka.encode_record_batch(
        [b"%d" % (offset + each) for each in range(count)],
        base_timestamp_ms=1,
        base_offset=offset,
        leader_epoch=offset // 10,
        producer=ProducerStamp(producer, 0, 0) if producer >= 0 else ProducerStamp(-1, -1, -1),
        flags=flags,
    )


def values(found: list[bytes | memoryview]) -> list[bytes | None]:
    return [value for one in found for value in kafka.decode_record_batch(one).values]


def test_aborted_records_and_markers_are_left_out() -> None:
    records = b"".join(
        (
            batch(0, 2, 7, T), batch(2, 1, 8, T), batch(3, 1), batch(4, 1, 7, C),  # 7 aborts
            batch(5, 1, 7, T), batch(6, 1, 8, C), batch(7, 1, 7, C),  # both commit
            batch(8, 1, 9, T),  # is open
        )
    )  # fmt: skip
    found = filter_committed(records, [(7, 0)], 0, 8)
    assert values(found.batches) == [b"2", b"3", b"5"]
    assert (found.next_offset, found.leader_epoch) == (8, 0)


def test_a_fetch_within_a_batch_gives_the_rest_of_it() -> None:
    found = filter_committed(batch(10, 5) + batch(15, 2)[:-1], [], 13, 100)
    assert values(found.batches) == [b"13", b"14"]
    assert kafka.read_record_batch_header(found.batches[0]).base_offset == 13
    assert found.next_offset == 15


def test_old_messages_become_batches() -> None:
    old = old_message(0, 5, b"a") + old_message(1, 6, None, time_ms=9) + old_message(1, 9, b"c")
    found = filter_committed(old + batch(10, 1), [], 6, 100)
    assert values(found.batches) == [None, b"c", b"10"]
    opened = [kafka.decode_record_batch(each) for each in found.batches]
    assert [list(each.offsets) for each in opened] == [[6], [9], [10]]
    assert [list(each.timestamps_ms) for each in opened] == [[9], [7], [1]]


# The example of RFC 7677, section 3.
NONCE = b"r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0"
SIGNATURE = b"v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4="


def log_in(iterations: int, signature: bytes) -> list[bytes]:
    """Authenticate against scripted responses, and return the client's SCRAM messages."""
    responses = [b"", NONCE + b",s=W22ZaJ0SNY7soEsUEjb6gQ==,i=%d" % iterations, signature]
    ask = AsyncMock(side_effect=[Mock(error_code=0, auth_bytes=each) for each in responses])
    connection = KafkaConnection("source", Mock(), Mock())
    access = Mock(mechanism="SCRAM-SHA-256", user="user", password="pencil")
    with (
        patch.object(connection, "request", ask),
        patch("secrets.token_urlsafe", return_value="rOprNGfwEbeRWgbNEkqO"),
    ):
        asyncio.run(connection._log_in(access))
    return [call.args[0].auth_bytes for call in ask.call_args_list[1:]]


def test_scram_matches_the_rfc() -> None:
    assert log_in(4096, SIGNATURE) == [
        b"n,,n=user,r=rOprNGfwEbeRWgbNEkqO",
        b"c=biws," + NONCE + b",p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=",
    ]


def test_too_few_scram_iterations_are_refused() -> None:
    with pytest.raises(SourceLoginError, match="4095"):
        log_in(4095, SIGNATURE)


def test_a_server_that_does_not_know_the_password_is_refused() -> None:
    with pytest.raises(SourceLoginError):
        log_in(4096, b"v=AAAA")


def test_connection_properties_are_parsed_like_kafka_tools() -> None:
    module = "org.apache.kafka.common.security.scram.ScramLoginModule"
    given = {
        "security.protocol": "SASL_SSL",
        "sasl.mechanism": "SCRAM-SHA-512",
        "sasl.jaas.config": f'{module} required username="me" password="a\\"b;c";',
        "ssl.truststore.location": "/etc/ca.pem",
        "ssl.truststore.type": "PEM",
    }
    access = access_of(given)
    assert (access.tls, access.user, access.password) == (True, "me", 'a"b;c')
    assert "c" not in repr(access).partition("user=")[2]
    with pytest.raises(AccessError, match="export it as PEM"):
        access_of(given | {"ssl.truststore.type": "JKS"})
    with pytest.raises(AccessError, match="GSSAPI is not supported"):
        access_of({"security.protocol": "SASL_SSL"})


@pytest.mark.parametrize(
    ("login", "password"),
    [
        ("sasl.mechanism=PLAIN\nsasl.jaas.config=M required username=me password=tea;", "tea"),
        (
            (
                "sasl.mechanism: PLAIN\r\nsasl.jaas.config=M required \\\r\n username='me'"
                ' password = "username=x //;" /* password="old" */;'
            ),
            "username=x //;",
        ),
        ("sasl.mechanisms=PLAIN\nsasl.username=me\nsasl.password=ü\\u=#\\\n", "ü\\u=#\\"),
    ],
)
def test_login_files_of_java_and_librdkafka_are_read(tmp_path, login, password):
    path = tmp_path / "client.properties"
    path.write_bytes(f"security.protocol=sasl_ssl\n{login}".encode())
    access = read_security_config(str(path))
    assert (access.mechanism, access.user, access.password) == ("PLAIN", "me", password)


def test_a_malformed_login_is_refused_without_showing_it():
    given = {"security.protocol": "SASL_SSL", "sasl.mechanism": "PLAIN"}
    with pytest.raises(AccessError, match="malformed") as raised:
        access_of(given | {"sasl.jaas.config": 'M required username=me password="tea;'})
    assert "tea" not in str(raised.value)


def test_certificates_are_read_inline_and_from_separate_files(tmp_path):
    authority = Authority.create()
    pair = authority.issue("user", "me")
    inline, files = {"security.protocol": "SSL"}, {"security.protocol": "SSL"}
    for java, librdkafka, pem in (
        ("ssl.truststore.certificates", "ssl.ca.location", authority.trusted),
        ("ssl.keystore.certificate.chain", "ssl.certificate.location", pair.certificate),
        ("ssl.keystore.key", "ssl.key.location", pair.key),
    ):
        inline[java], files[librdkafka] = pem.decode().replace("\n", " "), f"{tmp_path}/{java}"
        (tmp_path / java).write_bytes(pem)
    for given in (inline, files):
        assert len(access_of(given).ssl_context().get_ca_certs()) == 1
        given.popitem()
        with pytest.raises(AccessError, match="cannot be used"):
            access_of(given).ssl_context()
