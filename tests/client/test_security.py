"""Certificates, keys and contexts in every form, and the permissions of a replay."""

import dataclasses
import os
import shutil
import ssl
import subprocess
import textwrap
import traceback

import anyio
import pytest
from cryptography.hazmat.primitives import serialization as keys

from streambus_broker import EmbeddedBroker
from streambus_client import Admin, AsyncAdmin, Producer, Security, TopicPartition
from streambus_client.errors import CertificateRefusedError, InvalidArgumentError, NotAllowedError
from tests.broker.secured import Certificates
from tests.client.admin.test_replay import letter_headers


@pytest.fixture(scope="module")
def certificates(tmp_path_factory):
    return Certificates(tmp_path_factory.mktemp("certificates"))


@pytest.fixture(scope="module")
def broker(certificates):
    with EmbeddedBroker(security=certificates.broker(1), http="127.0.0.1:0") as running:
        yield running


@pytest.fixture(scope="module")
def files(certificates):
    security = certificates.user("admin")
    return security.authority, security.certificate, security.key


def assert_connects(broker, security):
    with Admin(broker.address, security=security) as admin:
        assert admin.create_topic("t", validate_only=True)


def encrypted(path, form=keys.PrivateFormat.PKCS8):
    key = keys.load_pem_private_key(path.read_bytes(), None)
    return key.private_bytes(keys.Encoding.PEM, form, keys.BestAvailableEncryption(b"sesame"))


FORMS = {
    "bytes path": os.fsencode,
    "text": lambda path: path.read_text(),
    "bytes": lambda path: path.read_bytes(),
    "bytearray": lambda path: bytearray(path.read_bytes()),
    "utf-16": lambda path: path.read_text().replace("\n", "\r\n").encode("utf-16"),
    "indented": lambda path: textwrap.indent(path.read_text(), "    "),
    "escaped": lambda path: path.read_text().replace("\n", "\\n"),
    "joined": lambda path: " ".join(path.read_text().split()),
    "commented": lambda path: "# Zürich\n" + path.read_text(),
}


@pytest.mark.parametrize("form", FORMS)
def test_paths_and_contents_connect(broker, files, form):
    assert_connects(broker, dataclasses.replace(Security(*map(FORMS[form], files))))


def test_der_certificates_and_combined_files_connect(broker, files, tmp_path):
    authority, certificate, key = (each.read_text() for each in files)
    assert_connects(broker, Security(*map(ssl.PEM_cert_to_DER_cert, (authority, certificate)), key))
    (tmp_path / "both.pem").write_text(key + certificate)
    assert_connects(broker, Security(authority, tmp_path / "both.pem"))


@pytest.mark.skipif(not shutil.which("openssl"), reason="needs `openssl rehash`")
def test_authority_directory_must_be_hashed(broker, files, tmp_path):
    shutil.copy(files[0], tmp_path)
    security = Security(tmp_path, *files[1:])
    with pytest.raises(InvalidArgumentError, match="openssl rehash"):
        security.context()
    subprocess.run([shutil.which("openssl"), "rehash", tmp_path], check=True)
    assert_connects(broker, security)


@pytest.mark.parametrize("form", [keys.PrivateFormat.PKCS8, keys.PrivateFormat.TraditionalOpenSSL])
def test_encrypted_keys_connect(broker, files, form, tmp_path):
    key = encrypted(files[2], form)
    for password in ("sesame", b"sesame", bytearray(b"sesame"), lambda: "sesame"):
        assert_connects(broker, Security(*files[:2], key, key_password=password))
    profile = shutil.copytree(files[0].parent, tmp_path / "profile")
    (profile / "client.key").write_bytes(key)
    (profile / "key_password").write_text("sesame\n")
    assert_connects(broker, Security.from_profile(str(profile)))


def test_context_is_used_unchanged(broker, files):
    context = ssl.create_default_context()
    context.verify_flags |= ssl.VERIFY_X509_STRICT  # the default since Python 3.13
    context.load_cert_chain(*files[1:])
    security = Security(ssl_context=context)
    with pytest.raises(CertificateRefusedError):
        assert_connects(broker, security)
    context.load_verify_locations(files[0])
    assert_connects(broker, security)

    async def connect():
        async with AsyncAdmin(broker.address, security=security) as admin:
            return await admin.create_topic("t", validate_only=True)

    assert anyio.run(connect)


def test_errors_name_the_argument_and_never_show_the_key(certificates, files):
    authority, certificate, key = files
    text, locked = key.read_text(), encrypted(key)
    secret = text.splitlines()[1]
    for changes, message in [
        ({"authority": "missing"}, "the authority .*missing.*No such file"),
        ({"certificate": "missing"}, "the certificate .*missing.*No such file"),
        ({"key": "missing"}, "the key .*missing.*No such file"),
        ({"certificate": text, "key": certificate}, "the certificate: it is invalid"),
        ({"authority": ""}, "the authority: it has no certificate"),
        ({"key": None}, "no private key"),
        ({"key": text[:-40]}, "the key: it is invalid"),
        ({"key": "".join(text.splitlines()[1:-1])}, "neither a file nor PEM"),
        ({"key": certificates.user("other").key}, "does not match"),
        ({"key": locked}, "pass key_password"),
        ({"key": locked, "key_password": "wrong"}, "check key_password"),
        ({"key": locked, "key_password": lambda: 1 / 0}, "key_password raised"),
        ({"key_password": 5}, "key_password is int"),
        ({"authority": ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)}, "pass ssl_context="),
        ({"ssl_context": ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)}, "replaces authority"),
        ({"ssl_context": ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)}, "not a client's"),
    ]:
        with pytest.raises(InvalidArgumentError, match=message) as caught:
            dataclasses.replace(Security(*files), **changes).context()
        assert secret not in "".join(traceback.format_exception(caught.value))
    shown = repr(Security(authority, text + certificate.read_text(), text, key_password="sesame"))
    assert secret not in shown
    assert "sesame" not in shown


def test_registry_url_of_a_secured_broker_uses_https(broker):
    assert broker.registry_url == f"https://{broker.http_address}"


def test_replay_needs_each_permission(broker, certificates, files):
    root = Security(*files)
    grants = ["read dead", "read group:billing", "read group:billing.*", "write orders"]
    with (
        Admin(broker.address, security=root) as admin,
        Producer(broker.address, security=root) as producer,
        Admin(broker.address, security=certificates.user("ops")) as ops,
    ):
        admin.create_topic("orders")
        admin.create_topic("dead")
        for group in ("billing", "hidden"):
            admin.reset_group(group, {TopicPartition("orders", 0): 0})
        producer.send("dead", b"v", headers=letter_headers())
        admin.alter_grants("ops", add=[*grants, "read orders", "write other"])
        for grant in grants:
            admin.alter_grants("ops", remove=[grant])
            with pytest.raises(NotAllowedError):
                ops.replay_dead_letters("billing", "dead")
            admin.alter_grants("ops", add=[grant])
        admin.alter_grants("ops", remove=["read orders", "write other"])
        result = ops.replay_dead_letters("billing", "dead")
    assert result.warnings == ("Every consumer of orders receives the replayed records.",)
    assert [each.value for each in broker.records("orders", count=1, security=root)] == [b"v"]
