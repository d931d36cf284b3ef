"""`migrate run` does the whole migration, and switches only when it is safe and agreed."""

import os
import sys
import tomllib

import pytest
import tomli_w

from streambus_broker.embedded import EmbeddedBroker
from streambus_client import Admin, TopicPartition
from streambus_migrate.plan import read_plan
from tests.migrate.cluster import run
from tests.migrate.registry import FakeRegistry, running_registry
from tests.migrate.teams import PARTITIONS, Command, move_two_teams
from tests.migrate.test_releases import values
from tests.migrate.test_unplanned import create
from tests.migrate.test_whole_switch import write
from tests.support.ports import free_ports

pytest.importorskip("crc32c", reason="the extra 'kafka' is not installed")


@pytest.fixture
def command(source, target):
    create(source, "a")
    return "run", "--from", source.address, "-b", target.address, "--quiet", "0"


@pytest.fixture
def new(target):
    with Admin(target.address) as admin:
        yield admin


def is_read_only(admin, topic):
    return admin.describe_topic(topic).config.get("importing") == "true"


@pytest.mark.timeout(600)
def test_two_teams_move_one_after_the_other(tmp_path, source, target, new):
    with Admin(source.address) as old:
        move_two_teams(
            tmp_path,
            {"bootstrap.servers": source.address},
            {"bootstrap.servers": target.address},
            new,
            create=lambda name: old.create_topic(name, partitions=PARTITIONS),
            options=(),
        )


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no pseudo-terminals")
def test_question_names_the_topics_and_the_copy_continues_meanwhile(
    tmp_path, source, target, command, new
):
    keyboard, terminal = os.openpty()
    try:
        with Command(tmp_path, *command, stdin=terminal) as asking:
            asking.wait_for("Cut over a now?")
            os.write(keyboard, b"no\n")
            assert "nothing was switched" in asking.finish(1)
        assert is_read_only(new, "a")
        with Command(tmp_path, *command, stdin=terminal) as asking:
            asking.wait_for("Cut over a now?")
            create(source, "b")
            asking.wait_for("Cut over a, b now?")
            assert values(target, "b") == b"0"
            os.write(keyboard, b"yes\n")
            assert "Cut over: a, b" in asking.finish()
    finally:
        os.close(keyboard)
        os.close(terminal)
    assert not is_read_only(new, "b")


def test_edits_of_the_plan_and_new_partitions_are_followed(tmp_path, source, command, new):
    create(source, "a.taken", "other")
    new.create_topic("a.taken", partitions=1)
    path = tmp_path / "plan.toml"
    with Admin(source.address) as old:
        old.reset_group("g", {TopicPartition("a", 0): 1, TopicPartition("other", 0): 1})
        with Command(tmp_path, *command, "-t", "a*", "--plan", path, "--yes") as running:
            running.wait_for("a.taken: the target has a topic of this name")
            running.wait_for("group g: it also reads other")
            old.alter_topic("a", partitions=2)
            write(source, "a", b"1", partition=1)
            running.wait_until(lambda: [each.latest for each in new.offsets("a")] == [1, 1])
            plan = tomllib.loads(path.read_text())
            plan["groups_staying"] = ["g"]
            topics = {topic["name"]: topic for topic in plan["topics"]}
            topics["a"]["settings"]["retention_ms"] = 777_777_777
            topics["a.taken"]["moves"] = False
            path.write_text(tomli_w.dumps(plan))
            assert "Cut over: a\n" in running.finish()
    assert new.describe_topic("a").config["retention_ms"] == "777777777"
    assert not new.list_groups()
    run(*command, "--plan", str(path))  # without --topic, the plan's patterns still select
    assert [topic.name for topic in read_plan(path).included_topics] == ["a"]
    run("rollback", str(path))


def test_repeated_run_reports_records_left_in_kafka_and_copies_late_schemas(source, command):
    theirs, ours = FakeRegistry(), FakeRegistry()
    theirs.add("a-value", 1, 1, '"string"')
    with running_registry(theirs) as one, running_registry(ours) as other:
        registries = ("--registry", one, "--target-registry", other)
        assert f"schema.registry.url={other}" in run(*command, *registries, "--yes")
        theirs.add("a-value", 2, 2, '"bytes"')
        write(source, "a", b"late")
        said = run(*command, *registries, code=8)
    assert "`streambus migrate copy PLAN --stranded`" in said
    assert "repeat this with --plan FILE" in said
    assert len(ours.versions["a-value"]) == 2


def test_bad_input_is_refused_before_anything_is_created(tmp_path, command, new):
    (notes := tmp_path / "notes.txt").write_text("not a plan")
    run(*command, "--plan", str(notes), code=2)
    assert notes.read_text() == "not a plan"
    assert "no topic to migrate" in run(*command, "--topic", "typo", code=2)
    assert "pass both" in run(*command, "--registry", "http://127.0.0.1:1", code=2)
    assert not new.list_topics()


def test_restart_of_the_source_and_a_deleted_topic_only_delay_the_cutover(tmp_path, target):
    listen = f"127.0.0.1:{free_ports(1)[0]}"
    command = ("run", "--from", listen, "-b", target.address, "--quiet", "0")
    with EmbeddedBroker(data_dir=str(tmp_path / "source"), listen=listen) as source:
        create(source, "a", "temporary")
        with Command(tmp_path, *command) as running:
            running.wait_for("nothing blocks the cutover")
            source.stop()
            running.wait_for("a cluster: Kafka broker")
            source.start()
            with Admin(listen) as old:
                old.delete_topic("temporary")
            write(source, "a", b"1")
            running.wait_for("temporary no longer moves")
            running.wait_for("nothing blocks the cutover", 2)
            running.wait_until(lambda: values(target, "a") == b"01")


def test_plan_keeps_its_target_if_no_brokers_are_given(tmp_path, source, target, command):
    path = str(tmp_path / "plan.toml")
    run(*command, "--plan", path, "--yes")
    create(source, "b")
    said = run("run", "--from", source.address, "--quiet", "0", "--plan", path, "--yes")
    assert "Cut over: a, b\n" in said
    assert read_plan(path).target == target.address


def test_plan_of_another_team_is_not_replaced(tmp_path, source, command, new):
    create(source, "b", "c")
    path = tmp_path / "plan.toml"
    run(*command, "-t", "a", "--plan", str(path), "--yes")
    before = path.read_text()
    assert "another file" in run(*command, "-t", "b", "--plan", str(path), "--yes", code=2)
    assert path.read_text() == before
    assert "b" not in {each.name for each in new.list_topics()}
    assert "Cut over: a, b\n" in run(*command, "-t", "[ab]", "--plan", str(path), "--yes")
