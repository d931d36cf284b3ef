"""Other systems' servers are trusted under a CA without the extensions that RFC 5280 asks for."""

import socket
import ssl
import threading
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from streambus_broker.security.authority import read_authority
from streambus_broker.security.broker_certificates import is_accepted
from streambus_broker.security.issuer_keys import fetch
from streambus_migrate.errors import RegistryError
from streambus_migrate.schemas.registry import Registry
from streambus_migrate.source.access import SecurityConfig
from tests.support.homemade_ca import write_homemade_ca


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response_only(200)
        self.send_header("content-length", "2")
        self.end_headers()
        self.wfile.write(b"[]")


@pytest.fixture
def port(tmp_path):
    """The port of an HTTPS server under the CA in ``tmp_path``."""
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.socket = write_homemade_ca(tmp_path).wrap_socket(server.socket, server_side=True)
        server.handle_error = lambda *_: None  # some clients only shake hands
        serving = threading.Thread(target=server.serve_forever, args=[0.01])
        serving.start()
        yield server.server_port
        server.shutdown()
        serving.join()


@pytest.fixture
def other_ca(tmp_path_factory):
    folder = tmp_path_factory.mktemp("other")
    write_homemade_ca(folder)
    return folder


def shake_hands(context, port, name="127.0.0.1"):
    with socket.create_connection(("127.0.0.1", port)) as plain:
        context.wrap_socket(plain, server_hostname=name).close()


def test_the_default_context_of_python_refuses_this_ca(port, tmp_path):
    with pytest.raises(ssl.SSLCertVerificationError):
        shake_hands(ssl.create_default_context(cafile=tmp_path / "ca.crt"), port)


def test_kafka_source(port, tmp_path, other_ca):
    context = SecurityConfig(tls=True, authority=f"{tmp_path}/ca.crt").ssl_context()
    shake_hands(context, port)
    with pytest.raises(ssl.SSLCertVerificationError, match="mismatch"):
        shake_hands(context, port, "localhost")
    with pytest.raises(ssl.SSLCertVerificationError):
        shake_hands(SecurityConfig(tls=True, authority=f"{other_ca}/ca.crt").ssl_context(), port)


def test_schema_registry(port, tmp_path, other_ca, monkeypatch):
    monkeypatch.setenv("SSL_CERT_FILE", f"{tmp_path}/ca.crt")
    with closing(Registry(f"https://127.0.0.1:{port}")) as registry:
        assert registry.get("subjects") == []
    monkeypatch.setenv("SSL_CERT_FILE", f"{other_ca}/ca.crt")
    with (
        closing(Registry(f"https://127.0.0.1:{port}")) as registry,
        pytest.raises(RegistryError, match="CERTIFICATE_VERIFY_FAILED"),
    ):
        registry.get("subjects")


def test_oauth_keys(port, tmp_path, other_ca):
    assert fetch(f"https://127.0.0.1:{port}/keys", f"{tmp_path}/ca.crt") == b"[]"
    with pytest.raises(OSError, match="CERTIFICATE_VERIFY_FAILED"):
        fetch(f"https://127.0.0.1:{port}/keys", f"{other_ca}/ca.crt")


def test_check_of_a_brokers_certificate(port, tmp_path, other_ca):
    for folder, expected in [(tmp_path, True), (other_ca, False)]:
        authority = read_authority(folder / "ca.crt", folder / "ca.key")
        assert is_accepted(authority, "127.0.0.1", port) == expected
