"""A change whose client has reported a timeout does not start when the cluster recovers."""

import asyncio
import http.client
import json
import os
import signal
import subprocess
import sys
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path

import pytest

from streambus_broker.demo.server import ServerProcess
from streambus_broker.testing import SimulatedCluster
from streambus_client import Admin, AsyncAdmin, TopicPartition
from streambus_client.errors import ClientError
from streambus_protocol import (
    COORDINATION_TOPIC,
    AlterGroupRequest,
    AlterMemberRequest,
    GroupOffset,
    coordination_partition,
)
from streambus_protocol.kafka.messages import offset_commit
from streambus_protocol.kafka.messages.delete_groups import DeleteGroupsRequest
from tests.broker.matrices import diagonal
from tests.broker.raw import RawClient
from tests.support.kafka_client import KafkaClient
from tests.support.ports import free_ports

CHANGES = {
    "rebalance": lambda admin: admin.rebalance(),
    "replace": lambda admin: admin.replace_broker(1, 2),
    "factor": lambda admin: admin.set_replication_factor("t", 3),
    "create": lambda admin: admin.create_topic("u"),
    "delete": lambda admin: admin.delete_topic("t"),
}


@diagonal
@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("stalled", ["controller", "followers"])
def test_a_change_that_timed_out_never_starts(change, stalled):
    cluster = SimulatedCluster(1)

    async def program():
        async with AsyncAdmin(cluster.address, random=cluster.random) as admin:
            await admin.create_topic("t", partitions=3, replication_factor=1)
            await admin.reassign({TopicPartition("t", each): (1,) for each in range(3)})
            await asyncio.sleep(2)
            paused = {(await admin.describe_cluster()).controller}
            if stalled == "followers":
                paused = set(cluster.machines) - paused
            await time_out(cluster, paused, CHANGES[change])
            assert [each.name for each in await admin.list_topics()] == ["t"]
            assert {e.replicas for e in (await admin.describe_topic("t")).partitions} == {(1,)}

    cluster.run(program)


async def time_out(cluster, paused, change, timeout_ms=300):
    """Try a change while some brokers are stalled, and let them recover."""
    options = {"request_timeout_ms": timeout_ms, "random": cluster.random}
    async with AsyncAdmin(cluster.address, **options) as hasty:
        await hasty.describe_cluster()  # these two open the connections
        await hasty.list_groups()
        for node in paused:
            cluster.pause(node)
        with pytest.raises(ClientError):
            await change(hasty)
        await asyncio.sleep(0.05)
        for node in paused:
            cluster.resume(node)
        await asyncio.sleep(3)


@pytest.mark.parametrize("stalled", ["coordinator", "followers"])
def test_a_group_stays_if_its_deletion_timed_out(stalled):
    cluster = SimulatedCluster(1)

    async def program():
        async with AsyncAdmin(cluster.address, random=cluster.random) as admin:
            await admin.create_topic("t")
            await admin.reset_group("g", {TopicPartition("t", 0): 0})
            await asyncio.sleep(2)
            shards = (await admin.describe_topic(COORDINATION_TOPIC)).partitions
            paused = {shards[coordination_partition("g")].leader}
            if stalled == "followers":
                paused = set(cluster.machines) - paused
            await time_out(cluster, paused, lambda hasty: hasty.delete_group("g"))
            assert [each.name for each in await admin.list_groups()] == ["g"]

    cluster.run(program)


@diagonal
@pytest.mark.parametrize("action", ["restart", "transfer"])
@pytest.mark.parametrize("stalled", ["controller", "target"])
def test_a_restart_or_transfer_that_timed_out_never_starts(action, stalled):
    cluster, restarts = SimulatedCluster(1), []

    async def program():
        async with AsyncAdmin(cluster.address, random=cluster.random) as admin:
            await asyncio.sleep(2)
            controller = (await admin.describe_cluster()).controller
            target = controller % 3 + 1
            node = cluster.machines[target].broker.node
            node.environment = replace(node.environment, restart=lambda: restarts.append(target))
            paused = {target if stalled == "target" else controller}
            await time_out(cluster, paused, lambda hasty: hasty.alter_member(target, action), 100)
            assert ((await admin.describe_cluster()).controller, restarts) == (controller, [])
            await admin.alter_member(target, action)
            assert restarts or (await admin.describe_cluster()).controller == target

    cluster.run(program)


def test_a_stopped_process_drops_the_changes_of_clients_that_have_left(tmp_path):
    address = f"127.0.0.1:{free_ports(1)[0]}"
    command = [Path(sys.executable).with_name("streambus"), "serve", f"--data-dir={tmp_path}"]
    native = (
        AlterGroupRequest("g", (GroupOffset("t", 0, 1),), delete=False, validate_only=False),
        AlterGroupRequest("g", (), delete=True, validate_only=False),
        AlterMemberRequest("restart", 1, "", 0),
    )
    with ExitStack() as stack:
        enter = stack.enter_context
        broker = enter(subprocess.Popen([*command, f"--listen={address}", "--http=off"]))
        stack.callback(broker.kill)
        admin = enter(Admin(address, request_timeout_ms=60_000))
        admin.create_topic("t", partitions=1)
        admin.reset_group("g", {TopicPartition("t", 0): 0})
        witness, *clients = (enter(RawClient(address)) for _ in range(len(native) + 1))
        with KafkaClient(address) as kafka:
            kafka.fetch("t")
            broker.send_signal(signal.SIGSTOP)
            os.waitpid(broker.pid, os.WUNTRACED)
            kafka.send(DeleteGroupsRequest(("g",)), 2)
        for client, request in zip(clients, native, strict=True):
            with client:
                client.send(request)
        broker.send_signal(signal.SIGCONT)
        admin.create_topic("later")
        assert admin.describe_group("g").partitions[0].offset == 0
        assert not witness.fetch("t", 0).error


def kafka_reset(offset):
    rows = (offset_commit.OffsetCommitRequestPartition(0, offset),)
    topics = (offset_commit.OffsetCommitRequestTopic("t", partitions=rows),)
    return offset_commit.OffsetCommitRequest("kafka", topics=topics)


def post(browser, path, body):
    kind = "json" if body.startswith("{") else "x-www-form-urlencoded"
    headers = {"Cookie": "streambus_console=s", "Content-Type": f"application/{kind}"}
    browser.request("POST", path, body, headers)


def test_http_changes_and_kafka_resets_start_only_for_clients_that_wait(tmp_path):
    address, web = (f"127.0.0.1:{port}" for port in free_ports(2))
    flags = [f"--http={web}", "--console-writes"]
    posts = [
        ("/console/change", "secret=s&sure=1&do=create-topic&name=new"),
        ("/console/change", "secret=s&sure=1&do=delete-group&name=g&typed=g"),
        ("/subjects/s/versions", json.dumps({"schema": '"int"'})),
    ]
    with ExitStack() as stack:
        broker = ServerProcess(str(tmp_path), address, flags)
        stack.callback(broker.resume_and_stop)
        broker.start()
        admin = stack.enter_context(Admin(address, request_timeout_ms=60_000))
        admin.create_topic("t", partitions=1)
        for group in ("g", "kafka"):
            admin.reset_group(group, {TopicPartition("t", 0): 0})
        witness, *browsers = (
            stack.enter_context(closing(http.client.HTTPConnection(web, timeout=60)))
            for _ in range(len(posts) + 1)
        )

        def get(browser, path):
            browser.request("GET", path)
            return browser.getresponse().read()

        def effects(barrier):
            post(witness, f"/subjects/{barrier}/versions", json.dumps({"schema": '"long"'}))
            witness.getresponse().read()
            admin.create_topic(barrier)
            return [
                "new" in [each.name for each in admin.list_topics()],
                "g" not in [each.name for each in admin.list_groups()],
                "s" in json.loads(get(witness, "/subjects")),
                admin.describe_group("kafka").partitions[0].offset,
            ]

        for browser in browsers:
            get(browser, "/console/")
        with KafkaClient(address) as kafka:
            kafka.fetch("t")
            broker.pause()
            os.waitpid(broker.pid, os.WUNTRACED)
            kafka.send(kafka_reset(1), 8)
        for browser, request in zip(browsers, posts, strict=True):
            post(browser, *request)
            browser.close()
        broker.resume()
        assert effects("first") == [False, False, False, 0]
        for request in posts:
            post(witness, *request)
            witness.getresponse().read()
        with KafkaClient(address) as kafka:
            for offset in range(20):  # pipelined commits keep their order
                kafka.send(kafka_reset(offset), 8)
            assert not any(kafka.receive().topics[0].partitions[0].error_code for _ in range(20))
        assert effects("second") == [True, True, True, 19]
