"""The guide's commands on real brokers, with permissions, audit, metrics and the check."""

from __future__ import annotations

import asyncio
import json
import re
import runpy
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from streambus_broker import BrokerConfig, EmbeddedBroker
from streambus_broker.http.metrics.broker import Metrics
from streambus_client import Admin, Producer, TopicPartition
from streambus_client.errors import NotAllowedError
from tests.broker.secured import Certificates
from tests.links.test_processes import patiently
from tests.repository.conftest import ROOT
from tests.repository.test_command_guide import run_line
from tests.support.command_line import streambus
from tests.support.teams import log_in, prefix_grants
from tests.support.waiting import wait_until

GUIDE = (ROOT / "docs/operations/links.md").read_text(encoding="utf-8")
BLOCKS = re.findall(r"^```sh\n(.*?)^```$", GUIDE, re.MULTILINE | re.DOTALL)
LINES = [line for block in BLOCKS for line in block.splitlines() if "streambus" in line]
EAST = BrokerConfig(data_dir="east", listen="127.0.0.1:0", http="off")
WEST = replace(EAST, data_dir="west")


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def test_failover_and_failback(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    certificates = Certificates(tmp_path / "certificates")
    root, team = certificates.user("admin"), certificates.user("team")
    secured = (replace(each, security=certificates.broker(1)) for each in (EAST, WEST))
    with EmbeddedBroker(next(secured)) as east, EmbeddedBroker(next(secured)) as west:
        for name, broker in (("east", east), ("west", west)):
            shutil.copytree(root.authority.parent, f"{name}/link-profiles/other")
            with Admin(broker.address, security=root) as admin:
                admin.alter_grants("team", add=prefix_grants("orders", "billing"))
        printed = []
        for written in (each for each in LINES if " -b $" in each):
            log_in(monkeypatch, root if " link " in written else team)
            line = written.replace(" --from ", " --source-profile other --from ")
            done = run_line(line.replace("$EAST", east.address).replace("$WEST", west.address), "")
            if " consume " in line:
                printed.append(" ".join(done.stdout.decode().split()))
    assert printed == ["one two", "three", "one two three four five stranded"]


def test_a_stopped_copy_shows_in_status_check_and_metrics() -> None:
    with (
        EmbeddedBroker(EAST) as east,
        EmbeddedBroker(WEST) as west,
        Admin(east.address) as source,
        Admin(west.address) as target,
    ):
        source.create_topic("orders")
        patiently(lambda: target.create_link("prod", east.address))
        target.wait_for_link("prod")
        source.delete_topic("orders")
        source.create_topic("orders")
        wait_until(lambda: target.link_status("prod").topics[0].state == "stopped", "the stop")
        for command in ("link status", "link status prod --wait", "cluster check"):
            done = streambus(*command.split(), address=west.address)
            assert done.returncode == 8
            assert b"created another" in done.stderr
        assert streambus("link", "status", "none", address=west.address).returncode == 5
        assert west.broker is not None
        page = asyncio.run(Metrics(west.broker).render("small"))
        assert b'streambus_link_stopped_topics{link="prod"} 1.0' in page


def test_exit_codes_show_what_a_switch_leaves_behind():
    with (
        EmbeddedBroker(EAST) as east,
        EmbeddedBroker(WEST) as west,
        Admin(east.address) as source,
        Admin(west.address) as target,
    ):
        source.create_topic("orders", partitions=1)
        patiently(lambda: target.create_link("prod", east.address))
        target.promote_link("prod", now=True)
        run_line("echo late | streambus produce orders", east.address)
        wait_until(lambda: target.link_status("prod").problems, "the comparison")
        for command in ("link status", "link promote prod --yes", "cluster check"):
            done = streambus(*command.split(), address=west.address)
            assert done.returncode == 8
            assert b"only in the former source" in done.stderr
        for admin in (source, target):
            admin.create_topic("both")
        for flag in ("--dry-run", "--yes"):
            assert source.list_links() == []
            done = streambus(
                "link", "reverse", "prod", "--from", west.address, flag, address=east.address
            )
            assert done.returncode == 8
            assert b"'both': another topic" in done.stderr


def test_two_secured_clusters(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    there, here = Certificates(tmp_path / "there"), Certificates(tmp_path / "here")
    root = there.user("admin")
    with (
        EmbeddedBroker(replace(EAST, security=there.broker(1))) as east,
        EmbeddedBroker(replace(WEST, security=here.broker(1))) as west,
        Admin(east.address, security=root) as source,
        Producer(east.address, security=root) as producer,
        Admin(west.address, security=here.user("admin")) as target,
        Admin(west.address, security=here.user("olga")) as operator,
    ):
        monkeypatch.setenv("STREAMBUS_PROFILE", str(there.path / "user-admin"))
        for line in (each for each in LINES if " -b $" not in each):
            run_line(line, east.address)
        source.alter_grants("west", add=["read group:billing"], remove=["read group:*"])
        shutil.copytree("from-east", "west/link-profiles/from-east")
        for topic in ("orders", "salaries"):
            source.create_topic(topic, partitions=1)
            producer.send(topic, b"one")
        for group in ("billing", "hidden"):
            source.reset_group(group, {TopicPartition("orders", 0): 1})
        target.alter_grants("olga", add=["operate"])
        for choose_source in (operator.create_link, operator.reverse_link, operator.check_reversal):
            with pytest.raises(NotAllowedError, match="grant olga admin"):
                choose_source("prod", east.address, profile="from-east")
        patiently(lambda: target.create_link("prod", east.address, profile="from-east"))
        source.alter_grants("west", remove=["manage orders*"])
        checks = []
        patiently(lambda: checks.append(operator.check_promotion("prod")))
        [found] = checks
        assert "cannot close the source's topics" in found.problems[-1]
        assert "lacks `read group:*`" in found.warnings[0]
        assert "hidden" not in str(found)
        source.alter_grants("west", add=["manage orders*"])
        patiently(lambda: operator.promote_link("prod"))
        status, audit = operator.link_status("prod"), json.dumps(target.audit_log())
        assert [each.topic for each in status.topics] == ["orders"]
        assert [each.name for each in target.list_groups()] == ["billing"]
        assert target.offsets("orders")[0].latest == 1
    assert '"action": "create"' in audit
    assert '"action": "promote"' in audit
    password = Path("from-east/password").read_bytes().strip()
    files = [each for each in Path("west").rglob("*") if each.is_file()]
    assert [each.name for each in files if password in each.read_bytes()] == ["password"]
    assert password.decode() not in f"{status} {audit}"


def test_the_script_copies_grants_roles_and_revocations(tmp_path):
    there, here = Certificates(tmp_path / "there"), Certificates(tmp_path / "here")
    blocks = re.findall(r"^```python\n(.*?)^```$", GUIDE, re.MULTILINE | re.DOTALL)
    [script] = [each for each in blocks if "alter_grants" in each]
    with (
        EmbeddedBroker(replace(EAST, security=there.broker(1))) as east,
        EmbeddedBroker(replace(WEST, security=here.broker(1))) as west,
        Admin(east.address, security=there.user("admin")) as source,
        Admin(west.address, security=here.user("admin")) as target,
        Admin(west.address, security=here.user("ann")) as ann,
    ):
        for name, broker, certificates in (("east", east, there), ("west", west, here)):
            shutil.copytree(certificates.path / "user-admin", f"{name}-admin")
            script = script.replace(f"{name}.example.com:9092", broker.address)
        Path("copy_grants.py").write_text(script, encoding="utf-8")
        source.alter_grants("role:shop", add=["manage orders*"])
        source.alter_grants("ann", add=["read group:billing", "role:shop"])
        shared = source.alter_grants("bob", add=["monitor"])
        source.alter_grants("west", add=["read orders*"])
        local = target.alter_grants("east", add=["read orders*"])
        with pytest.raises(NotAllowedError):
            ann.create_topic("orders")

        runpy.run_path("copy_grants.py")
        assert target.alter_grants() == shared | local
        ann.create_topic("orders")

        source.alter_grants("role:shop", remove=["manage orders*"])
        source.remove_user("bob")
        runpy.run_path("copy_grants.py")
        assert target.alter_grants() == {"ann": ("read group:billing",)} | local
