"""Servers that speak S3, Google's XML API and Azure's blob API, behind a proxy that makes faults.

Google's emulators lack the XML API that obstore uses (fsouza/fake-gcs-server#331). That API is S3's
with other headers. So moto serves it, and the proxy translates the one header that matters.
"""

from __future__ import annotations

import base64
import email.utils
import hmac
import json
import os
import shutil
import subprocess
import threading
import urllib.request
from collections import Counter
from contextlib import ExitStack, closing, contextmanager, suppress
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import TYPE_CHECKING

import pytest

from tests.support.ports import free_ports

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

FAULTS = ("busy", "request lost", "answer lost", "answer torn")
_KEY = base64.b64encode(b"of this test").decode()


class Proxy(ThreadingHTTPServer):
    """Passes requests on to a store.

    Attributes:
        url: The backup's URL.
        choose: Gives the next request's fault: one of `FAULTS`, "condition ignored", or "".
        made: How often each fault was made.
    """

    def __init__(self, url: str, store_port: int) -> None:
        super().__init__(("127.0.0.1", 0), _Relay)
        self.url, self.store_port = url, store_port
        self.choose: Callable[[], str] = str
        self.made: Counter[str] = Counter()


class _Relay(BaseHTTPRequestHandler):
    server: Proxy

    def _relay(self) -> None:
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        fault = self.server.choose()
        self.server.made[fault] += 1
        if fault == "busy":
            self.send_error(503)
        if fault in ("busy", "request lost"):
            return
        headers = {name.lower(): value for name, value in self.headers.items()}
        if self.server.url.startswith("gs:"):
            headers["authorization"] = (
                "AWS4-HMAC-SHA256 Credential=x/20260101/us-east-1/s3/aws4_request"
            )
            if headers.get("x-goog-if-generation-match") == "0":
                headers["if-none-match"] = "*"
        if fault == "condition ignored":
            headers.pop("if-none-match", None)
        with closing(HTTPConnection("127.0.0.1", self.server.store_port)) as store:
            store.request(self.command, self.path, body, headers)
            answer = store.getresponse()
            content = answer.read()
        if fault == "answer lost":
            return
        self.send_response_only(answer.status)
        for name, value in answer.getheaders():
            if name.lower() not in ("connection", "content-length", "transfer-encoding"):
                self.send_header(name, value)
        size = answer.getheader("content-length", "0") if self.command == "HEAD" else len(content)
        self.send_header("content-length", str(size))
        with suppress(ConnectionError):
            self.end_headers()
            self.wfile.write(content[: len(content) // 2] if fault == "answer torn" else content)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = _relay  # noqa: N815 - the names that the server calls


@contextmanager
def bucket(
    scheme: str, folder: Path, monkeypatch: pytest.MonkeyPatch, port: int = 0
) -> Iterator[Proxy]:
    """Start a store, unless one runs at ``port``, and put its credentials into the environment."""
    with ExitStack() as stack:
        port = port or (_azurite(stack, folder) if scheme == "az" else _moto(stack))
        proxy = stack.enter_context(Proxy(f"{scheme}://bucket/{folder.name}", port))
        threading.Thread(target=proxy.serve_forever, args=(0.05,), daemon=True).start()
        stack.callback(proxy.shutdown)
        endpoint = f"http://127.0.0.1:{proxy.server_port}"
        account = dict.fromkeys(("private_key", "private_key_id", "client_email"), "")
        google = folder / "account.json"
        google.write_text(json.dumps({**account, "gcs_base_url": endpoint, "disable_oauth": True}))
        variables = {
            "s3": {
                "AWS_ENDPOINT": endpoint, "AWS_ALLOW_HTTP": "true", "AWS_REGION": "us-east-1",
                "AWS_ACCESS_KEY_ID": "x", "AWS_SECRET_ACCESS_KEY": "x",
            },
            "gs": {"GOOGLE_SERVICE_ACCOUNT": str(google), "GOOGLE_ALLOW_HTTP": "true"},
            "az": {
                "AZURE_STORAGE_ENDPOINT": f"{endpoint}/test", "AZURE_ALLOW_HTTP": "true",
                "AZURE_STORAGE_ACCOUNT_NAME": "test", "AZURE_STORAGE_ACCOUNT_KEY": _KEY,
            },
        }  # fmt: skip
        for name, value in variables[scheme].items():
            monkeypatch.setenv(name, value)
        yield proxy


def _moto(stack: ExitStack) -> int:
    moto = pytest.importorskip("moto.server", reason="S3 is tried with moto[server]")
    server = moto.ThreadedMotoServer(ip_address="127.0.0.1", port=0, verbose=False)
    server.start()
    stack.callback(server.stop)
    port: int = server.get_host_and_port()[1]
    _put(port, "/bucket", {})
    return port


def _azurite(stack: ExitStack, folder: Path) -> int:
    program = shutil.which("azurite-blob")
    if program is None:
        pytest.skip("Azure is tried with Azurite: npm install --global azurite")
    (port,) = free_ports(1)
    flags = f"--blobPort {port} --silent --disableTelemetry --skipApiVersionCheck"
    environment = {**os.environ, "AZURITE_ACCOUNTS": f"test:{_KEY}"}
    process = subprocess.Popen(
        [program, *flags.split()], cwd=folder, env=environment, stdout=subprocess.PIPE
    )
    stack.enter_context(process)
    stack.callback(process.kill)
    assert any(b"successfully listens" in line for line in process.stdout or ())
    headers = {"x-ms-date": email.utils.formatdate(usegmt=True), "x-ms-version": "2023-11-03"}
    # Shared Key authorisation: the verb, eleven standard headers, Azure's headers, the resource.
    signed = [
        "PUT",
        *[""] * 11,
        *map(":".join, headers.items()),
        "/test/test/bucket",
        "restype:container",
    ]
    signature = hmac.digest(base64.b64decode(_KEY), "\n".join(signed).encode(), "sha256")
    headers["authorization"] = f"SharedKey test:{base64.b64encode(signature).decode()}"
    _put(port, "/test/bucket?restype=container", headers)
    return port


def _put(port: int, path: str, headers: dict[str, str]) -> None:
    request = urllib.request.Request(f"http://127.0.0.1:{port}{path}", None, headers, method="PUT")
    urllib.request.urlopen(request).close()
