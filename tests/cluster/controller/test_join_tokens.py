"""An encrypted cluster grows by tokens: the guide's commands, and refused attempts."""

from __future__ import annotations

import io
import os
import re
import signal
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from streambus_broker.controller import state_machine
from streambus_broker.controller.commands import (
    AddJoinToken,
    UseJoinToken,
    decode_command,
    encode_command,
)
from streambus_broker.controller.state import ClusterState
from streambus_broker.embedded import EmbeddedBroker
from streambus_broker.errors import ConfigError, RefusedError
from streambus_broker.quorum.bootstrap import JoinError
from streambus_broker.security.join_token import TokenText
from streambus_client import Admin, Producer, Security
from streambus_client.errors import BrokerError, ClientError
from streambus_protocol import EnrolRequest, ErrorCode
from tests.broker.conftest import config_for
from tests.broker.raw import RawClient
from tests.broker.secured import Certificates
from tests.repository.conftest import ROOT
from tests.support.ports import free_ports
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from collections.abc import Iterator

    from streambus_broker.controller.commands import Command

COMMANDS = re.compile(r"^## A cluster of three\n.*?^```\n(.*?)^```$", re.MULTILINE | re.DOTALL)


# --- the guide ---------------------------------------------------------------------------------


def test_the_five_commands_of_the_guide_make_an_encrypted_cluster(tmp_path: Path) -> None:
    guide = (ROOT / "docs/operations/security.md").read_text(encoding="utf-8")
    found = COMMANDS.search(guide)
    assert found is not None
    commands = found[1]
    assert len(commands.splitlines()) == 5
    ports = free_ports(3)
    for number, port in zip((9092, 9093, 9094), ports, strict=True):
        commands = commands.replace(f":{number}", f":{port}")
    address = f"127.0.0.1:{ports[0]}"
    environment = {name: value for name, value in os.environ.items() if "STREAMBUS" not in name}
    environment |= {"HOME": str(tmp_path), "STREAMBUS_BROKERS": address, "STREAMBUS_HTTP": "off"}
    environment |= {"STREAMBUS_LISTEN": address, "XDG_CONFIG_HOME": ""}
    environment["PATH"] = f"{Path(sys.executable).parent}:{environment['PATH']}"
    with (tmp_path / "said").open("w") as said:
        running = subprocess.Popen(
            ("bash", "-ec", f"{commands}\nwait"),
            cwd=tmp_path, env=environment, stdout=said, stderr=said, start_new_session=True,
        )  # fmt: skip
    profile = tmp_path / ".config" / "streambus" / "default"
    try:
        wait_until((profile / "client.crt").exists, timeout_s=100)
        with Admin(address, security=Security.from_profile(str(profile))) as admin:

            def is_whole() -> bool:
                try:
                    return len(admin.cluster().brokers) == 3
                except ClientError:
                    return False

            wait_until(is_whole, timeout_s=100)
            assert (tmp_path / "token").stat().st_mode & 0o077 == 0
            admin.create_topic("orders", replication_factor=3)
            with Producer(address, security=Security.from_profile(str(profile))) as producer:
                assert producer.send("orders", b"tea").offset == 0
        for port in ports:
            with RawClient(f"127.0.0.1:{port}", handshake=False) as plain:
                plain.socket.sendall(b"GET / HTTP/1.1\r\n\r\n")
                assert b"speaks TLS" in plain.socket.recv(1 << 16)
    except BaseException:
        sys.stderr.write((tmp_path / "said").read_text())
        raise
    finally:
        os.killpg(running.pid, signal.SIGTERM)
        running.wait(60)


# --- admission ---------------------------------------------------------------------------------


class World:
    """The first broker of a cluster, with the authority's key, and its administrator."""

    def __init__(self, path: Path, held: ExitStack) -> None:
        self.path = path
        self.certificates = Certificates(path / "certificates")
        folder = self.certificates.broker(1)
        for name, content in self.certificates.authority.files().items():
            Path(folder, name).write_bytes(content)
        self.log = io.StringIO()
        self.first = held.enter_context(
            EmbeddedBroker(config_for(path / "1", security=folder), log_stream=self.log)
        )
        self.admin = held.enter_context(
            Admin(self.first.address, security=self.certificates.user("admin"))
        )

    def token(self, *brokers: int, **options: float) -> Path:
        path = self.path / f"token-{'-'.join(map(str, brokers))}"
        path.write_text(self.admin.new_join_token(brokers, **options) + "\n")
        return path

    def joining(self, number: int, token: Path, **settings: Any) -> EmbeddedBroker:
        given = {"join": self.first.address, "token": str(token), "node_id": number} | settings
        return EmbeddedBroker(config_for(self.path / str(number), **given))


@pytest.fixture(scope="module")
def world(tmp_path_factory: pytest.TempPathFactory) -> Iterator[World]:
    with ExitStack() as held:
        yield World(tmp_path_factory.mktemp("joining"), held)


def test_brokers_join_with_one_token_each_once(world: World) -> None:
    token = world.token(2, 3)
    with world.joining(2, token) as second:
        wait_until(lambda: len(world.admin.cluster().brokers) == 2)
        world.admin.alter_member(2, "demote")  # as voters, 2 and 3 would be missed by later tests
        # The third asks the second, which does not have the authority's key.
        with world.joining(3, token, join=second.address):
            wait_until(lambda: len(world.admin.cluster().brokers) == 3)
        other = world.joining(2, token, data_dir=str(world.path / "other"))
        with pytest.raises(JoinError, match="has used the token already, with another key"):
            other.start()
        with pytest.raises(JoinError, match="is for broker 2, 3, and not for broker 4"):
            world.joining(4, token).start()
    with pytest.raises(BrokerError, match="broker 2 is in the cluster already"):
        world.token(2)
    secret = TokenText.parse(token.read_text()).secret.hex()
    assert secret not in world.log.getvalue()
    assert world.first.broker is not None
    assert secret not in repr(world.first.broker.node.state)


def test_broker_retries_after_a_lost_response(world: World) -> None:
    token = world.token(5)
    with world.joining(5, token):
        pass
    security = world.path / "5" / "security"
    kept = {path.name: path.read_bytes() for path in security.iterdir()}
    assert set(kept) == {"broker.key", "broker.crt", "ca.crt"}
    text = TokenText.parse(token.read_text())
    with RawClient(world.first.address, tls=world.certificates.user("x").context()) as client:
        asked = EnrolRequest(5, text.token_id, text.secret, b"another request", ())
        assert client.call(asked).error == ErrorCode.NOT_AUTHENTICATED


@pytest.mark.parametrize("change", ["secret", "id", "nothing"])
def test_caller_without_a_token_gets_only_the_ca(world: World, change: str) -> None:
    text = TokenText.parse(world.token(6).read_text())
    secret = b"x" * 20 if change == "secret" else text.secret
    token_id = {"id": "000000", "nothing": ""}.get(change, text.token_id)
    with RawClient(
        world.first.address, tls=Security(world.certificates.path / "user-admin/ca.crt").context()
    ) as client:
        answer = client.call(EnrolRequest(6, token_id, secret, b"", ()))
        assert answer.certificate == b""
        assert (answer.error == 0) == (change == "nothing")


def test_token_is_sent_only_to_its_own_cluster(world: World, tmp_path: Path) -> None:
    token = world.token(7)
    with ExitStack() as held:
        foreign = World(tmp_path, held)
        with pytest.raises(JoinError, match="not the cluster that the token is for"):
            world.joining(7, token, join=foreign.first.address).start()


def test_join_token_expires(world: World) -> None:
    token = world.token(8, lasts_s=0.001)
    time.sleep(0.01)  # longer than it lasts
    with pytest.raises(JoinError, match="has expired"):
        world.joining(8, token).start()


def test_malformed_token_is_reported(world: World, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="is set without join"):
        config_for(tmp_path, token="token")
    whole = world.token(9).read_text()
    for text in ("", "sb1.a.b.c", whole[:-3], whole.replace("sb1", "sb2"), "\x00" * 90):
        (tmp_path / "token").write_text(text)
        with pytest.raises(JoinError, match="token"):
            world.joining(9, tmp_path / "token").start()


# --- the decisions -----------------------------------------------------------------------------


def test_tokens_survive_a_snapshot_and_are_dropped_after_expiry() -> None:
    state = ClusterState()
    commands: tuple[Command, ...] = (
        AddJoinToken("a", b"digest", (2, 3), 0, 100),
        UseJoinToken("a", 2, b"key", 50),
        UseJoinToken("a", 2, b"key", 60),
    )
    for index, command in enumerate(commands):
        state.adopt(state_machine.evaluate(state, index, decode_command(encode_command(command))))
    read = ClusterState()
    read.load(state.encode())
    assert read.join_tokens == state.join_tokens == {"a": (b"digest", 100, {2: b"key", 3: b""})}
    for refused in (UseJoinToken("a", 2, b"other", 60), UseJoinToken("a", 3, b"key", 100)):
        with pytest.raises(RefusedError):
            state_machine.evaluate(state, 9, refused)
    state.adopt(state_machine.evaluate(state, 9, AddJoinToken("b", b"digest", (4,), 100, 200)))
    assert list(state.join_tokens) == ["b"]
