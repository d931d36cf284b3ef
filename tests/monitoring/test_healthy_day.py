"""A healthy day fires no alert. Real brokers act out its phases, and a replay stretches them.

- ``web`` reads ``orders`` all day, and ``report`` once a night.
- ``audit`` has read all of ``idle``, whose last record is a week old.
- The queue ``mail`` has jobs that are delayed for two days, and a nightly backlog of three hours.
- All brokers restart in turn, and each is away for three minutes.
"""

from streambus_client import QueueConsumer
from tests.monitoring.replay import HOUR, Phase, replay, scrape, scrape_when, total
from tests.monitoring.server import needs_prometheus
from tests.monitoring.sites import Site
from tests.support.slices import IS_FULL

NIGHTLY = 'group="report"'


def read(consumer, count):
    while count:
        records = consumer.poll(max_records=min(count, 500), timeout=60)
        assert records
        for record in records:
            consumer.done(record)
        count -= len(records)
    consumer.commit()


def work(queue, count):
    for _ in range(count):
        [job] = queue.poll(max_records=1, timeout=60)
        queue.done(job)


def only_nightly_job_waits(minutes, first, last):
    """Hours pass between the scrapes, in which the records of the nightly job get older."""
    ages = {name: minutes * 60 for name in last if NIGHTLY in name and "_seconds" in name}
    assert len(ages) == 2
    return Phase(minutes, first | dict.fromkeys(ages, 0), last | ages)


def act_out_day(site):
    site.admin.create_topic("idle", partitions=1, config={"retention_ms": -1})
    site.admin.create_queue("mail", "jobs")
    site.send("idle", 1, age_s=7 * 86400)
    site.send("jobs", 1200, delay_ms=2 * 86400_000)
    site.send("orders", 1)
    audit = site.enter_context(site.consumer("audit", "idle"))
    web = site.enter_context(site.consumer("web"))
    read(audit, 1)
    read(web, 1)
    with site.consumer("report") as report:
        read(report, 1)

    site.send("orders", 1100)
    read(web, 1000)
    morning = scrape_when(site, "lag_sum", NIGHTLY, value=1100, is_calm=True)
    site.send("orders", 4000)
    read(web, 4000)
    evening = scrape_when(site, "lag_sum", NIGHTLY, value=5100, is_calm=True)
    day = only_nightly_job_waits(21 * HOUR, morning, evening)
    yield day

    site.send("jobs", 400, age_s=3 * 3600)
    with (
        site.consumer("report") as report,
        QueueConsumer(site.address, "jobs", group="mail") as mail,
    ):
        read(report, 1)
        work(mail, 1)
        dusk = scrape_when(site, "streambus_queue_available_age_seconds", is_calm=True)
        read(report, 5000)
        read(web, 50)
        work(mail, 100)
        dawn = scrape_when(site, "streambus_queue_finished_total", is_calm=True)
        ages = {
            name: age for name, age in day.last.items() if NIGHTLY in name and "lag_sec" in name
        }
        assert total(ages) == 21 * 3600
        yield Phase(3 * HOUR, dusk | ages, dawn)
        read(report, 99)
        read(web, 50)
        work(mail, 299)

    for server in site.servers.values():
        server.stop()
        yield Phase(3, scrape(site), is_waiting=True)
        server.start()
        yield Phase(1, scrape(site))
        site.wait_until_healthy()
        yield Phase(1, scrape(site))
    yield Phase(35, scrape_when(site, is_calm=True))


@needs_prometheus
def test_a_healthy_day_is_quiet_but_a_missed_nightly_run_is_not(tmp_path):
    with Site(tmp_path, "bus", 3) as site:
        phases = list(act_out_day(site))
    if IS_FULL:
        assert not replay(tmp_path, *phases)
    else:  # evaluating the rules in every minute of a day is most of the work
        assert not replay(tmp_path, *phases[:2], step_minutes=10)
        assert not replay(tmp_path, *phases[2:])
    missed = only_nightly_job_waits(27 * HOUR + 1, phases[0].first, phases[0].last)
    assert replay(tmp_path, missed, step_minutes=30) == {"StreambusGroupStopped"}
