"""This version finishes a migration that a release began, and a release reads its plans."""

import json
import subprocess
import sys

import pytest

from streambus_client import Admin, TopicPartition
from tests.migrate.cluster import fill
from tests.migrate.real.programs import read_all
from tests.migrate.test_whole_switch import CUTOVER, offsets, write
from tests.releases.archive import shared_prefix
from tests.support.kafka_client import KafkaClient
from tests.support.slices import full_only
from tests.support.waiting import wait_until

pytestmark = pytest.mark.timeout(600)
COMMANDS = """
import json, sys
from streambus_migrate.cli import app
for command in json.loads(sys.argv[2]):
    if code := app([*command, sys.argv[1]], standalone_mode=False):
        sys.exit(code)
"""
PROXY = """
import sys
from streambus_migrate.dual_write import dual_write
with dual_write(sys.argv[1], target_kafka=sys.argv[2]) as address:
    print(address, flush=True)
    sys.stdin.read()
"""


@pytest.fixture(
    scope="module",
    params=[pytest.param("d3b8c102", marks=full_only), "9ab3e4c0"],
    ids=["0.8.0", "0.9.0"],
)
def release(request, tmp_path_factory):
    return shared_prefix(request.param, tmp_path_factory)


def values(broker, topic):
    return b"".join(each.value for each in read_all(broker.address, topic))


def test_migration_of_a_release_is_finished_from_each_phase(release, source, target, move):
    def earlier(*commands, code=0):
        program = [*release, sys.executable, "-c", COMMANDS, move.plan, json.dumps(commands)]
        done = subprocess.run(program, capture_output=True)
        assert done.returncode == code, done.stderr

    names = ("copied", "switched", "returning")
    with Admin(source.address) as old, Admin(target.address) as new:
        for name in names:
            old.create_topic(name, partitions=1)
            write(source, name, b"0", b"1", key=b"k")
            old.reset_group(name, {TopicPartition(name, 0): 1})
        earlier(
            ["plan", "--from", move.source, "-b", move.target, "--watch", "0", "--output"],
            ["topics"],
            ["copy", "--until-caught-up"],
            [*CUTOVER, "-t", "switched", "-t", "returning"],
        )
        write(source, "copied", b"2", b"3")
        for name in names[1:]:
            write(target, name, b"2", key=b"k")
            write(target, name, b"3")
        # Kafka refuses the record without a key, so the checkpoint keeps a pending batch.
        old.alter_topic("returning", config={"cleanup_policy": "compact"})
        earlier(["rollback", "-t", "returning"], code=7)
        old.alter_topic("returning", config={"cleanup_policy": "delete"})
        assert values(source, "returning") == b"012"

        rows = json.loads(move.run("status", "-o", "json", code=8))["topics"]
        found = [(row["state"], row["behind"]) for row in rows]
        assert found == [("copying", 2), ("rolling back", 1), ("cut over", 2)]
        move.run("verify", "-t", "copied", "-t", "switched")
        move.run(*CUTOVER, "-t", "copied", "-t", "switched")
        for name in names:
            assert offsets(new, name) == [1]
            new.reset_group(name, {TopicPartition(name, 0): 4})
        move.run("rollback")
        move.run(*CUTOVER)
        assert move.verify()["whole"]
        for name in names:
            assert values(source, name) == values(target, name) == b"0123"
            assert offsets(old, name) == offsets(new, name) == [4]
        old.create_topic("later", partitions=1)
        write(source, "later", b"0")
        assert "topic later is in Kafka" in move.run("status")


@pytest.mark.parametrize("release", ["9ab3e4c0"], ids=["0.9.0"], indirect=True)
def test_embedded_proxy_of_a_release_uses_a_new_plan_and_checkpoints(release, source, target, move):
    def produce(value):
        command = [*release, sys.executable, "-c", PROXY, move.plan, target.address]
        pipe = subprocess.PIPE
        with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True) as proxy:
            with KafkaClient(proxy.stdout.readline().strip()) as client:
                fill(client, "a", 0, value)
            wait_until(lambda: values(source, "a") == values(target, "a"), "the secondary follows")
        assert proxy.returncode == 0

    with Admin(source.address) as old:
        old.create_topic("a", partitions=1)
    move.move()
    produce(b"0")
    move.run(*CUTOVER)
    produce(b"1")
    write(target, "a", b"2")
    move.run("rollback")
    assert values(source, "a") == b"012"
