"""For a client that has logged in once, a refused login is an outage."""

import asyncio
import datetime as dt
import shutil
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, nullcontext
from itertools import count
from pathlib import Path
from types import NoneType, SimpleNamespace

import pytest

import streambus_client
from streambus_broker import EmbeddedBroker
from streambus_broker.security.attempts import LoginRateLimiter
from streambus_client import Admin, Avro, Producer, Security, Topic
from streambus_client._typed.diagnosis import Diagnosis
from streambus_client.errors import (
    BrokerUnreachableError,
    CertificateRefusedError,
    ClientError,
    DecodeError,
    InvalidArgumentError,
    NotAllowedError,
)
from streambus_client.runtime.denials import suppress_denial
from streambus_client.runtime.logins import LoginHistory
from streambus_connect._runtime.cluster import Cluster
from streambus_connect._runtime.publisher import publish
from streambus_migrate.clusters import open_target
from streambus_migrate.errors import SourceLoginError
from streambus_migrate.source.access import read_security_config
from streambus_migrate.source.cluster import KafkaCluster
from tests.broker.conftest import config_for
from tests.broker.matrices import diagonal
from tests.broker.secured import Certificates
from tests.broker.security.test_logins import World
from tests.client.both import maybe_await, run_on
from tests.connect.pipeline import Pipeline
from tests.links.test_processes import patiently
from tests.migrate.cluster import MigrationRunner
from tests.support.command_line import end, start
from tests.support.waiting import wait_until

NUMBERS = count()
SHELLS = ["blocking", "asyncio"]
WRONG = "the name or the password is wrong"
WAIT_S = 60
IMPATIENT = {"request_timeout_ms": 500}


class User:
    """A user with a profile, and a topic of the same name."""

    def __init__(self, world, folder):
        self._world, self.name, self.folder = world, f"user{next(NUMBERS)}", folder
        world.admin.add_user(self.name, "old")
        world.admin.alter_grants(self.name, add=["admin"])
        world.admin.create_topic(self.name, partitions=1)
        folder.mkdir(parents=True)
        shutil.copy(world.authority, folder)
        (folder / "username").write_text(self.name)
        self.write("old")
        self.security = Security.from_profile(str(folder))

    def write(self, password):
        (self.folder / "password").write_text(password)
        (self.folder / "kafka.properties").write_text(
            f"security.protocol=SASL_SSL\nssl.ca.location={self._world.authority}\n"
            f"sasl.mechanism=SCRAM-SHA-512\nsasl.username={self.name}\nsasl.password={password}\n"
        )

    def change(self):
        self._world.admin.change_password(self.name, "new")

    def send(self, value):
        with Producer(self._world.address, security=self._world.security()) as producer:
            producer.send(self.name, value)


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    with ExitStack() as held:
        yield World(tmp_path_factory.mktemp("outages"), held)


@pytest.fixture
def user(world, tmp_path):
    world.running.broker.logins.attempts = LoginRateLimiter()  # earlier tests have raised the delay
    return User(world, tmp_path / "link-profiles" / "east")


def is_refused(client, reason=WRONG):
    health = client.health()
    return not health.ok and reason in repr(health)


def after_refusal(client, repair, reason=WRONG):
    """Repair the credentials in a thread, once the client reports the refusal."""

    def watch():
        wait_until(lambda: is_refused(client, reason), timeout_s=WAIT_S)
        repair()

    thread = threading.Thread(target=watch)
    thread.start()
    return thread


@pytest.mark.parametrize("shell", SHELLS)
def test_producer_waits_for_its_new_password(world, user, shell):
    async def scenario(clients):
        async with clients.producer(world.address, security=user.security) as producer:
            await maybe_await(producer.send(user.name, b"first"))
            user.change()
            repair = after_refusal(producer, lambda: user.write("new"))
            assert (await maybe_await(producer.send(user.name, b"second"))).offset == 1
            repair.join()
            assert producer.health().ok

    run_on(shell, scenario)


def test_submitted_record_expires_with_the_refusal(world, user):
    def outcome():  # on a busy machine, a record may expire before its login is answered
        return producer.submit(user.name, b"value").exception()

    with Producer(world.address, security=user.security, delivery_timeout_ms=1500) as producer:
        wait_until(lambda: outcome() is None, timeout_s=WAIT_S)
        user.change()
        wait_until(lambda: isinstance(outcome(), NotAllowedError), timeout_s=WAIT_S)


@diagonal
@pytest.mark.parametrize("shell", SHELLS)
@pytest.mark.parametrize("kind", ["Consumer", "QueueConsumer", "transform"])
def test_worker_waits_for_its_new_password(world, user, kind, shell):
    seen, consumers = [], []
    options = {"group": user.name, "security": user.security}
    if kind == "QueueConsumer":
        world.admin.create_queue(user.name, user.name)
    else:
        options["start"] = "earliest"

    async def scenario(clients):
        async def handle_async(record, *_):
            seen.append(record.value)

        handle = (
            (lambda record, *_: seen.append(record.value)) if clients.blocking else handle_async
        )
        name = ("" if clients.blocking else "Async") + kind.replace("transform", "Consumer")
        consumers.append(getattr(streambus_client, name)(world.address, user.name, **options))
        async with clients.producer(world.address, security=user.security) as producer:
            try:
                if kind == "transform":
                    await maybe_await(consumers[0].transform(handle, producer))
                else:
                    await maybe_await(consumers[0].run(handle))
            finally:
                await maybe_await(consumers[0].close())

    def wait(condition):
        wait_until(lambda: condition() or (running.done() and running.result()), timeout_s=WAIT_S)

    user.send(b"first")
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(run_on, shell, scenario)
        try:
            wait(lambda: seen)
            user.change()
            wait(lambda: is_refused(consumers[0]))
            user.write("new")
            user.send(b"second")
            wait(lambda: b"second" in seen and consumers[0].health().ok)
        finally:
            consumers[0].stop()
        running.result()


@diagonal
@pytest.mark.parametrize("shell", SHELLS)
@pytest.mark.parametrize(
    ("kind", "is_same_login"),
    [("Consumer", True), ("QueueConsumer", True), ("transform", True), ("transform", False)],
)
def test_first_login_of_a_handlers_producer(world, user, shell, kind, is_same_login):
    """It waits if the consumer has logged in with the same credentials, and else fails at once."""
    other = Security(world.authority, user=user.name, password="never valid")
    options = {"group": user.name, "security": user.security}
    if kind == "QueueConsumer":
        world.admin.create_queue(user.name, user.name)
    else:
        options["start"] = "earliest"

    async def scenario(clients):
        name = ("" if clients.blocking else "Async") + kind.replace("transform", "Consumer")
        consumer = getattr(streambus_client, name)(world.address, user.name, **options)
        repairs = []

        def rotate():
            if is_same_login and not repairs:
                user.change()
                repairs.append(after_refusal(producer, lambda: user.write("new")))

        def handle(_record, transaction=None):
            rotate()
            (transaction or producer).send(user.name, b"output")
            consumer.stop()

        async def handle_async(_record, transaction=None):
            rotate()
            await (transaction or producer).send(user.name, b"output")
            consumer.stop()

        security = Security.from_profile(str(user.folder)) if is_same_login else other
        async with clients.producer(world.address, security=security) as producer:
            try:
                handler = handle if clients.blocking else handle_async
                if kind == "transform":
                    await maybe_await(consumer.transform(handler, producer))
                else:
                    await maybe_await(consumer.run(handler))
            finally:
                await maybe_await(consumer.close())
        repairs[0].join()

    user.send(b"first")
    with nullcontext() if is_same_login else pytest.raises(NotAllowedError, match=WRONG):
        run_on(shell, scenario)


def test_login_is_shared_only_after_a_success_and_within_the_block():
    own, same, other = LoginHistory("ann"), LoginHistory("ann"), LoginHistory("bob")
    with own.shared():
        assert not same.has_worked
        own.has_succeeded = True
        assert (same.has_worked, other.has_worked) == (True, False)
    assert not same.has_worked


JOBS = """
import time
from pathlib import Path
from streambus_client import Admin, ClientError, Security

def log_in(on_refusal):
    with Admin({address!r}, security=Security.chosen(), request_timeout_ms=500) as admin:
        while True:
            try:
                return admin.list_topics()
            except ClientError as error:
                if not error.retriable:
                    raise
                if {wrong!r} in str(error):
                    on_refusal(error)

def fail(error):
    raise error

def handle(record):
    Path("started").touch()
    while not Path("changed").exists():
        time.sleep(0.01)
    log_in(fail)
    Path("handled").touch()

if Path("changed").exists():
    log_in(lambda _: Path("replaced").touch())
"""


def test_first_logins_in_the_processes_of_a_worker(world, user, tmp_path, monkeypatch):
    """A job's client is refused, and then a client of the process that replaces the job's."""

    def wait(name):
        wait_until(lambda: Path(name).exists() or worker.poll() is not None, timeout_s=2 * WAIT_S)

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("STREAMBUS_PROFILE", str(user.folder))
    Path("jobs.py").write_text(JOBS.format(address=world.address, wrong=WRONG))
    world.admin.create_queue(user.name, user.name)
    user.send(b"first")
    line = f"worker jobs:handle --queue {user.name} --processes 1 --child-jobs-max 1"
    with start(*line.split(), address=world.address) as worker:
        try:
            wait("started")
            user.change()
            Path("changed").touch()
            wait("replaced")
            user.write("new")
            wait("handled")
        finally:
            worker.terminate()
        done = end(worker)
    assert (done.returncode, Path("handled").exists()) == (0, True), done.stderr


async def settled(admin, expected=None):
    """Repeat a call with a short timeout until it has the expected outcome, and then once more."""

    async def outcome():
        try:
            await maybe_await(admin.list_topics())
        except ClientError as error:
            return error
        return None

    deadline_s = time.monotonic() + WAIT_S
    while not isinstance(found := await outcome(), expected or NoneType):
        assert time.monotonic() < deadline_s, found
    return await outcome() if expected else None


@pytest.mark.parametrize("shell", SHELLS)
@pytest.mark.parametrize(
    ("password", "expected"), [("old", NotAllowedError), ("", InvalidArgumentError)]
)
def test_error_keeps_its_type_when_the_time_is_up(world, user, shell, password, expected):
    async def scenario(clients):
        async with clients.admin(world.address, security=user.security, **IMPATIENT) as admin:
            await settled(admin)
            user.write(password)
            user.change()
            late = await settled(admin, expected)
            assert (type(late), late.retriable) == (expected, True)
        async with clients.admin(world.address, security=user.security) as admin:
            with pytest.raises(expected) as first, suppress_denial():
                await maybe_await(admin.list_topics())
            assert not first.value.retriable

    run_on(shell, scenario)


def test_record_is_not_blamed_while_its_schema_cannot_be_examined(world, user):
    codec = Avro(schema='"long"')
    user.send(b"\0\0\0\0\7")
    with pytest.raises(DecodeError) as failure:
        world.running.records(Topic(user.name, value=codec), security=user.security)
    with Admin(world.address, security=user.security, **IMPATIENT) as admin:
        asyncio.run(settled(admin))
        user.change()
        asyncio.run(settled(admin, NotAllowedError))
        with pytest.raises(ClientError) as outage:
            admin._run(Diagnosis().examine(admin._session, codec, failure.value))
    assert outage.value.retriable


def test_client_waits_for_a_valid_certificate(tmp_path):
    certificates = Certificates(tmp_path, ago=dt.timedelta(hours=2))
    config = config_for(tmp_path / "data", security=certificates.broker(1))
    bob, foreign = certificates.user("bob"), Certificates(tmp_path / "other").authority
    with (
        EmbeddedBroker(config) as broker,
        Admin(broker.address, security=certificates.user("admin")) as root,
        Admin(broker.address, security=bob, **IMPATIENT) as admin,
    ):
        asyncio.run(settled(admin))
        root.revoke_certificates("bob")
        assert asyncio.run(settled(admin, NotAllowedError)).retriable
        certificates.write("user-bob", "client", foreign.issue("user", "bob"))
        assert asyncio.run(settled(admin, CertificateRefusedError)).retriable
        certificates.ago = dt.timedelta(seconds=-5)
        certificates.user("bob")
        asyncio.run(settled(admin))


def test_stopped_broker_is_not_reported_as_a_refusal(tmp_path):
    with ExitStack() as held:
        world = World(tmp_path, held)
        user = User(world, tmp_path / "profile")
        with Admin(world.address, security=user.security, **IMPATIENT) as admin:
            asyncio.run(settled(admin))
            user.change()
            asyncio.run(settled(admin, NotAllowedError))
            world.running.stop()
            asyncio.run(settled(admin, BrokerUnreachableError))


def test_connector_waits_for_its_new_password(world, user, tmp_path):
    lines = tmp_path / "lines.log"
    lines.write_text("first\n")
    with Pipeline(world.running, tmp_path) as pipeline:
        pipeline.cluster = Cluster(world.address, user.security)
        pipeline.admin = pipeline.enter_context(pipeline.cluster.admin())
        running = pipeline.start(pipeline.source(type="tail", paths=[str(lines)], topic=user.name))
        running.wait_for_records(1)
        user.change()
        running.wait_for("retrying")
        user.write("new")
        with lines.open("a") as file:
            file.write("second\n")
        running.wait_for_records(2)


def test_task_that_starts_during_a_rotation_keeps_no_warning(world, user, tmp_path):
    ended = threading.Event()
    ended.set()
    user.change()
    with Pipeline(world.running, tmp_path) as pipeline:
        pipeline.cluster = Cluster(world.address, user.security)
        pipeline.admin = pipeline.enter_context(pipeline.cluster.admin())
        task = pipeline.task(pipeline.source(type="tail", paths=["a.log"], topic=user.name))
        publish(task, ended, threading.Event())
    assert not task.context.warnings


def test_link_waits_for_its_new_password(world, user, tmp_path):
    with (
        EmbeddedBroker(
            config_for(tmp_path / "west", link_profiles=str(user.folder.parent))
        ) as west,
        Admin(west.address) as target,
    ):
        user.send(b"first")
        patiently(
            lambda: target.create_link("prod", world.address, profile="east", topics=[user.name])
        )
        west.records(user.name, count=1, timeout=WAIT_S)
        user.change()
        wait_until(lambda: WRONG in repr(target.link_status("prod")), timeout_s=WAIT_S, pause_s=0.2)
        user.write("new")
        user.send(b"second")
        west.records(user.name, count=2, timeout=WAIT_S)


def test_migration_waits_for_its_new_password(world, user, tmp_path):
    properties = str(user.folder / "kafka.properties")

    async def first_login():
        async with KafkaCluster(world.address, read_security_config(properties)) as cluster:
            await cluster.topics()

    with EmbeddedBroker(config_for(tmp_path / "target")) as target:
        options = ("--source-config", properties, "-t", user.name)
        move = MigrationRunner(tmp_path, world.address, target.address, *options)
        user.send(b"first")
        move.make_plan()
        move.run("topics")
        with move.running("copy"):
            target.records(user.name, count=1, timeout=WAIT_S)
            refusals = world.log.getvalue().count(WRONG)
            user.change()
            wait_until(lambda: world.log.getvalue().count(WRONG) > refusals + 1, timeout_s=WAIT_S)
            with pytest.raises(SourceLoginError) as first:
                asyncio.run(first_login())
            assert first.type is SourceLoginError
            user.write("new")
            user.send(b"second")
            target.records(user.name, count=2, timeout=WAIT_S)


def test_first_checkpoint_of_a_migration_is_no_first_login(world, user, monkeypatch):
    async def scenario():
        async with open_target(SimpleNamespace(target=world.address)) as (_, admin, checkpoints):
            await admin.list_topics()
            user.change()
            repair = after_refusal(checkpoints._producer, lambda: user.write("new"))
            await checkpoints._producer.send(user.name, b"checkpoint")
            repair.join()

    monkeypatch.setenv("STREAMBUS_PROFILE", str(user.folder))
    asyncio.run(scenario())
