"""Canary secrets appear in no output, and real secrets are protected."""

from __future__ import annotations

import base64
import gzip
import hmac
import shutil
import sys
from contextlib import closing
from typing import TYPE_CHECKING, Any

import pytest

from streambus_broker.kubernetes.command import manifests
from streambus_broker.kubernetes.documents import documents
from streambus_client import Admin, Security
from streambus_client.errors import ClientError
from streambus_protocol.sasl import (
    SCRAM_SHA_256,
    ScramClient,
    ScramServer,
    check_password,
    make_keys,
)
from tests.support.command_line import streambus

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from tests.security.conftest import Target

PAGES = (
    "/metrics",
    "/health",
    "/console/",
    "/console/broker?id=1",
    "/console/access",
    "/console/audit",
)


def output_of(target: Target) -> str:
    """Everything that an administrator can read: pages, metrics, the log and the audit log."""
    found = [str(target.admin.audit_log(1000)), target.log.getvalue()]
    for path in PAGES:
        with closing(target.get(path, target.root)) as connection:
            answer = connection.getresponse()
            assert answer.status == 200, path
            found.append(answer.read().decode())
    return "\n".join(found)


def test_no_login_is_in_any_output(target: Target) -> None:
    target.admin.add_user("ann", "planted-right")
    for password, status in (("planted-right", 403), ("planted-wrong", 401)):
        security = Security(target.root.authority, user="ann", password=password)
        with (
            closing(target.get("/metrics", security)) as connection,
            connection.getresponse() as answer,
        ):
            assert answer.status == status
    token = Security(target.root.authority, token="planted.token.text")
    with Admin(target.address, security=token) as admin, pytest.raises(ClientError) as refused:
        admin.list_topics()
    with pytest.raises(ClientError) as mistaken:
        Admin(target.address, security={"password": "planted"})  # type: ignore[arg-type]  # on purpose
    output = f"{output_of(target)} {refused.value} {mistaken.value}"
    assert "planted" not in output
    assert base64.b64encode(b"ann:planted-").decode() not in output


def test_no_page_shows_the_environment_or_a_secret_setting(
    target: Target, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "planted-in-the-environment")
    monkeypatch.setattr(sys, "argv", ["streambus", "planted-in-an-argument"])
    output = output_of(target)
    assert "oauth_keys" in output
    assert "planted" not in output


@pytest.mark.parametrize("url", ["s3://key:planted/x@bucket/a", "az://container/a?sig=planted"])
def test_a_backups_url_holds_no_credentials(target: Target, url: str) -> None:
    with pytest.raises(ClientError, match="holds credentials") as refused:
        target.admin.start_backup(url)
    assert "planted" not in f"{refused.value} {output_of(target)}"


def constant_time_comparisons(work: Callable[[], object]) -> int:
    """Count calls of ``compare_digest``: nanoseconds are lost in the noise of any timing."""
    calls: list[Any] = []
    before = sys.getprofile()
    sys.setprofile(lambda _, event, called: calls.append(event == "c_call" and called))
    try:
        work()
    finally:
        sys.setprofile(before)
    return calls.count(hmac.compare_digest)


def test_proofs_are_compared_in_constant_time() -> None:
    keys = make_keys(SCRAM_SHA_256, "pencil", b"s" * 16, 4096)
    client = ScramClient(SCRAM_SHA_256, "ann", "pencil", "c" * 24)
    server = ScramServer(SCRAM_SHA_256, lambda _: keys, "s" * 24)
    proof = client.final(server.step(client.first()))
    binding_proof_and_signature = constant_time_comparisons(
        lambda: client.check(server.step(proof))
    )
    assert binding_proof_and_signature == 3
    assert constant_time_comparisons(lambda: check_password(SCRAM_SHA_256, "pen", keys)) == 1


def test_pods_of_the_chart_cannot_ask_kubernetes_for_secrets() -> None:
    assert "rbac.authorization" not in repr(documents())
    [brokers] = [each for each in manifests({}, "bus", "shop") if each["kind"] == "StatefulSet"]
    assert brokers["spec"]["template"]["spec"]["automountServiceAccountToken"] is False


@pytest.mark.parametrize("login", ["certificate", "password"])
def test_a_diagnosis_has_the_metrics_of_a_secured_broker_and_no_login(
    target: Target, login: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    profile = target.certificates.path / "user-admin"
    if login == "password":
        target.admin.add_user("helper", "planted-password")
        target.admin.alter_grants("helper", add=["monitor"])
        shutil.copy(profile / "ca.crt", tmp_path)
        (tmp_path / "username").write_text("helper", encoding="utf-8")
        (tmp_path / "password").write_text("planted-password", encoding="utf-8")
        profile = tmp_path
    monkeypatch.setenv("STREAMBUS_PROFILE", str(profile))
    file, http = tmp_path / "found.tar.gz", str(target.embedded.http_address)
    done = streambus("diagnose", str(file), "--http", http, address=target.address)
    assert done.returncode == 0, done.stderr
    everything = gzip.decompress(file.read_bytes())
    assert b"streambus_requests_total" in everything
    assert b"planted" not in everything
