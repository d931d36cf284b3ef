"""What consumers do once their login or their grant is refused in the middle of a topic."""

import itertools
import os
import subprocess
import sys
import time
from contextlib import contextmanager, suppress
from pathlib import Path
from types import SimpleNamespace

import pytest

from streambus_broker.security import attempts
from streambus_client import AsyncQueueConsumer, Consumer, QueueConsumer, Security
from streambus_client.errors import InvalidArgumentError, NotAllowedError, RequestTimedOutError
from tests.client.both import maybe_await, run_on
from tests.security.secured_site import running_site

COUNT = 20
_numbers = itertools.count()
shells = pytest.mark.parametrize("shell", ["blocking", "asyncio"])
groups = pytest.mark.parametrize("is_member", [False, True])


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with running_site(tmp_path_factory.mktemp("refused")) as site:
        site.admin.create_topic("t", partitions=1)
        for _ in range(COUNT):
            site.producer.send("t", os.urandom(50_000))
        site.admin.create_topic("long", partitions=1)  # more than the command fetches ahead
        site.producer.submit_many("long", [os.urandom(500_000)] * 24)
        site.producer.flush()
        yield site


@pytest.fixture
def user(site, monkeypatch):
    monkeypatch.setattr(attempts, "LOGIN_DELAY_S_MAX", 0.1)  # still longer than a short poll
    name = f"user{next(_numbers)}"

    def add():
        """The password comes last, because a member that logs in without its grants fails."""
        site.admin.add_user(name, "provisional")
        site.admin.alter_grants(name, add=["read t", "read long", f"read group:{name}"])
        site.admin.change_password(name, "secret")

    @contextmanager
    def removed():
        """Add the user again afterwards: a member that is refused takes long to close."""
        site.admin.remove_user(name)
        yield
        add()

    add()
    security = Security(site.root.authority, user=name, password="secret")
    return SimpleNamespace(name=name, security=security, removed=removed)


def open_consumer(clients, site, user, is_member, **options):
    """A consumer that fetches one record at a time."""
    return clients.consumer(
        site.address, "t", group=user.name if is_member else None, security=user.security,
        start="earliest", partition_bytes_max=1, prefetch_bytes_max=0, **options,
    )  # fmt: skip


async def drain(consumer, timeout):
    while await maybe_await(consumer.poll(1, timeout)):
        pass


@shells
@groups
def test_poll_waits_by_default_and_health_says_why(site, user, shell, is_member):
    async def main(clients):
        async with open_consumer(clients, site, user, is_member) as consumer:
            assert await maybe_await(consumer.poll(1, 30))
            deadline = time.monotonic() + 30
            with user.removed():
                while consumer.health().positions[0].obstacle != "not allowed":
                    assert not await maybe_await(consumer.poll(1, 0.05))
                    assert time.monotonic() < deadline, consumer.health()
                assert not await maybe_await(consumer.poll(1, 0.05))
            assert await maybe_await(consumer.poll(1, 30))

    run_on(shell, main)


@shells
@groups
def test_setting_fails_a_drain_loop(site, user, shell, is_member):
    async def main(clients):
        async with open_consumer(clients, site, user, is_member, refused_login="error") as consumer:
            assert await maybe_await(consumer.poll(1, 30))
            with user.removed(), pytest.raises(NotAllowedError) as caught:
                await drain(consumer, 0.05)
            assert caught.value.retriable

    run_on(shell, main)


@shells
@groups
def test_setting_ends_a_loop_without_timeout(site, user, shell, is_member):
    async def main(clients):
        options = {"refused_login": "error", "request_timeout_ms": 500}
        async with open_consumer(clients, site, user, is_member, **options) as consumer:
            records = clients.iterate(consumer)
            await anext(records)
            with user.removed(), pytest.raises(NotAllowedError):
                await anext(records)

    run_on(shell, main)


@shells
@groups
def test_bounded_read_raises_a_timeout_that_is_a_refusal(site, user, shell, is_member):
    async def main(clients):
        async with open_consumer(clients, site, user, is_member) as consumer:
            assert await maybe_await(consumer.poll(1, 30))
            batches = clients.iterate(consumer.batches(0.5, until="end"))
            await anext(batches)
            with (
                user.removed(),
                pytest.raises(NotAllowedError, match=f"not read to offset {COUNT}") as caught,
            ):
                await anext(batches)
            assert isinstance(caught.value, RequestTimedOutError)

    run_on(shell, main)


@shells
def test_setting_leaves_an_idle_consumer_alone(site, user, shell):
    async def main(clients):
        options = {"security": user.security, "refused_login": "error"}
        async with clients.consumer(site.address, "t", **options) as consumer:
            for _ in range(3):
                assert await maybe_await(consumer.poll(timeout=0.05)) == []

    run_on(shell, main)


@shells
@pytest.mark.parametrize("way", ["poll", "run"])
def test_setting_fails_a_queue_consumer(site, user, shell, way):
    async def main(clients):
        options = {"group": user.name, "security": user.security, "refused_login": "error"}
        if way == "run":
            options["request_timeout_ms"] = 500
        arguments = (site.address, "t")
        async with clients._client(QueueConsumer, AsyncQueueConsumer, arguments, options) as queue:
            assert await maybe_await(queue.poll(1, 30))
            with user.removed(), pytest.raises(NotAllowedError):
                await (drain(queue, 0.05) if way == "poll" else maybe_await(queue.run(len)))

    run_on(shell, main)


@shells
def test_withdrawn_grant_is_an_obstacle(site, user, shell):
    async def main(clients):
        async with open_consumer(clients, site, user, is_member=False) as consumer:
            assert await maybe_await(consumer.poll(1, 30))
            site.admin.alter_grants(user.name, remove=["read t"])
            with pytest.raises(NotAllowedError):
                await drain(consumer, 30)
            assert consumer.health().positions[0].obstacle == "not allowed"
            site.admin.alter_grants(user.name, add=["read t"])
            while consumer.health().positions[0].obstacle is not None:
                with suppress(NotAllowedError):
                    await maybe_await(consumer.poll(1, 30))

    run_on(shell, main)


@pytest.mark.parametrize("flag", ["--exit", "--exit-if-refused"])
def test_command_exits_with_4(site, user, flag, tmp_path):
    (tmp_path / "ca.crt").write_bytes(Path(site.root.authority).read_bytes())
    (tmp_path / "username").write_text(user.name)
    (tmp_path / "password").write_text("secret")
    command = [sys.executable, "-m", "streambus_client", "consume", "long", "--timeout=1"]
    command += [f"--brokers={site.address}", flag]
    variables = os.environ | {"STREAMBUS_PROFILE": str(tmp_path)}
    with subprocess.Popen(command, stdout=subprocess.PIPE, env=variables) as process:
        assert process.stdout.read(1)
        with user.removed():
            process.stdout.read()
    assert process.returncode == 4


@pytest.mark.parametrize("kind", [Consumer, QueueConsumer])
def test_invalid_setting(kind):
    with pytest.raises(InvalidArgumentError, match='refused_login is True; use "wait" or "error"'):
        kind("127.0.0.1:1", "t", group="g", refused_login=True)
