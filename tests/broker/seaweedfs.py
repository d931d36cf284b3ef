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


@contextmanager
def seaweedfs(folder):
    """Run a server whose bucket "bucket" is writable; yield its S3 port."""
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
        "volume.max": 32, "s3": "true", "s3.config": "s3.json", "s3.port.iceberg": 0,
        "s3.localSocket": "s3.sock", "filer.localSocket": "filer.sock",
    }  # fmt: skip
    command = [_program(), "server", *(f"-{name}={value}" for name, value in flags.items())]
    with (
        (folder / "log").open("wb") as log,
        subprocess.Popen(command, cwd=folder, env={}, stdout=log, stderr=log) as process,
    ):
        try:
            _create_bucket(flags["s3.port"], process)
            yield flags["s3.port"]
        finally:
            process.kill()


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
        except (BotoCoreError, ClientError):
            return False

    with closing(client):
        wait_until(is_writable, timeout_s=180)
