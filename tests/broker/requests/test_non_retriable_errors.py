"""A permanent refusal fails at once with a remedy; no client waits for its deadline."""

from __future__ import annotations

import datetime as dt
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING

import anyio
import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_client import Admin, AsyncAdmin, Consumer, Producer, Security
from streambus_client.errors import CertificateRefusedError, ClientError, NotAllowedError
from tests.broker.conftest import config_for
from tests.broker.secured import Certificates

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

FOR_EVER_MS = 3_600_000
"""As patient as programs may be: the test fails by its own time limit if anybody tries again."""

CASES = {
    "ended": (CertificateRefusedError, "it has expired; .* `streambus security renew`"),
    "other-authority": (CertificateRefusedError, "a different CA signed it"),
    "other-cluster": (CertificateRefusedError, "the client's ca.crt is outdated"),
    "revoked": (NotAllowedError, "of user lost was revoked; run `streambus security issue`"),
    "none": (NotAllowedError, "log in with a user's password, or present a certificate"),
}


@pytest.fixture(scope="module")
def callers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Security | str]]:
    """The callers that are always rejected, and a broker's address."""
    certificates = Certificates(tmp_path_factory.mktemp("certificates"))
    untrusted = Certificates(tmp_path_factory.mktemp("other")).user("admin")
    root = certificates.user("admin")
    folder = certificates.broker(1)
    certificates.ago = dt.timedelta(hours=2)
    lost = certificates.user("lost")
    certificates.ago = dt.timedelta(days=900)
    ended = certificates.user("ended")
    with EmbeddedBroker(config_for(tmp_path_factory.mktemp("data"), security=folder)) as broker:
        with Admin(broker.address, security=root) as admin:
            admin.create_topic("t")
            admin.revoke_certificates("lost")
        yield {
            "address": broker.address,
            "ended": ended,
            "other-authority": Security(root.authority, untrusted.certificate, untrusted.key),
            "other-cluster": untrusted,
            "revoked": lost,
            "none": Security(root.authority),
            "password": Security(root.authority, user="shop", password="a wrong one"),
            "token": Security(root.authority, token="no.such.token"),
        }


def administer(address: str, security: Security) -> None:
    with Admin(address, security=security, request_timeout_ms=FOR_EVER_MS) as admin:
        admin.list_topics()


def administer_async(address: str, security: Security) -> None:
    async def run() -> None:
        async with AsyncAdmin(address, security=security, request_timeout_ms=FOR_EVER_MS) as admin:
            await admin.list_topics()

    anyio.run(run)


def send(address: str, security: Security) -> None:
    with Producer(address, security=security, delivery_timeout_ms=FOR_EVER_MS) as producer:
        producer.send("t", b"x")


def submit(address: str, security: Security) -> None:
    with Producer(address, security=security, delivery_timeout_ms=FOR_EVER_MS) as producer:
        producer.submit("t", b"x").result()


def read(address: str, security: Security) -> None:
    with Consumer(address, "t", security=security) as consumer:
        consumer.poll(timeout=FOR_EVER_MS / 1000)


@pytest.mark.parametrize("call", [administer, administer_async, send, submit, read])
@pytest.mark.parametrize("case", CASES)
def test_permanent_refusal_fails_immediately(
    callers: dict[str, Security | str], case: str, call: Callable[[str, Security], None]
) -> None:
    address, security = callers["address"], callers[case]
    assert isinstance(address, str)
    assert isinstance(security, Security)
    kind, words = CASES[case]
    with pytest.raises(kind, match=words) as refused:
        call(address, security)
    assert isinstance(refused.value, ClientError)
    assert not refused.value.retriable


def test_wrong_login_is_reported_despite_a_late_response(
    callers: dict[str, Security | str],
) -> None:
    """After several failed logins, the delay exceeds the client's usual response timeout."""
    address = callers["address"]
    assert isinstance(address, str)

    def refusal(call: Callable[[str, Security], None], who: str) -> str:
        security = callers[who]
        assert isinstance(security, Security)
        with pytest.raises(NotAllowedError) as refused:
            call(address, security)
        return str(refused.value)

    with ThreadPoolExecutor(4) as pool:
        guesses = list(pool.map(refusal, [administer] * 4, ["password"] * 4))
        late = list(pool.map(refusal, [administer, administer_async], ["password", "token"]))
    assert all("the name or the password is wrong" in said for said in (*guesses, late[0]))
    assert "does not accept tokens" in late[1]


def test_an_address_that_the_certificate_does_not_have_is_named(tmp_path: Path) -> None:
    certificates = Certificates(tmp_path / "certificates")
    root = certificates.user("admin")
    elsewhere = certificates.authority.issue("broker", "1", ("broker1.example.com",))
    folder = certificates.write("elsewhere", "broker", elsewhere)
    with (
        EmbeddedBroker(config_for(tmp_path / "data", security=str(folder))) as broker,
        pytest.raises(CertificateRefusedError, match="use a host listed in the certificate"),
    ):
        administer(broker.address, root)


def test_one_broker_with_a_bad_certificate_hides_no_other(
    callers: dict[str, Security | str], tmp_path: Path
) -> None:
    """A client that one broker refuses asks the next broker."""
    certificates = Certificates(tmp_path / "certificates")
    folder = certificates.broker(1)
    with EmbeddedBroker(config_for(tmp_path / "data", security=folder)) as broker:
        for addresses in (
            f"{callers['address']},{broker.address}",
            f"{broker.address},{callers['address']}",
        ):
            administer(addresses, certificates.user("admin"))
