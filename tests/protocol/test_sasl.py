"""SASL mechanisms: RFC test vectors, client against server, and every security check."""

from __future__ import annotations

import base64
import datetime as dt
import hashlib
import hmac
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.x509.oid import NameOID
from hypothesis import given
from hypothesis import strategies as st

from streambus_protocol.sasl import (
    PLUS,
    SCRAM_SHA_256,
    SCRAM_SHA_512,
    SaslError,
    ScramClient,
    ScramKeys,
    ScramServer,
    check_password,
    end_point_of,
    false_keys,
    make_keys,
    read_plain,
    write_plain,
)

SALT = b"0123456789abcdef"
KEYS = {
    mechanism: make_keys(mechanism, "pencil", SALT, 4096)
    for mechanism in (SCRAM_SHA_256, SCRAM_SHA_512)
}
END_POINT = hashlib.sha256(b"certificate").digest()


def server_of(mechanism: str = SCRAM_SHA_256, **rest: Any) -> ScramServer:
    kept = KEYS[mechanism.removesuffix(PLUS)]
    return ScramServer(mechanism, lambda _: kept, "s" * 24, **rest)


def log_in(client: ScramClient, server: ScramServer) -> None:
    """Have the two talk to the end."""
    challenge = server.step(client.first())
    client.check(server.step(client.final(challenge)))


def test_the_vector_of_rfc_7677() -> None:
    salt = base64.b64decode("W22ZaJ0SNY7soEsUEjb6gQ==")
    kept = make_keys(SCRAM_SHA_256, "pencil", salt, 4096)
    server = ScramServer(SCRAM_SHA_256, lambda _: kept, "%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0")
    client = ScramClient(SCRAM_SHA_256, "user", "pencil", "rOprNGfwEbeRWgbNEkqO")
    assert client.first() == b"n,,n=user,r=rOprNGfwEbeRWgbNEkqO"
    challenge = server.step(client.first())
    assert challenge == (
        b"r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096"
    )
    proof = client.final(challenge)
    assert proof.endswith(b",p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=")
    last = server.step(proof)
    assert last == b"v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4="
    client.check(last)
    assert server.is_done
    assert server.user == "user"


@pytest.mark.parametrize("mechanism", [SCRAM_SHA_256, SCRAM_SHA_512])
def test_client_and_server_agree_with_and_without_channel_binding(mechanism: str) -> None:
    for name, end_point in ((mechanism, None), (mechanism + PLUS, END_POINT)):
        server = server_of(name, end_point=end_point)
        log_in(ScramClient(name, "a=b,c", "pencil", "c" * 24, end_point), server)
        assert server.user == "a=b,c"
        with pytest.raises(SaslError, match="name or the password is wrong"):
            client = ScramClient(name, "ann", "pen", "c" * 24, end_point)
            log_in(client, server_of(name, end_point=end_point))


def test_relayed_login_fails_on_another_connection() -> None:
    name = SCRAM_SHA_256 + PLUS
    client = ScramClient(name, "ann", "pencil", "c" * 24, hashlib.sha256(b"other").digest())
    with pytest.raises(SaslError, match="another TLS connection"):
        log_in(client, server_of(name, end_point=END_POINT))


def test_channel_binding_cannot_be_stripped() -> None:
    hidden = ScramClient(SCRAM_SHA_256, "ann", "pencil", "c" * 24).first().replace(b"n,", b"y,", 1)
    with pytest.raises(SaslError, match="hidden"):
        server_of(end_point=END_POINT, offers_binding=True).step(hidden)
    with pytest.raises(SaslError, match="has to be bound"):
        server_of(SCRAM_SHA_256 + PLUS, end_point=END_POINT).step(hidden)
    with pytest.raises(SaslError, match="has to be bound"):
        server_of(SCRAM_SHA_256 + PLUS).step(b"p=tls-server-end-point,,n=a,r=b")


def test_login_cannot_be_replayed() -> None:
    client, server = ScramClient(SCRAM_SHA_256, "ann", "pencil", "c" * 24), server_of()
    recorded = [client.first()]
    recorded.append(client.final(server.step(recorded[0])))
    assert server.step(recorded[1])
    again = ScramServer(SCRAM_SHA_256, lambda _: KEYS[SCRAM_SHA_256], "t" * 24)
    again.step(recorded[0])
    with pytest.raises(SaslError, match="nonce"):
        again.step(recorded[1])


def test_old_librdkafka_versions_authenticate() -> None:
    """Before 2.6.1 they repeat their own nonce in the last message."""
    client, server = ScramClient(SCRAM_SHA_256, "ann", "pencil", "c" * 24), server_of()
    first = client.first()
    challenge = server.step(first)
    said = b"n=ann,r=" + b"c" * 24 + b"," + challenge
    without_proof = b"c=biws,r=" + b"c" * 48 + b"s" * 24
    salted = hashlib.pbkdf2_hmac("sha256", b"pencil", SALT, 4096)
    key = hmac.digest(salted, b"Client Key", "sha256")
    kept = KEYS[SCRAM_SHA_256].stored_key
    signature = hmac.digest(kept, said + b"," + without_proof, "sha256")
    proof = bytes(a ^ b for a, b in zip(key, signature, strict=True))
    assert server.step(without_proof + b",p=" + base64.b64encode(proof))
    assert server.is_done


def test_login_is_limited_to_authenticated_name() -> None:
    with pytest.raises(SaslError, match="authorization identity"):
        server_of().step(b"n,a=admin,n=ann,r=cccc")
    with pytest.raises(SaslError, match="authorization identity"):
        read_plain(b"admin\0ann\0pencil")
    assert read_plain(b"ann\0ann\0pencil") == read_plain(write_plain("ann", "pencil"))


def test_each_message_is_legal_once() -> None:
    client, server = ScramClient(SCRAM_SHA_256, "ann", "pencil", "c" * 24), server_of()
    first = client.first()
    proof = client.final(server.step(first))
    with pytest.raises(SaslError):
        server.step(first)
    with pytest.raises(SaslError, match="after the end"):
        server.step(proof)
    assert not server.is_done


@pytest.mark.parametrize("count", [b"1", b"4095", b"1000001", b"99999999999", b"-1", b"1e9", b""])
def test_client_enforces_iteration_bounds(count: bytes) -> None:
    client = ScramClient(SCRAM_SHA_256, "ann", "pencil", "c" * 24)
    with pytest.raises(SaslError, match="SCRAM iterations"):
        client.final(b"r=" + b"c" * 24 + b"s,s=c2FsdA==,i=" + count)


def test_client_detects_impersonated_broker() -> None:
    client, server = ScramClient(SCRAM_SHA_256, "ann", "pencil", "c" * 24), server_of()
    client.final(server.step(client.first()))
    for pretended in (b"v=", b"v=AAAA", b"e=other-error"):
        with pytest.raises(SaslError):
            client.check(pretended)
    with pytest.raises(SaslError, match="nonce"):
        ScramClient(SCRAM_SHA_256, "a", "b", "c" * 24).final(b"r=other,s=c2FsdA==,i=4096")


def test_unknown_user_gets_stable_plausible_keys() -> None:
    one, again = (false_keys(SCRAM_SHA_256, b"secret", "nobody") for _ in range(2))
    assert one == again != false_keys(SCRAM_SHA_256, b"secret", "none")
    real = make_keys(SCRAM_SHA_256, "x", SALT)
    assert [len(part) for part in (one.salt, one.stored_key)] == [16, len(real.stored_key)]
    assert one.iterations == real.iterations
    assert not check_password(SCRAM_SHA_256, "", one)
    assert check_password(SCRAM_SHA_256, "x", real)


def test_keys_reveal_no_secret() -> None:
    assert repr(KEYS[SCRAM_SHA_256]) == f"{KEYS[SCRAM_SHA_256]}" == "ScramKeys(***)"


# --- hostile messages --------------------------------------------------------------------------

PIECES = st.sampled_from(
    (
        *b"n,, y,, p=tls-server-end-point,, n=ann r= , = c=biws p= AAAA a=ann m=x \0 \xff".split(),
        *(b"c" * 24, b"s" * 24, b"x" * 5000, b"i=4096"),
    )
)


@given(st.lists(st.one_of(PIECES, st.binary(max_size=40)), max_size=12), st.binary(max_size=300))
def test_arbitrary_messages_cause_only_authentication_errors(
    pieces: list[bytes], last: bytes
) -> None:
    hostile = b"".join(pieces)
    for server in (server_of(), server_of(SCRAM_SHA_512 + PLUS, end_point=END_POINT * 2)):
        for message in (hostile, last, hostile):
            try:
                server.step(message)
            except SaslError:
                continue
        assert not server.is_done
    for judge in (read_plain, ScramClient(SCRAM_SHA_256, "a", "b", "c" * 24).check):
        try:
            judge(hostile)
        except SaslError:
            continue


def test_login_with_flipped_bit_is_rejected() -> None:
    """That includes the spare bits of base64, which a lenient decoder ignores."""
    client = ScramClient(SCRAM_SHA_256, "ann", "pencil", "c" * 24)
    right = client.final(server_of().step(client.first()))
    for bit in range(8 * len(right)):
        changed, server = bytearray(right), server_of()
        changed[bit // 8] ^= 1 << bit % 8
        server.step(client.first())
        with pytest.raises(SaslError):
            server.step(bytes(changed))
    server = server_of()
    server.step(client.first())
    assert server.step(right)


@given(st.binary(max_size=200))
def test_invalid_certificate_is_rejected(data: bytes) -> None:
    try:
        found = end_point_of(data)
    except ValueError:
        return
    assert found is None or len(found) in (32, 48, 64)


# --- binding -----------------------------------------------------------------------------------


def certificate_of(key: Any, algorithm: hashes.HashAlgorithm | None) -> bytes:
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "broker")])
    now = dt.datetime(2026, 1, 1, tzinfo=dt.UTC)
    builder = x509.CertificateBuilder().subject_name(name).issuer_name(name).serial_number(7)
    builder = builder.public_key(key.public_key()).not_valid_before(now)
    signed = builder.not_valid_after(now + dt.timedelta(days=1)).sign(key, algorithm)  # type: ignore[arg-type]  # None for Ed25519
    return signed.public_bytes(serialization.Encoding.DER)


def test_the_binding_hashes_the_certificate_as_its_signature_does() -> None:
    elliptic = ec.generate_private_key(ec.SECP256R1())
    modulus = rsa.generate_private_key(65537, 2048)
    for key in (elliptic, modulus):
        for algorithm in (hashes.SHA256(), hashes.SHA384(), hashes.SHA512()):
            der = certificate_of(key, algorithm)
            assert end_point_of(der) == hashlib.new(algorithm.name, der).digest()
    assert end_point_of(certificate_of(ed25519.Ed25519PrivateKey.generate(), None)) is None


def test_keys_round_trip_as_tuple() -> None:
    assert ScramKeys._make(tuple(KEYS[SCRAM_SHA_256])) == KEYS[SCRAM_SHA_256]
