"""A shop leaves a secured Kafka by the guide's commands, rolls back, and leaves again.

The copy and each switch are killed once. Both producers and their proxies run through all three
switches. ``pytest -s`` shows the commands and their output.

``STREAMBUS_TEST_HISTORY_GB`` sets the history's size, 5 by default. The disk holds it four times.
``STREAMBUS_TEST_PYTHON`` selects another installation for the brokers and the commands.
"""

import json
import os
import re
import shutil
import sys
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from streambus_broker.demo.cluster import local_addresses
from tests.migrate.drill.clusters import PASSWORD, Endpoint, secured_brokers, secured_kafka
from tests.migrate.drill.guide import PROPERTIES, REGISTRY_OPTIONS, Shell, commands
from tests.migrate.drill.shop import INPUTS, Shop
from tests.support.kafka import FRUGAL_JVM, jars
from tests.support.teams import migration_grants
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.skipif(not os.environ.get("STREAMBUS_TEST_DRILLS"), reason="hatch run drills"),
    pytest.mark.timeout(3600),
]
HISTORY_BYTES = int(1e9 * float(os.environ.get("STREAMBUS_TEST_HISTORY_GB", "5")))
PYTHON = Path(os.environ.get("STREAMBUS_TEST_PYTHON", sys.executable))


def add_team(shell, admin):
    """Give the commands a user with the guide's grants. Only ``as_admin`` runs others."""
    shell.run("streambus user add team -b streambus:9092 --profile ./team")
    topics, groups = ["orders", "payments", "totals", "sums-*"], ["billing", "sums", "ledger"]
    admin.alter_grants("team", add=migration_grants(topics, groups))
    return str(Path("team").absolute())


def as_admin(line):
    return f"env STREAMBUS_PROFILE=target/admin {line}"


def prepare(kafka, kafka_admin, target):
    tool = f"java {' '.join(FRUGAL_JVM)} -cp '{jars()}/*' org.apache.kafka.tools.AclCommand"
    shell = Shell(
        {
            "kafka-acls.sh …": f"{tool} --bootstrap-server {kafka_admin} 2>>acls.log",
            "kafka:9092": kafka.address,
            "http://registry:8081": kafka.registry_url,
            "streambus:9092": target.address,
            "streambus:9192": target.registry_url.removeprefix("https://"),
            "PASSWORD": PASSWORD,
        }
    )
    login = shell.fill(PROPERTIES)
    Path("kafka.properties").write_text(login)
    Path("streambus.properties").write_text(login.replace("kafka-ca.crt", target.ca))
    Path("password").write_text(PASSWORD)
    shell.run(*commands("Prepare"))
    return shell


def copy_cluster(shell, admin):
    def has_copied_some(_output):
        return any(each.latest for each in admin.offsets("payments"))

    plan, topics, copy, status = commands("Copy")
    shell.run(plan, topics)
    assert {len(each.replicas) for each in admin.describe_topic("payments").partitions} == {3}
    shell.kill_and_repeat(copy, has_copied_some)
    acls, quotas, users = commands("ACLs, quotas and users")
    shell.run(status, as_admin(acls), quotas)
    for line in re.findall(r"streambus user add \w+", shell.run(as_admin(users), code=7)):
        shell.run(as_admin(f"{line} -b streambus:9092 --password-file password"))
    *grants, schemas = commands("Schemas")
    shell.run(*map(as_admin, [users, *grants]), schemas)


@contextmanager
def proxy(shell):
    [line], [address] = commands("Dual write"), local_addresses(1)
    with shell.running(line.replace("127.0.0.1:9094", address)) as (process, output):
        wait_until(lambda: "producers may connect" in output() or process.poll() is not None)
        assert process.poll() is None, output()
        yield Endpoint(address)
        process.terminate()
        assert process.wait() == 0, output()


def switch(shell, heading, kill_when):
    dry_run, real = (f"{line} {REGISTRY_OPTIONS}" for line in commands(heading))
    shell.run(dry_run)
    shell.kill_and_repeat(real, kill_when)


def copy_again(shell):
    rows = json.loads(shell.run(f"{commands('Copy')[-1]} -o json 2>status.log"))["topics"]
    names = {row["topic"] for row in rows if row["state"] == "rolled back"}
    assert names.isdisjoint(INPUTS), "the history must not be copied again"
    shell.run(*(line.replace("TOPIC…", " ".join(names)) for line in commands("Migrating again")))


def test_cutover_rollback_and_cutover_keep_each_record_once(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("STREAMBUS_TEST_KAFKA", "1")  # allows Maven to fetch Kafka
    monkeypatch.setenv("PATH", str(PYTHON.parent), prepend=os.pathsep)
    shop, [verify] = Shop(), commands("Verify")
    with (
        secured_kafka(tmp_path) as (kafka, kafka_admin),
        secured_brokers(tmp_path / "target", PYTHON) as (target, admin),
        ExitStack() as proxied,
    ):

        def is_read_only():  # of the first topic, so that a kill falls in the middle of a switch
            return admin.describe_topic("orders").config.get("importing") == "true"

        monkeypatch.setenv("STREAMBUS_PROFILE", str(Path(target.ca).parent))
        monkeypatch.setenv("SSL_CERT_FILE", target.ca)
        shell = prepare(kafka, kafka_admin, target)
        monkeypatch.setenv("STREAMBUS_PROFILE", add_team(shell, admin))
        shop.write_history(kafka_admin, HISTORY_BYTES)
        shop.register_schema(kafka)
        with shop.consuming(kafka):
            with shop.producing(kafka, kafka):
                shop.wait_for_progress(kafka)
                copy_cluster(shell, admin)
            proxies = [proxied.enter_context(proxy(shell)) for _ in range(2)]
            proxied.enter_context(shop.producing(*proxies))
            shop.register_schema(kafka)
            shop.wait_for_progress(kafka)
            shell.run(verify)
        switch(shell, "Cutover", lambda output: "group billing moved" in output)

        with shop.consuming(target):
            shop.register_schema(target)
            shop.wait_for_progress(target)
        switch(shell, "Rollback", lambda _: is_read_only())

        shutil.rmtree("state")  # as the section on Kafka Streams says
        with shop.consuming(kafka):
            shop.register_schema(kafka)
            shop.wait_for_progress(kafka)
            copy_again(shell)
            shell.run(verify)
        switch(shell, "Cutover", lambda _: not is_read_only())

        with shop.consuming(target):
            shop.register_schema(target)
            shop.wait_for_progress(target)
            proxied.close()
            with shop.producing(target, target):
                shop.wait_for_progress(target)
            shop.wait_for_groups(target)
        shop.check_ledger(target)
        waits_s = shop.waits_s.values()
        print(f"{len(waits_s):,} live records; the longest wait was {max(waits_s):.1f} s")
        shell.run(f"{verify} {REGISTRY_OPTIONS}", commands("Copy")[-1])
        assert "no record is stranded" in shell.run(*commands("Records left in Kafka"))
