"""SeaweedFS, a real S3 server that checks signatures and permissions, on loopback."""

import json
import os
import shutil
import subprocess
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from tests.support.ports import free_ports
from tests.support.waiting import wait_until

_INSTALLED = Path(__file__).parents[2] / ".tools" / "seaweedfs"
_ACTIONS = {"x": ["Admin"], "reader": ["Read", "List"], "unlisted": ["Read", "Write"]}
"""The permissions of each access key; all have the secret "x"."""


def _program():
    if not os.environ.get("STREAMBUS_TEST_DRILLS"):
        pytest.skip("needs SeaweedFS: hatch run drills")
    program = Path(shutil.which("weed") or _INSTALLED / "bin" / "weed")
    if not program.exists():
        if (installer := shutil.which("micromamba")) is None:
            pytest.skip("needs SeaweedFS's `weed`, or micromamba to install it")
        arguments = ["create", "-qy", "-p", _INSTALLED, "-c", "conda-forge", "seaweedfs=4.18"]
        subprocess.run([installer, *arguments], check=True)
    return program


def _command(folder):
    """Configure a server in a folder; return its command and its S3 port."""
    identities = [
        {"name": key, "credentials": [{"accessKey": key, "secretKey": "x"}], "actions": actions}
        for key, actions in _ACTIONS.items()
    ]
    (folder / "s3.json").write_text(json.dumps({"identities": identities}))
    names = [
        f"{part}.port{kind}"
        for part in ("master", "volume", "filer", "s3")
        for kind in ("", ".grpc")
    ]
    flags = dict(zip(names, free_ports(len(names)), strict=True)) | {
        "ip": "127.0.0.1", "ip.bind": "127.0.0.1", "s3.ip.bind": "127.0.0.1", "dir": folder,
        "master.telemetry": "false", "master.peers": "none", "master.volumeSizeLimitMB": 64,
        "volume.max": 512, "s3": "true", "s3.config": "s3.json", "s3.port.iceberg": 0,
        "s3.localSocket": "s3.sock", "filer.localSocket": "filer.sock",
    }  # fmt: skip
    command = [_program(), "server", *(f"-{name}={value}" for name, value in flags.items())]
    return command, flags["s3.port"]


class SeaweedFS:
    """A server that can be killed, and started again on its data and its S3 ``port``."""

    def __init__(self, folder):
        self._folder, self._process = folder, None
        self._command, self.port = _command(folder)

    def start(self):
        """Start the server, and wait until its bucket "bucket" is writable."""
        with (self._folder / "log").open("ab") as log:
            self._process = subprocess.Popen(
                self._command, cwd=self._folder, env={}, stdout=log, stderr=log
            )
        _create_bucket(self.port, self._process)

    def kill(self):
        if self._process is not None:
            self._process.kill()
            self._process.wait()


@contextmanager
def seaweedfs(folder):
    """Run a server whose bucket "bucket" is writable; yield its S3 port."""
    server = SeaweedFS(folder)
    try:
        server.start()
        yield server.port
    finally:
        server.kill()


def _create_bucket(port, process):
    from botocore.exceptions import BotoCoreError, ClientError
    from botocore.session import Session

    client = Session().create_client(
        "s3", "us-east-1", endpoint_url=f"http://127.0.0.1:{port}", aws_access_key_id="x",
        aws_secret_access_key="x",
    )  # fmt: skip

    def is_writable():
        assert process.poll() is None, "SeaweedFS has exited; see its log"
        try:
            if not client.list_buckets()["Buckets"]:
                client.create_bucket(Bucket="bucket")
            return client.put_object(Bucket="bucket", Key="ready", Body=b"ready")
        except BotoCoreError, ClientError:
            return False

    with closing(client):
        wait_until(is_writable, timeout_s=180)
