"""Queues on the command line and in the console, on real brokers."""

import asyncio
import json
import re

import pytest

from streambus_broker import EmbeddedBroker
from streambus_broker.network.peers import connect
from streambus_client import Admin, Avro, Producer, QueueConsumer, Topic
from streambus_client.errors import NotAllowedError
from tests.broker.conftest import config_for
from tests.broker.console.conftest import HOSTILE, ConsoleClient
from tests.broker.console.test_changes import Browser, command_of
from tests.broker.secured import Certificates
from tests.queues.raw import DAY_MS, REJECT, RELEASE, Member
from tests.repository.conftest import ROOT
from tests.repository.test_command_guide import run_line
from tests.support.command_line import streambus
from tests.support.teams import Team
from tests.support.waiting import wait_until

GUIDE = (ROOT / "docs/operations/queues.md").read_text(encoding="utf-8")
CREATE, *COMMANDS = re.findall(r"^streambus .*$", GUIDE, re.MULTILINE)
CONSOLE = {"http": "127.0.0.1:0", "console_writes": True}


async def work(address, *outcomes):
    """Acknowledge one record for each tuple of a type and an optional delay."""
    host, port = address.split(":")
    link = await connect(host, int(port), cluster_id=None, expect=None, timeout_s=60)
    member = Member(link, "mail")
    for outcome in outcomes:
        while not (jobs := await member.fetch(1)):
            pass
        await member.ack(jobs, *outcome)
    link.close()


def as_json(broker, words):
    return json.loads(run_line(f"streambus {words} -o json", broker.address).stdout)


@pytest.fixture
def broker(tmp_path):
    """A broker whose queue has one waiting, two dead and four available records."""
    with EmbeddedBroker(config_for(tmp_path, retention_check_ms=100, **CONSOLE)) as broker:
        run_line(CREATE, broker.address)
        with Producer(broker.address) as producer:
            for _ in range(7):
                producer.send("jobs", b"job")
        asyncio.run(work(broker.address, (RELEASE, DAY_MS), (REJECT,), (REJECT,)))
        broker.records("jobs.dead", count=2)
        yield broker


def test_purge_announces_and_counts_the_jobs_that_it_discards(broker):
    done = run_line("streambus topic purge jobs --yes", broker.address)
    assert b"discards 5 unfinished record(s) of queue mail" in done.stderr
    with Admin(broker.address) as admin:
        wait_until(lambda: admin.describe_queue("mail").expired == 5)


@pytest.fixture
def team():
    """Like `broker`, but secured, and with a user who has grants on the guide's names alone."""
    with Team("jobs", "mail") as team:
        run_line(CREATE, team.address)
        with Producer(team.address, security=team.security) as producer:
            for _ in range(3):
                producer.send("jobs", b"job")
            with QueueConsumer(team.address, "jobs", group="mail", security=team.security) as queue:
                queue.release(next(queue), delay_ms=DAY_MS)
                for _ in range(2):
                    queue.reject(next(queue))
            for _ in range(4):
                producer.send("jobs", b"job")
        team.records("jobs.dead", count=2)
        wait_until(lambda: team.admin.describe_queue("mail").dead == 2)
        yield team


def test_commands_show_and_change_a_queue(team):
    broker = team.broker

    def run(words):
        done = run_line(f"streambus group {words}", broker.address)
        return " ".join((done.stdout + done.stderr).decode().split())

    assert "available 4 acquired 0 waiting 1 blocked 0 failed 0 dead 2" in run("describe mail")
    assert "mail empty 0 1 queue" in run("list")
    queue = as_json(broker, "group describe mail")
    assert (queue["lag"], queue["settings"]["attempts_max"]) == (5, 8)
    assert queue["partitions"][0]["dead"] == 2
    assert as_json(broker, "top --every 0.2")["groups"][0]["lag"] == 5
    assert streambus("group", "redrive", "mail", address=broker.address).returncode
    assert as_json(broker, "group redrive mail --dry-run")["redriven"] == 2
    for line in COMMANDS:
        run_line(line, broker.address)
    assert as_json(broker, "group describe mail")["available"] == 6
    assert "updated" in run("create mail --queue jobs --order key --from 2h --delay-max 1d")
    assert "forgets its acknowledgements" in run("reset mail --to end --yes")
    assert as_json(broker, "group offsets mail")[0]["lag"] == 0
    run("delete mail --yes")
    for wrong in ("--attempts 0", "--order x", "--from soon", "--delay-max inf", "-c x=1"):
        words = f"group create mail --queue jobs {wrong}".split()
        assert streambus(*words, address=broker.address).returncode == 2, wrong
    assert as_json(broker, "group list") == []


def test_jobs_are_listed_in_pages(broker):
    page = as_json(broker, "group jobs mail --state dead --limit 1")
    assert [(each["offset"], each["value"]) for each in page["jobs"]] == [(1, "job")]
    page = as_json(broker, f"group jobs mail --state dead --cursor {page['next_cursor']}")
    assert ([each["offset"] for each in page["jobs"]], page["next_cursor"]) == ([2], None)
    with Producer(broker.address) as producer:
        producer.send("jobs", b"a\n\x1b[2J\xff", delay_ms=DAY_MS)
    table = run_line("streambus group jobs mail --state delayed", broker.address).stdout
    assert table.splitlines()[2].endswith(rb"a\n\x1b[2J\xff")
    site = ConsoleClient(broker.http_address)
    assert "jobs[0] at 2" in site.get("jobs", name="mail", state="dead").text
    assert site.get("jobs", name="none").status == 404
    for wrong in ("state", "cursor", "topic"):
        assert site.get("jobs", name="mail", **{wrong: "x"}).status == 400


def test_table_of_jobs_decodes_by_schema_and_json_keeps_the_bytes(broker):
    fields = [{"name": "to", "type": "string"}]
    codec = Avro(schema={"type": "record", "name": "Mail", "fields": fields})
    with Producer(broker.address) as producer:
        for to in ("ann", "x" * 5000):
            topic = Topic("jobs", key=codec, value=codec)
            producer.send(topic, {"to": to}, key={"to": "key"}, delay_ms=DAY_MS)
        producer.send("jobs", b"\0plain", delay_ms=DAY_MS)
    table = run_line("streambus group jobs mail --state delayed", broker.address).stdout
    whole, cut, plain = table.decode().splitlines()[2:]
    assert whole.replace(" ", "").endswith('{"to":"key"}{"to":"ann"}')
    assert cut.endswith("(schema 1, not decoded)")
    assert plain.endswith(r"\x00plain")
    listed = as_json(broker, "group jobs mail --state delayed")["jobs"]
    assert listed[1]["value"] == "\0\0\0\0\1\6ann"


def test_listed_job_has_the_schema_id_of_its_header(broker):
    fields = [{"name": "to", "type": "string"}]
    codec = Avro(schema={"type": "record", "name": "Mail", "fields": fields})
    with Producer(broker.address) as producer:
        producer.send(Topic("jobs", value=codec, framing="header"), {"to": "ann"}, delay_ms=DAY_MS)
    table = run_line("streambus group jobs mail --state delayed", broker.address).stdout
    assert table.decode().replace(" ", "").strip().endswith('{"to":"ann"}')
    job = as_json(broker, "group jobs mail --state delayed")["jobs"][-1]
    assert (job["value"], job["value_frame"], job["key_frame"]) == ("\6ann", "\0\0\0\0\1", None)


def test_describe_explains_why_jobs_do_not_run(broker):
    async def crash():
        host, port = broker.address.split(":")
        link = await connect(host, int(port), cluster_id=None, expect=None, timeout_s=60)
        assert await Member(link, "mail").fetch(wait_ms=30_000)
        link.close()

    with Admin(broker.address) as admin, Producer(broker.address) as producer:
        admin.alter_group_settings("mail", {"attempts_max": 2, "retry_wait_ms": 0})
        asyncio.run(crash())
        wait_until(lambda: admin.describe_queue("mail").partitions[0].suspects)
        with producer.transaction() as transaction:
            for _ in range(4):  # more than a transaction buffers
                transaction.send("jobs", bytes(400_000))
            wait_until(lambda: admin.describe_queue("mail").blocked)
            for text in (
                run_line("streambus group describe mail", broker.address).stdout.decode(),
                ConsoleClient(broker.http_address).get("group", name="mail").text,
            ):
                assert "each member runs only one" in text
                assert "streambus transaction list" in text


def test_problems_and_lost_records_are_shown(broker):
    run_line("streambus topic delete jobs.dead --yes", broker.address)
    asyncio.run(work(broker.address, (REJECT,)))
    site, problem = ConsoleClient(broker.http_address), "dead letters cannot be written"
    wait_until(lambda: problem in site.get("group", name="mail").text)
    assert "mail queue failing" in site.get("").text
    assert problem in run_line("streambus group describe mail", broker.address).stdout.decode()
    run_line("streambus topic alter jobs -c retention_ms=1 -c delay_ms_max=0", broker.address)
    wait_until(lambda: as_json(broker, "group describe mail")["expired"] == 5)
    done = run_line("streambus group redrive mail --dry-run", broker.address)
    assert b"2 failed record(s) are no longer retained" in done.stderr


def test_console_shows_and_redrives_a_queue(broker):
    site, browser = ConsoleClient(broker.http_address), Browser(broker.http_address)
    assert "mail queue no members 0 5" in site.get("").text
    assert "mail queue no members 5" in site.get("topic", name="jobs").text
    page = site.get("group", name="mail", only="progress")
    assert "5 unfinished records, and no members. 2 dead records can be redriven." in page.text
    assert "jobs[0] 4 0 1 0 0 2" in page.text
    for each in (page, site.get("topic", name="jobs.dead", at="0-0")):
        assert "change?do=redrive-group&name=mail" in each.links
    preview = browser.open("redrive-group", "mail")
    assert "Makes 2 dead records available" in preview.text
    assert command_of(preview) == "streambus group redrive mail"
    assert "queue forgets" in browser.send("reset-group", name="mail", topic="jobs", to="end").text
    assert browser.send("redrive-group", name="mail", sure="1").status == 303
    assert "jobs[0] 6 0 1 0 0 0" in site.get("group", name="mail").text
    assert browser.send("redrive-group", name="none", sure="1").status == 400
    with Admin(broker.address) as admin:
        admin.create_queue(HOSTILE, "jobs")
    page = site.get("group", name=HOSTILE)
    assert (page.status, "img" in page.tags) == (200, False)


def test_permissions_apply_to_admin_and_to_another_brokers_console(tmp_path, caplog):
    certificates = Certificates(tmp_path / "certificates")
    with (
        EmbeddedBroker(config_for(tmp_path / "1", security=certificates.broker(1))) as leader,
        Admin(leader.address, security=certificates.user("admin")) as admin,
        Admin(leader.address, security=certificates.user("owner")) as owner,
    ):
        admin.create_topic("jobs")
        admin.create_topic("dead")
        admin.alter_grants("owner", add=["read jobs", "read dead", "manage group:mail"])
        admin.alter_grants("reader", add=["read jobs", "read group:mail"])
        for options in ({"delay_ms_max": 5}, {"dead_letters": "dead"}, {"dead_letters": "new"}):
            with pytest.raises(NotAllowedError):
                owner.create_queue("mail", "jobs", **options)
        assert owner.create_queue("mail", "jobs")
        assert "could not enable delays" in caplog.text
        joining = {"node_id": 2, "join": leader.address, "security": certificates.broker(2)}
        with EmbeddedBroker(config_for(tmp_path / "2", **joining, **CONSOLE)) as other:

            def redrive(user):
                browser = Browser(other.http_address, certificates.user(user).context())
                return browser.send("redrive-group", name="mail", sure="1").status

            wait_until(lambda: redrive("owner") == 303)
            assert redrive("reader") == 403
            admin.create_queue("mail", "payroll")
            assert redrive("owner") == 403
            site = ConsoleClient(other.http_address, certificates.user("reader").context())
            page = site.get("group", name="mail")
            assert "unknown or hidden" in page.text
            assert "payroll" not in page.source + repr(owner.describe_queue("mail"))
            admin.alter_topic("jobs", config={"delay_ms_max": DAY_MS})
            admin.alter_grants("watcher", add=["monitor"])
            with Producer(leader.address, security=certificates.user("admin")) as producer:
                for topic in ("jobs", "payroll"):
                    producer.send(topic, f"in {topic}".encode(), delay_ms=DAY_MS)
            page = site.get("jobs", name="mail", state="delayed")
            assert "in jobs The list leaves out 1 partition" in page.text
            assert "payroll" not in page.source
            site = ConsoleClient(other.http_address, certificates.user("watcher").context())
            wait_until(lambda: site.get("group", name="mail").status == 200)
            assert site.get("jobs", name="mail", state="delayed").status == 403


def test_running_member_is_shown_and_outlasts_a_repeated_create(broker):
    with QueueConsumer(broker.address, "jobs", group="mail", client_id="mailer") as queue:
        record = queue.poll(timeout=60)[0]
        run_line(CREATE, broker.address)
        assert b"mailer" in run_line("streambus group describe mail", broker.address).stdout
        assert "mailer" in ConsoleClient(broker.http_address).get("group", name="mail").text
        queue.done(record)
        queue.commit()
        assert as_json(broker, "group describe mail")["accepted"] >= 1
