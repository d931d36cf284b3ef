"""`streambus worker` runs bad jobs through a deploy, a rolling restart and an outage.

The queue has the default retries, so the jobs that can never finish take over 20 minutes to die.
"""

import os
import shutil
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

from streambus_client import Consumer
from tests.kafka.conftest import Site
from tests.queues import drill_jobs
from tests.support.waiting import wait_until

JOBS = 20_000
FATAL = list(drill_jobs.FATAL)
HOPELESS = {job: FATAL[index % 4] for index, job in enumerate(range(7, JOBS, 2_500))}
FAIL_ONCE = {job: FATAL[index % 4] for index, job in enumerate(range(11, JOBS, 1_250))}
WORKER = (
    "worker drill_jobs:handle --queue work --topic jobs --processes 6 --time-limit 18"
    " --memory-limit 200MiB --child-memory-max 120MiB"
)


def value_of(job):
    if job in FAIL_ONCE:
        return f"{job} {FAIL_ONCE[job]} once"
    harmless = {100: "slow", 200: "leak", 300: "gil", 400: "leak"}.get(job % 500, "plain")
    return f"{job} {HOPELESS.get(job, harmless)} always"


def journal(site, name):
    path = site.folder / name
    return [int(line) for line in path.read_text().split()] if path.exists() else []


def start_worker(site):
    program = str(Path(sys.executable).with_name("streambus"))
    return site.start(program, *WORKER.split(), "--brokers", ",".join(site.native))


def feed(site, first, count):
    """Send jobs, and wait until the workers have reached them."""
    for job in range(first, first + count):
        site.producer.submit("jobs", value_of(job).encode(), partition=job % 6)
    site.producer.flush()
    wait_until(lambda: len(journal(site, "finished")) > first + 300, "progress", 600, pause_s=0.2)


@pytest.mark.timeout(3600)
@pytest.mark.skipif(not os.environ.get("STREAMBUS_TEST_DRILLS"), reason="minutes: hatch run drills")
def test_only_the_jobs_that_can_never_finish_become_dead_letters(tmp_path):
    shutil.copy(drill_jobs.__file__, tmp_path)
    with ExitStack() as stack:
        site = Site(stack, tmp_path, 3, "--broker-timeout-ms", "6000")
        site.admin.create_topic("jobs", partitions=6)
        site.admin.create_queue("work", "jobs", dead_letters="dead", lock_duration_ms=10_000)
        workers = [start_worker(site) for _ in range(2)]

        feed(site, 0, 5_000)
        for old in workers:
            start_worker(site)
            old.stop()
            assert old.process.returncode == 0, old.log.read_text()[-2000:]

        for index, server in enumerate(site.servers.values()):
            feed(site, 5_000 + index * 3_000, 3_000)
            server.stop()
            server.start()
            site.wait(lambda: site.admin.cluster_health().can_lose_broker, "the broker is in sync")

        feed(site, 14_000, JOBS - 14_000)
        (tmp_path / "outage").touch()
        time.sleep(60)
        wait_until(lambda: len(set(journal(site, "refused"))) > 1_000, "refusals", 600, pause_s=1)
        (tmp_path / "outage").unlink()

        wait_until(lambda: not site.admin.describe_queue("work").unfinished, "end", 2400, pause_s=5)
        queue = site.admin.describe_queue("work")
        with Consumer(site.native, "dead", start="earliest", isolation="uncommitted") as letters:
            dead = [value for each in letters.batches(until="end") for value in each.values]

    finished, refused = journal(site, "finished"), set(journal(site, "refused"))
    print(f"{len(finished)} runs finished; the outage hit {len(refused)} jobs; {len(dead)} died")
    assert sorted(int(value.split()[0]) for value in dead) == list(HOPELESS)
    assert set(finished) == set(range(JOBS)) - set(HOPELESS)
    assert (queue.accepted, queue.given_up, queue.expired) == (JOBS - len(HOPELESS), 0, 0)
    assert journal(site, "overlaps") == []
