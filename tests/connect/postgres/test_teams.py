"""On a secured cluster, one team's connectors can neither read nor change those of another."""

import shlex
import threading
from fnmatch import fnmatchcase

import msgspec
import pytest

from streambus_broker import EmbeddedBroker
from streambus_connect._rows.tables import TableId
from streambus_connect._runtime import markers, source
from streambus_connect._runtime.cluster import Cluster, ensure_topic, retained_offsets
from streambus_connect._runtime.markers import MARKER_TOPIC, Marker, MarkerReader, marker_topics
from streambus_connect._runtime.publisher import publish
from streambus_connect._runtime.status import STATUS_TOPIC
from streambus_connect._verify import passes
from tests.broker.secured import Certificates
from tests.connect.commands import connect, paste, rows
from tests.connect.endpoint import Endpoint
from tests.connect.pipeline import Pipeline
from tests.support.slices import full_only
from tests.support.teams import log_in
from tests.support.waiting import wait_until

TOPIC = "shop.public.t"
OWN, WIDE = marker_topics(TOPIC)
SHARED = [f"{x} {topic}" for x in ("read", "write") for topic in (MARKER_TOPIC, STATUS_TOPIC)]


class Secured(Pipeline):
    """Connectors and commands run as the user `team`. `root` is the administrator's client."""

    def __init__(self, broker, folder, certificates, monkeypatch):
        super().__init__(broker, folder)
        self._users = {each: certificates.user(each) for each in ("admin", "team")}
        self._monkeypatch = monkeypatch
        self.root_cluster, self.cluster = (
            Cluster(broker.address, each) for each in self._users.values()
        )
        self.admin = self.enter_context(self.cluster.admin())
        self.root = self.enter_context(self.root_cluster.admin())
        self.producer = self.enter_context(self.root_cluster.producer())
        own = ("shop.*", "_connect.checkpoints.*")
        grants = [f"{x} {each}" for x in ("read", "write", "manage") for each in own]
        self.root.alter_grants("team", add=[*grants, "read group:connect-*"])
        self._log_in("team")

    def _log_in(self, user):
        log_in(self._monkeypatch, self._users[user])

    def follow_check(self, copies, code=0):
        """Run the commands that `check` prints about internal topics; return all those remedies."""
        shop, copy = ({x: copies.settings[x]} for x in ("shop", "copy"))
        found = rows(self, "check", self.file("all", sources=shop, sinks=copy), code=code)
        remedies = [each["remedy"] for each in found if "_connect." in each["problem"]]
        self._log_in("admin")
        for each in remedies:
            if each.startswith("streambus "):
                paste(each)
        self._log_in("team")
        return remedies

    def grant(self, *grants):
        """Give the team these grants, and no others."""
        held = set(self.root.alter_grants().get("team", ()))
        self.root.alter_grants("team", add=grants, remove=sorted(held.difference(grants)))

    def mark(self, place, topic, connector, **more):
        ensure_topic(self.root, place, partitions=1)
        marker = Marker(connector=connector, topic=topic, table=TableId("a", "b", "c"), **more)
        self.producer.send(place, msgspec.json.encode(marker), key=f"{connector}/{topic}")


@pytest.fixture
def pipeline(tmp_path, monkeypatch):
    certificates = Certificates(tmp_path / "certificates")
    with (
        EmbeddedBroker(security=certificates.broker(1)) as broker,
        Secured(broker, tmp_path, certificates, monkeypatch) as opened,
    ):
        yield opened


@pytest.fixture
def copies(copies):
    del copies.settings["lake"]
    copies.settings["copy"]["follow_migrations"] = True
    copies.sql("create table t (id int primary key); insert into t values (1), (2)")
    return copies


def truncate(copies, number):
    """Only a marker tells the sink to remove the rows."""
    copies.sql(f"truncate t; insert into t values ({number})")
    copies.settle("t")
    assert copies.followed == []
    for status in (each.status for each in copies.running.values()):
        assert (status.error, [x for x in status.warnings if "_connect" in x]) == (None, [])


def report(copies, records):
    """Publish a status of the sink, and check that the command shows it."""
    task, ended = copies.pipeline.task(copies.file("copy")), threading.Event()
    task.status.records = records
    ended.set()
    publish(task, ended, threading.Event())
    assert [x["records"] for x in rows(copies.pipeline, "status", copies.file("copy"))] == [records]


def test_printed_grants_suffice_and_name_no_shared_topic(pipeline, copies, monkeypatch):
    monkeypatch.setattr(markers, "_EXTRA_TOPICS_MAX", 1)
    copies.sql("create schema z; create table z.empty (id int primary key)")
    copies.settings["shop"]["tables"].append("z.*")
    granted = {each.split()[4].strip("'") for each in pipeline.follow_check(copies, code=8)}
    assert granted == {
        *(f"_connect.status.{each}" for each in ("shop", "copy")),
        *(f"_connect.snapshots.shop.{each}" for each in ("public._tables", "z._tables", "*")),
    }
    assert pipeline.follow_check(copies) == []
    copies.settle("t")
    truncate(copies, 3)
    copies.running["copy"].wait(lambda: copies.sql("select to_regclass('copy.empty')")[0][0])


def test_commands_work_with_the_printed_grants(pipeline, copies, monkeypatch):
    def verify(*words, code=0):
        return rows(pipeline, "verify", file, *words, code=code)[0]

    monkeypatch.setattr(passes, "GRACE_S", 0)
    monkeypatch.setattr(source, "_MOVED_INTERVAL_S", 0.1)
    shop, copy = ({x: copies.settings[x]} for x in ("shop", "copy"))
    foreign = {"hook": {"type": "http", "topics": ["other"], "url": "http://127.0.0.1:1"}}
    file = pipeline.file("all", sources=shop, sinks=copy | foreign)
    pipeline.grant()
    printed = [each["remedy"] for each in rows(pipeline, "check", file, "shop", "copy", code=8)]
    assert f"streambus grant team read 'shop.*' -b {pipeline.address}" in printed
    grants = {" ".join(shlex.split(x)[3:5]) for x in printed if x.startswith("streambus grant")}
    pipeline.grant(*grants)
    copies.settle("t")
    copies.sql("delete from copy.t where id = 1")
    assert verify("--repair")["repaired"] == 1
    connect(pipeline, "sequences", file, "copy")

    copies.stop("copy")
    pipeline.grant(*(each.replace(" shop.*", f" {TOPIC}") for each in grants))
    assert "the sinks' hidden topics" in connect(pipeline, "verify", file)
    assert "only the visible topics" in connect(pipeline, "sequences", file, "copy")
    copies.sql("insert into t values (3)")
    wait_until(lambda: pipeline.cluster.last_records(pipeline.admin, TOPIC)[0].key == b'{"id":3}')
    pipeline.grant(*(each for each in grants if not each.startswith(f"read {STATUS_TOPIC}")))
    text = connect(pipeline, "verify", file, "--wait", "1", code=7)
    assert text.count("left out for lack of the grant `read _connect.status.") == 1
    assert "has not caught up" in text
    pipeline.grant(*grants)
    assert verify(code=7)["reason"] == "stopped"
    assert rows(pipeline, "status", file, "shop", "copy")[1]["lag"]
    connect(pipeline, "reset", file, "copy", "--to", "earliest", "--yes")
    copies.reset("shop", "--snapshot")
    copies.settle("t")


def test_commands_tell_a_hidden_topic_from_a_missing_one(pipeline, copies):
    file, own = copies.file("copy"), [f"read {STATUS_TOPIC}.copy", "manage group:connect-copy"]
    commands = [("status", file), ("sequences", file, "copy")]
    commands.append(("reset", file, "copy", "--to", "earliest", "--yes"))
    for grant in ("read shop.*", "monitor"):
        pipeline.grant(*own, grant)
        for words, code in zip(commands, (0, 0, 2), strict=True):
            assert "grant" not in connect(pipeline, *words, code=code)
    pipeline.root.create_topic(TOPIC)
    pipeline.grant(*own)
    for words, code in zip(commands, (0, 7, 4), strict=True):
        assert "streambus grant team read" in connect(pipeline, *words, code=code)
    assert rows(pipeline, "status", file)[0]["lag"] is None


def test_sequences_are_in_doubt_for_a_user_who_may_not_read_the_markers(pipeline, copies):
    copies.sql("create table s (id serial primary key); insert into s default values")
    pipeline.follow_check(copies, code=8)
    copies.settle("t", "s")
    copies.sql("select setval('s_id_seq', 100)")
    shop, copy = ({x: copies.settings[x]} for x in ("shop", "copy"))
    file = pipeline.file("all", sources=shop, sinks=copy)
    wait_until(lambda: rows(pipeline, "status", file, "copy")[0]["lag"] == 0)
    pipeline.grant("read shop.*", "read group:connect-*", "read _connect.checkpoints.*")
    text = connect(pipeline, "sequences", file, "copy", "--dry-run", code=7)
    assert f"grant team read {WIDE}" in text
    pipeline.root.alter_grants("team", add=[f"read {WIDE}"])
    assert [x["after"] for x in rows(pipeline, "sequences", file, "copy")] == [101]


def test_reset_moves_nothing_while_one_of_the_topics_is_hidden(pipeline, copies):
    copies.settings["copy"]["topics"] = [TOPIC, "other"]
    for topic in (TOPIC, "other"):
        pipeline.root.create_topic(topic)
    pipeline.grant(f"read {STATUS_TOPIC}.copy", "manage group:connect-copy", "read shop.*")
    reset = ("reset", copies.file("copy"), "copy", "--to", "latest", "--dry-run")
    assert "streambus grant team read other" in connect(pipeline, *reset, code=4)
    assert {each["topic"] for each in rows(pipeline, *reset, "--topic", TOPIC)} == {TOPIC}


@pytest.mark.parametrize("kind", [pytest.param("files", marks=full_only), "http"])
def test_commands_cover_a_whole_pattern_or_say_that_they_do_not(pipeline, kind):
    def reset(*words, code=0):
        return connect(pipeline, "reset", file, "out", "--to=earliest", "-y", *words, code=code)

    def offsets():
        return {x.topic: x.offset for x in pipeline.root.describe_group("connect-out").partitions}

    def status():
        [found] = rows(pipeline, "status", file)
        return found["lag"], " ".join(found["warnings"])

    settings = {
        "files": {"path": "lake", "format": "lines", "flush_ms": 10},
        "http": {"url": pipeline.enter_context(Endpoint()).url},
    }
    file = pipeline.sink(type=kind, topics=["shop.*"], **settings[kind])
    for topic in ("shop.a", "shop.b"):
        pipeline.produce(topic, [b"1"])
    sink = pipeline.start(file)
    sink.wait_for_records(2)
    sink.stop()
    own = [f"read {STATUS_TOPIC}.out", "manage group:connect-out"]
    checkpoints = [f"{each} _connect.checkpoints.out" for each in ("read", "write")]

    pipeline.grant(*own, *checkpoints, "read shop.a")
    assert "grant team read shop.b" in reset(code=4)
    assert "grant team read shop.b" in reset("--topic", "shop.b", code=4)
    assert offsets() == {"shop.a": 1, "shop.b": 1}
    assert status()[0] is None
    assert "grant team read shop.b" in status()[1]
    assert reset("--topic", "shop.a").endswith("out was reset\n")
    for wrong in ("shop.a:99", "other"):  # no grant would help
        assert "not an existing topic or partition" in reset("--topic", wrong, code=2)

    pipeline.grant(*own, "read shop.a")  # nothing tells this user of shop.b
    assert "would be reset only in the visible topics (shop.a)" in reset("--dry-run")
    assert "was reset only in the visible topics (shop.a)" in reset()
    assert offsets() == {"shop.a": 0, "shop.b": 1}
    assert "covers only the visible topics" in status()[1]

    pipeline.grant(*own, *checkpoints, "read shop.a", "read shop.b")
    assert "(shop.a, shop.b)" in reset()
    assert offsets() == {"shop.a": 0, "shop.b": 0}

    pipeline.grant(*own, *checkpoints, "read shop.*")
    pipeline.root.delete_topic("shop.b")
    assert reset().endswith("out was reset\n")
    assert status() == (1, "")


def test_accepting_a_gap_needs_the_grant_to_store_that(pipeline, copies):
    file, topic = copies.file("copy"), "_connect.checkpoints.copy"
    pipeline.root.create_topic(TOPIC, partitions=1)
    ensure_topic(pipeline.root, topic, partitions=1)
    pipeline.producer.send(topic, b'{"missed": "history"}', key=f"coverage/{TOPIC}/0")
    grants = [f"read {STATUS_TOPIC}.copy", "manage group:connect-copy", "read shop.*"]
    pipeline.grant(*grants, f"read {topic}")
    reset = ("reset", file, "copy", "--yes")
    assert f"grant team write {topic}" in connect(pipeline, *reset, "--accept-gap", code=4)
    assert f"lack of the grant `write {topic}`" in connect(pipeline, *reset, "--to=earliest")
    pipeline.grant(*grants, f"read {topic}", f"write {topic}")
    assert len(rows(pipeline, *reset, "--accept-gap")) == 1
    assert "no stale table" in connect(pipeline, *reset, "--accept-gap", code=2)


def test_check_names_the_shared_status_to_a_user_who_stays_there(pipeline):
    file = pipeline.sink(type="files", path="lake", topics=[TOPIC])
    pipeline.root.create_topic(TOPIC)
    pipeline.root.alter_grants("team", add=["write *", "manage *", "manage group:*"])
    [found] = rows(pipeline, "check", file)
    assert found["remedy"].startswith(f"streambus grant team read {STATUS_TOPIC} ")
    pipeline.root.alter_grants("team", add=[f"read {STATUS_TOPIC}"])
    assert rows(pipeline, "check", file) == []


def test_marker_in_one_private_topic_does_not_rule_out_a_source_in_the_other(pipeline, copies):
    copies.settings["copy"]["exclusive"] = True
    pipeline.follow_check(copies, code=8)
    pipeline.root.alter_grants("team", remove=[f"read {MARKER_TOPIC}.shop.*"])
    copies.settle("t")
    pipeline.mark(OWN, TOPIC, "west", has_moved=True)
    copies.sql("insert into copy.t values (9)")
    shop, copy = ({x: copies.settings[x]} for x in ("shop", "copy"))
    file = pipeline.file("all", sources=shop, sinks=copy)
    [result] = rows(pipeline, "verify", file, "--repair", code=8)
    assert f"streambus grant team read {OWN}" in result["problem"]
    assert len(copies.rows("copy", "t")) == 3


@pytest.mark.parametrize("has_second_source", [pytest.param(False, marks=full_only), True])
def test_snapshot_removes_no_row_until_the_sink_has_read_both_private_topics(
    pipeline, copies, has_second_source
):
    copies.settings["copy"]["exclusive"] = True
    pipeline.follow_check(copies, code=8)
    pipeline.root.alter_grants("team", remove=[f"read {MARKER_TOPIC}.shop.*"])
    copies.settle("t")
    if has_second_source:
        pipeline.mark(OWN, TOPIC, "west", has_moved=True)
    copies.sql("truncate t; insert into t values (3)")
    sink = copies.running["copy"]

    def paused():
        assert len(copies.rows("copy", "t")) == 2
        return [each for each in sink.status.tables if each.reason == "markers"]

    [state] = sink.wait(paused)
    assert f"streambus grant team read {OWN}" in state.problem

    pipeline.root.alter_grants("team", add=[f"read {OWN}"])
    sink.wait(lambda: all(each.reason != "markers" for each in sink.status.tables))
    if has_second_source:
        sink.wait(lambda: "migration" in {each.reason for each in sink.status.tables})
        assert len(copies.rows("copy", "t")) == 2
    else:
        sink.wait(lambda: copies.sql("select id from copy.t") == [(3,)])


@pytest.mark.parametrize("is_restarted", [False, pytest.param(True, marks=full_only)])
def test_sink_that_loses_the_grant_on_its_markers_waits_for_it(pipeline, copies, is_restarted):
    pipeline.follow_check(copies, code=8)
    copies.settle("t")
    grants = [each for each in pipeline.root.alter_grants()["team"] if MARKER_TOPIC in each]
    copies.stop("shop")
    if is_restarted:
        copies.stop("copy")
    pipeline.root.alter_grants("team", remove=grants)
    team = pipeline.cluster, pipeline.admin
    pipeline.cluster, pipeline.admin = pipeline.root_cluster, pipeline.root
    copies.start("shop")
    pipeline.cluster, pipeline.admin = team
    copies.sql("truncate t; insert into t values (3)")
    copies.running["shop"].wait_for_records(1)
    if is_restarted:
        copies.start("copy")
    sink = copies.running["copy"]
    [state] = sink.wait(lambda: [each for each in sink.status.tables if each.reason == "markers"])
    assert state.is_error
    assert f"read {WIDE}" in state.problem
    assert len(copies.rows("copy", "t")) == 2

    pipeline.root.alter_grants("team", add=grants)
    sink.wait(lambda: copies.sql("select id from copy.t") == [(3,)])
    sink.wait(lambda: not sink.status.tables)


def test_repair_removes_no_row_while_markers_of_other_sources_may_be_hidden(pipeline, copies):
    pipeline.follow_check(copies, code=8)
    copies.settings["copy"]["exclusive"] = True
    copies.settle("t")
    copies.stop("copy")
    pipeline.mark(WIDE, TOPIC, "west")
    copies.sql("insert into copy.t values (9)")
    shop, copy = ({x: copies.settings[x]} for x in ("shop", "copy"))
    file = pipeline.file("all", sources=shop, sinks=copy)
    copies.start("copy")
    assert rows(pipeline, "verify", file, "--repair", code=7)[0]["reason"] == "shared"

    copies.stop("copy")
    pipeline.root.alter_grants("team", remove=[f"read {MARKER_TOPIC}.shop.*", f"read {WIDE}"])
    [result] = rows(pipeline, "verify", file, "--repair", code=8)
    assert f"streambus grant team read {WIDE}" in result["problem"]
    assert len(copies.rows("copy", "t")) == 3


def test_team_with_part_of_a_namespace_writes_only_its_own_markers(pipeline, copies):
    for each in ("read", "write", "manage"):
        pipeline.root.alter_grants("team", add=[f"{each} {TOPIC}*"], remove=[f"{each} shop.*"])
    copies.settings["copy"]["topics"] = [f"{TOPIC}*"]
    granted = [each.split()[3:5] for each in pipeline.follow_check(copies, code=8)]
    assert {x for verb, x in granted if verb != "read" and MARKER_TOPIC in x} == {OWN}
    assert pipeline.follow_check(copies) == []
    copies.settle("t")
    truncate(copies, 3)


def test_marker_of_a_topic_replaces_that_of_its_namespace(pipeline):
    for time_ms, place in enumerate((WIDE, OWN)):
        pipeline.mark(place, TOPIC, "shop", time_ms=time_ms, has_moved=True)
    assert read(pipeline, "read *") == ([("shop", 1)], [])


def test_pipeline_keeps_its_shared_grants_and_leaves_them_without_a_snapshot(pipeline, copies):
    def marker():
        reader = MarkerReader(pipeline.task(copies.file("copy")))
        reader.refresh()
        return reader.by_topic[TOPIC][0]

    pipeline.root.alter_grants("team", add=SHARED)
    for topic in (MARKER_TOPIC, STATUS_TOPIC):
        pipeline.root.create_topic(topic, partitions=1, config=markers.MARKER_CONFIG)
    copies.settle("t")
    truncate(copies, 3)
    report(copies, 1)
    before = marker()

    copies.stop("shop")
    assert "--remove" not in str(pipeline.follow_check(copies))
    assert [each.split()[:2] for each in pipeline.follow_check(copies)] == [["keep", "shop"]]
    copies.start("shop")
    copies.running["shop"].wait(lambda: marker().has_moved)
    pipeline.follow_check(copies)
    assert not set(SHARED) & set(pipeline.root.alter_grants()["team"])
    assert pipeline.follow_check(copies) == []
    assert marker() == msgspec.structs.replace(before, has_moved=True)
    truncate(copies, 4)
    report(copies, 2)


@pytest.mark.parametrize("shared", ["marked", "denied", "deleted"])
def test_a_sink_finds_a_new_private_topic_as_soon_as_the_source_has_moved(pipeline, copies, shared):
    pipeline.root.alter_grants("team", add=[*SHARED, f"read {MARKER_TOPIC}.shop.*"])
    pipeline.mark(MARKER_TOPIC, TOPIC, "shop", time_ms=1)
    reader = MarkerReader(pipeline.task(copies.file("copy")))
    assert reader.refresh([TOPIC])
    pipeline.mark(WIDE, TOPIC, "shop", time_ms=2, has_moved=True)
    if shared == "marked":
        pipeline.mark(MARKER_TOPIC, TOPIC, "shop", time_ms=1, has_moved=True)
    elif shared == "denied":
        pipeline.root.alter_grants("team", remove=SHARED)
    else:
        pipeline.root.delete_topic(MARKER_TOPIC)
    assert reader.refresh([TOPIC])
    assert [each.time_ms for each in reader.by_topic[TOPIC]] == [2]
    assert not reader.refresh([TOPIC])


def test_the_marker_of_a_deleted_topic_counts_until_another_private_topic_has_one(pipeline, copies):
    pipeline.root.alter_grants("team", add=[f"read {MARKER_TOPIC}.shop.*"])
    pipeline.mark(OWN, TOPIC, "shop", time_ms=1)
    reader = MarkerReader(pipeline.task(copies.file("copy")))
    assert reader.refresh([TOPIC])
    pipeline.root.delete_topic(OWN)
    reader.refresh([TOPIC])
    assert [each.time_ms for each in reader.by_topic[TOPIC]] == [1]
    pipeline.mark(WIDE, TOPIC, "shop", time_ms=2)
    reader._discover_at = 0
    assert reader.refresh([TOPIC])
    assert [each.time_ms for each in reader.by_topic[TOPIC]] == [2]


def test_new_sink_of_a_source_on_the_shared_topic_says_how_to_get_markers(
    pipeline, copies, monkeypatch
):
    monkeypatch.setattr(markers, "_DISCOVERY_S", 0.2)
    team = pipeline.cluster, pipeline.admin
    pipeline.cluster, pipeline.admin = pipeline.root_cluster, pipeline.root
    copies.start("shop")
    pipeline.cluster, pipeline.admin = team
    pipeline.root.alter_grants(
        "team", add=[f"{x} {MARKER_TOPIC}.shop.*" for x in ("read", "manage")]
    )
    copies.start("copy")
    sink = copies.running["copy"]
    paste(sink.wait(lambda: sink.status.warnings)[0], "-b", pipeline.address)
    copies.settle("t")
    copies.sql("truncate t; insert into t values (3)")
    copies.settle("t")
    pipeline.root.delete_topic(MARKER_TOPIC)  # the guide's last step
    copies.sql("truncate t; insert into t values (4)")
    copies.settle("t")
    assert (copies.followed, copies.running["shop"].status.error) == ([], None)
    assert MARKER_TOPIC not in {each.name for each in pipeline.root.list_topics()}


def test_reader_of_the_shared_status_learns_that_a_task_has_moved(pipeline):
    def last():
        found = pipeline.root_cluster.last_records(pipeline.root, STATUS_TOPIC)
        return msgspec.json.decode(found[0].value)

    task = pipeline.task(pipeline.sink(type="delta", path="lake", topics=[TOPIC]))
    private = f"{STATUS_TOPIC}.{task.connector.name}"
    pipeline.root.alter_grants("team", add=[*SHARED, f"write {private}"])
    pipeline.root.create_topic(STATUS_TOPIC, partitions=1)
    task.status.state, ended, published = "running", threading.Event(), threading.Event()
    thread = threading.Thread(target=publish, args=(task, ended, published))
    thread.start()
    try:
        wait_until(published.is_set)
        assert last()["state"] == "running"
        pipeline.root.create_topic(private, partitions=1)
        task.status.error = "a rejected value"
    finally:
        ended.set()
        thread.join()
    assert (last()["state"], last()["error"]) == ("starting", None)
    assert private in last()["warnings"][0]


def read(pipeline, *grants, version="0.9.0"):
    change = {"after": {"id": 1}, "source": {"version": version, "connector": "postgresql"}}
    ensure_topic(pipeline.root, TOPIC, partitions=1)
    pipeline.producer.send(TOPIC, msgspec.json.encode(change))
    pipeline.root.alter_grants("team", add=grants)
    task = pipeline.task(pipeline.sink(type="delta", path="lake", mode="cdc", topics=["*"]))
    reader = MarkerReader(task)
    reader.refresh([TOPIC])
    ends = {x: each[-1:] for x, each in retained_offsets(pipeline.admin, TOPIC).items()}
    reader.check_grants(reader.marked_topics(pipeline.cluster.read(ends)))
    return [(x.connector, x.time_ms) for x in reader.by_topic.get(TOPIC, [])], task.context.warnings


def test_sink_that_may_read_everything_believes_only_the_topics_own_markers(pipeline):
    pipeline.mark(WIDE, TOPIC, "shop", time_ms=1, has_moved=True)
    for place in (MARKER_TOPIC, marker_topics("other.public.t")[1], f"{OWN}2"):
        for connector in ("shop", "other"):
            pipeline.mark(place, TOPIC, connector, time_ms=2, is_repeat=True)
    found, [warning] = read(pipeline, "read *")
    assert found == [("shop", 1), ("other", 0)]
    assert f"ignoring a snapshot of {TOPIC}" in warning


def test_topic_of_two_sources_stays_shared_while_only_one_has_moved(pipeline):
    pipeline.mark(MARKER_TOPIC, TOPIC, "west", time_ms=2)
    for place in (MARKER_TOPIC, WIDE):
        pipeline.mark(place, TOPIC, "east", time_ms=1, has_moved=True)
    assert read(pipeline, f"read {MARKER_TOPIC}*") == ([("east", 1), ("west", 0)], [])


@pytest.mark.parametrize("place", [MARKER_TOPIC, WIDE])
def test_sink_misses_the_markers_of_our_source_but_none_of_debezium(pipeline, place):
    pipeline.root.create_topic(place, partitions=1)
    assert read(pipeline, f"read {place}", version="3.0.8.Final") == ([], [])
    _, [warning] = read(pipeline, f"read {place}")
    assert f"read {OWN if place == WIDE else WIDE}" in warning


def test_sink_warns_once_its_source_has_moved_to_a_topic_that_it_may_not_read(pipeline):
    for has_moved in (False, True):
        pipeline.mark(MARKER_TOPIC, TOPIC, "shop", has_moved=has_moved)
        found, warnings = read(pipeline, f"read {MARKER_TOPIC}")
        assert found == [("shop", 0)]
        assert [f"read {WIDE}" in each for each in warnings] == [True] * has_moved


@pytest.mark.parametrize("topic", ["co.a.public.t", "co.a.t", "a-orders", "a.", "a" * 247 + ".t"])
def test_grants_for_a_pattern_cover_the_markers_of_its_topics(topic):
    for place in marker_topics(topic):
        assert len(place) <= 249
        for pattern in (topic, *(f"{topic[:n]}*" for n in range(len(topic) + 1))):
            assert any(fnmatchcase(place, x) for x in markers.marker_patterns([pattern]))
