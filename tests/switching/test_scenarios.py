"""What users do around a switch has the same outcome in a migration and with cluster links.

Each scenario starts with five copied records in topic ``a``, of which group ``g`` has read two.
The ledger then decides. Any fault that it finds must have been reported, and a healthy scenario
must raise no alarm. To report, a migration may refuse where a link only warns.
"""

import time
from contextlib import ExitStack, suppress

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_client import Admin, TopicPartition
from streambus_client.errors import BrokerError
from tests.broker.matrices import diagonal
from tests.migrate.test_switch_checks import member as kafka_member
from tests.support.waiting import wait_until
from tests.switching.ledger import Ledger
from tests.switching.routes import Links, Migration, Site

pytest.importorskip("crc32c", reason="the extra 'kafka' is not installed")
HOUR_MS = 3_600_000
ALARMS = ("is further", "still reads", "reset it", "only in", "stays behind")


def switch(route, topic="a"):
    """Switch, which must succeed without an alarm, also in the status afterwards."""
    for result in (route.switch(topic), route.status(topic)):
        assert result.succeeded
        assert not [each for each in ALARMS if each in result.output]


def start(route, ledger, topic, **config):
    route.old.admin.create_topic(topic, partitions=1, config=config)
    ledger.write(route.old, topic, 5)


def group_behind_and_group_at_the_end(route, ledger):
    ledger.write(route.old, "a", 2)
    ledger.read(route.old, "g", 1)
    ledger.read(route.old, "done", 7, "a")
    route.copy("a")
    switch(route)


def group_ahead_after_a_trial_read(route, ledger):
    route.copy_groups("a")
    route.new.admin.reset_group("g", {TopicPartition("a", 0): 4})
    assert "reset it" in route.switch("a").output


def group_rewinds_in_the_source(route, ledger):
    route.copy_groups("a")
    ledger.rewind(route.old, "g", "a", 1)
    switch(route)


def group_rewinds_after_the_switch(route, ledger):
    switch(route)
    ledger.rewind(route.new, "g", "a", 0)
    switch(route)


def switch_despite(route, running, group):
    with running:
        result = route.switch("a")
    assert "still reads" in result.output
    assert group in result.output
    if not result.succeeded:
        route.copy("a")
        switch(route)


def group_with_a_member(route, ledger):
    ledger.read(route.old, "g", 3)
    switch_despite(route, kafka_member(route.old, "g", "a"), "g")


def member_that_has_committed_nothing(route, ledger):
    switch_despite(route, kafka_member(route.old, "quiet", "a"), "quiet")


def late_commit_after_the_switch(route, ledger):
    switch(route)
    ledger.read(route.old, "g", 2)
    output = route.status("a").output
    assert "group g has" in output.replace("'", "")


def group_of_two_teams(route, ledger):
    start(route, ledger, "b")
    ledger.read(route.old, "both", 10, "a", "b")
    ledger.write(route.old, "b", 2)
    for topic in "ab":
        route.copy(topic)
    switch(route, "a")
    ledger.read(route.new, "both", 1)  # from the second team's copy
    switch(route, "b")


def unread_records_beyond_the_retention_of_the_target(route, ledger):
    route.new.admin.alter_broker_settings(settings={"default_retention_ms": HOUR_MS})
    route.old.admin.create_topic("b", partitions=1)
    ledger.write(route.old, "b", 3, timestamp_ms=int(time.time() * 1000) - 5 * HOUR_MS)
    ledger.read(route.old, "batch", 1, "b")
    route.copy("b")
    with suppress(BrokerError):  # a link's mirror has the source's settings
        route.new.admin.alter_topic("b", config={"retention_ms": 2 * HOUR_MS})
    if not (result := route.switch("b")).succeeded:
        assert "group batch has not read" in result.output
        route.new.admin.alter_topic("b", config={"retention_ms": 6 * HOUR_MS})
        switch(route, "b")
    assert int(route.new.admin.describe_topic("b").config["retention_ms"]) > 5 * HOUR_MS
    switch(route)


def records_written_to_the_source_after_the_switch(route, ledger):
    switch(route)
    route.old.admin.alter_topic("a", config={"importing": None})  # a link has closed it
    ledger.write(route.old, "a", 2)
    result = route.status("a")
    assert not result.succeeded
    assert "offsets 5 to 6" in result.output


def dry_run_while_clients_run(route, ledger):
    def state():
        sites = route.old, route.new
        return [dict(each.admin.describe_topic("a").config) for each in sites]

    def is_all_named():
        output = route.switch("a", "--dry-run").output
        return "still reads" in output and "reset it" in output

    before = state()
    with kafka_member(route.old, "quiet", "a"):
        ledger.write(route.old, "a", 1)
        route.new.admin.reset_group("g", {TopicPartition("a", 0): 4})
        wait_until(is_all_named, pause_s=0.3)
    assert state() == before
    ledger.write(route.old, "a", 1)
    ledger.rewind(route.new, "g", "a", 2)
    route.copy("a")
    switch(route)


def changed_settings(route, ledger):
    route.old.admin.alter_topic("a", config={"retention_ms": 1000 * HOUR_MS})
    switch(route)
    assert route.new.admin.describe_topic("a").config["retention_ms"] == str(1000 * HOUR_MS)


def added_partition(route, ledger):
    route.old.admin.alter_topic("a", partitions=2)
    ledger.write(route.old, "a", 2, partition=1)
    if not route.switch("a").succeeded:
        route.copy("a")
        switch(route)


def recreated_topic(route, ledger):
    route.old.admin.delete_topic("a")
    ledger.forget("a")
    start(route, ledger, "a")
    result = route.switch("a")
    assert not result.succeeded
    assert "waited" not in result.output, "it is refused at once"
    route.turn_around()  # the applications stay where they are


def compacted_and_transactional_topic(route, ledger):
    start(route, ledger, "b", cleanup_policy="compact")
    for commit in (True, False, True, False):
        ledger.transact(route.old, "b", commit=commit)
    ledger.read(route.old, "table", 6, "b")
    route.copy("b")
    for topic in "ab":
        switch(route, topic)


def repeated_switch(route, ledger):
    switch(route)
    ledger.write(route.new, "a", 2)
    ledger.read(route.new, "g", 4)
    switch(route)


EXACT = set()
THERE, BOTH_WAYS = ("there",), ("there", "back")
SCENARIOS = [
    (group_behind_and_group_at_the_end, EXACT, BOTH_WAYS),
    (group_ahead_after_a_trial_read, {"skipped"}, THERE),
    (group_rewinds_in_the_source, EXACT, BOTH_WAYS),
    (group_rewinds_after_the_switch, EXACT, THERE),
    (group_with_a_member, EXACT, BOTH_WAYS),
    (member_that_has_committed_nothing, EXACT, THERE),
    (late_commit_after_the_switch, {"repeated"}, BOTH_WAYS),
    (group_of_two_teams, EXACT, THERE),
    (unread_records_beyond_the_retention_of_the_target, EXACT, THERE),
    (records_written_to_the_source_after_the_switch, {"lost", "skipped"}, THERE),
    (dry_run_while_clients_run, EXACT, THERE),
    (changed_settings, EXACT, THERE),
    (added_partition, EXACT, THERE),
    (recreated_topic, EXACT, THERE),
    (compacted_and_transactional_topic, EXACT, THERE),
    (repeated_switch, EXACT, BOTH_WAYS),
]


@pytest.fixture
def route(kind, tmp_path):
    with ExitStack() as stack:
        brokers = [stack.enter_context(EmbeddedBroker(retention_check_ms=200)) for _ in range(2)]
        sites = [Site(each.address, stack.enter_context(Admin(each.address))) for each in brokers]
        yield kind(tmp_path, *sites)


@diagonal
@pytest.mark.parametrize(
    ("scenario", "faults", "way"),
    [
        pytest.param(scenario, faults, way, id=f"{scenario.__name__}-{way}")
        for scenario, faults, ways in SCENARIOS
        for way in ways
    ],
)
@pytest.mark.parametrize("kind", [Migration, Links])
def test_scenario(route, scenario, faults, way):
    ledger = Ledger()
    start(route, ledger, "a")
    ledger.read(route.old, "g", 2, "a")
    route.copy("a")
    if way == "back":
        switch(route)
        route.turn_around()
        route.copy("a")
    scenario(route, ledger)
    assert ledger.audit(route.new) == faults
