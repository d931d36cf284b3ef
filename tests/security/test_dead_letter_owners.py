"""Dead letters are written only while the users who configured them may copy the records."""

from itertools import count

import pytest

from streambus_broker.controller.dead_letter_owners import OWNER_KEYS
from streambus_client import Consumer, QueueConsumer
from streambus_protocol import AlterSettingsRequest, ErrorCode
from tests.security.secured_site import running_site
from tests.support.waiting import wait_until

MANAGE, READ, WRITE = "manage group:*", "read jobs*", "write dead*"
NUMBERS = count()


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with running_site(tmp_path_factory.mktemp("owners")) as site:
        yield site


class Queue:
    """A queue that no worker has started yet; its group is named like its topic."""

    def __init__(self, site):
        number = next(NUMBERS)
        self.site, self.name, self.dead = site, f"jobs{number}", f"dead{number}"
        for topic in (self.name, self.dead):
            site.admin.create_topic(topic, partitions=1)

    def change_as_bob(self, **changes):
        with self.site.native() as client:
            return client.call(AlterSettingsRequest("group", self.name, changes, False))

    def change_as_admin(self, **changes):
        self.site.admin.alter_group_settings(self.name, changes)

    def status(self):
        return self.site.admin.describe_queue(self.name).partitions[0]

    def fail_job(self):
        site = self.site
        site.producer.send(self.name, b"salary")
        with QueueConsumer(site.address, self.name, group=self.name, security=site.root) as worker:
            [job] = worker.poll(timeout=60)
            worker.reject(job)
            worker.commit()

    def check_failed_job_is_held(self):
        self.fail_job()
        wait_until(lambda: "bob configured them" in str(self.status().problem))
        assert self.status().failed == 1

    def letters(self):
        site = self.site
        wait_until(lambda: not self.status().failed)
        with Consumer(site.address, self.dead, start="earliest", security=site.root) as consumer:
            return [each.value for each in consumer.poll(timeout=60)]


@pytest.mark.parametrize(
    ("grants", "deny"),
    [
        ((MANAGE, WRITE), []),
        ((MANAGE, READ), []),
        (("admin",), ["read topic *"]),
        (("admin",), ["write topic *"]),
    ],
)
def test_job_is_held_until_the_owner_may_copy_it(site, grants, deny):
    queue = Queue(site)
    site.permit(MANAGE, WRITE)
    assert not queue.change_as_bob(dead_letter_topic=queue.dead).error
    queue.change_as_admin(dead_letter_copy="true", attempts_max="3")  # bob stays an owner
    site.permit(*grants, deny=deny)
    queue.check_failed_job_is_held()
    site.permit(READ, WRITE)
    assert queue.letters() == [b"salary"]


@pytest.mark.parametrize("grants", [(MANAGE, READ, WRITE), ("admin",)])
def test_setting_outlasts_a_revocation_unless_its_owner_reads_the_letters(site, grants):
    queue = Queue(site)
    site.permit(*grants)
    assert not queue.change_as_bob(dead_letter_topic=queue.dead).error
    site.permit("read dead*")
    queue.check_failed_job_is_held()
    site.permit()
    assert queue.letters() == [b"salary"]


def test_user_who_enables_copies_is_an_owner_until_the_topic_is_set_again(site):
    queue = Queue(site)
    site.permit(MANAGE, WRITE)
    queue.change_as_admin(dead_letter_topic=queue.dead, dead_letter_copy="false")
    assert not queue.change_as_bob(dead_letter_copy=None).error
    queue.check_failed_job_is_held()
    queue.change_as_admin(dead_letter_topic=queue.dead)
    assert queue.letters() == [b"salary"]


def test_only_managers_see_the_owner_and_no_user_chooses_it(site):
    queue = Queue(site)
    site.permit(MANAGE, WRITE)
    listed = queue.change_as_bob(dead_letter_topic=queue.dead).settings
    own = {each.key: each.value for each in listed if each.source == "group"}
    assert "bob" in own[OWNER_KEYS[0]]
    assert queue.change_as_bob(**own).settings == listed
    for key in OWNER_KEYS:
        for value in (None, own[OWNER_KEYS[0]].replace("bob", "admin")):
            assert queue.change_as_bob(**{key: value}).error == ErrorCode.INVALID_CONFIG
            assert queue.change_as_bob(**own | {key: value}).settings == listed
    site.permit("read group:*")
    assert {each.key for each in {*listed} - {*queue.change_as_bob().settings}} == {OWNER_KEYS[0]}


def test_held_job_can_be_redriven_after_the_topic_is_unset(site):
    queue = Queue(site)
    site.permit(MANAGE, WRITE)
    assert not queue.change_as_bob(dead_letter_topic=queue.dead).error
    queue.check_failed_job_is_held()
    queue.change_as_bob(dead_letter_topic=None)
    wait_until(lambda: queue.status().dead == 1)
    assert site.admin.redrive_queue(queue.name).redriven == 1
