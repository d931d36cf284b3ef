"""The `schedule` source, on a set clock and on the real one."""

import json
from datetime import datetime, timedelta
from pathlib import Path

import pytest
import time_machine

from streambus_client import QueueConsumer
from streambus_connect import Context, Limits, Reset
from streambus_connect._schedule import ScheduleSettings, ScheduleSource
from streambus_connect.errors import ConfigError
from tests.connect.commands import connect


class Schedule:
    """Restarts the source for each batch, so that only its position carries state."""

    def __init__(self, start, **settings):
        self.settings, self.position = settings, None
        self.context = Context("job", Path(), None)
        assert self.at(start) == []

    def source(self):
        return ScheduleSource(ScheduleSettings(topic="t", **self.settings), self.context)

    def at(self, now):
        ticks = []
        with time_machine.travel(datetime.fromisoformat(now).timestamp(), tick=False):
            for _ in range(100):
                source = self.source()
                source.open(self.position)
                records, self.position = source.read(Limits(records_max=2))
                if not records:
                    return ticks
                ticks += [json.loads(each.value)["time"][11:] for each in records]
        raise AssertionError(ticks)


@pytest.mark.parametrize(
    ("day", "cron", "expected"),
    [
        ("03-29", "30 2 * * *", ["03:00:00+02:00"]),
        ("03-29", "0,30 2,3 * * *", ["03:00:00+02:00", "03:30:00+02:00"]),
        ("03-29", "5 30 2 * * *", ["03:00:05+02:00"]),
        ("10-25", "30 2 * * *", ["02:30:00+02:00"]),
        ("10-25", "5 30 2 * * *", ["02:30:05+02:00"]),
        ("10-25", "30 * * * *", ["02:30:00+02:00", "02:30:00+01:00", "03:30:00+01:00"]),
    ],
)
def test_daylight_saving_skips_and_repeats_no_job(day, cron, expected):
    """kelektiv/node-cron#563, Steve-Mcl/node-red-contrib-cron-plus#108."""
    start = datetime.fromisoformat(f"2026-{day}T00:00Z")
    for step in (5, 180):
        schedule = Schedule(str(start), cron=cron, timezone="Europe/Paris", missed="all")
        times = [start + timedelta(minutes=each) for each in range(0, 181, step)]
        assert [tick for now in times for tick in schedule.at(str(now))] == expected


@pytest.mark.parametrize(
    ("zone", "day", "cron", "expected"),
    [
        ("America/Santiago", "09-05", "*/30 1 * * SUN", ["01:00:00-03:00", "01:30:00-03:00"]),
        ("America/Santiago", "09-05", "*/30 0 * * SUN", []),
        ("Australia/Lord_Howe", "10-03", "*/30 9 4 * *", ["09:00:00+11:00", "09:30:00+11:00"]),
    ],
)
def test_skipped_midnight_or_half_hour_moves_no_other_tick(zone, day, cron, expected):
    schedule = Schedule(f"2026-{day}T00:00Z", cron=cron, timezone=zone, missed="all")
    assert schedule.at(str(datetime.fromisoformat(f"2026-{day}T00:00Z") + timedelta(2))) == expected


def test_start_in_a_repeated_hour_writes_no_past_tick():
    schedule = Schedule("2026-10-25T02:10+01:00", cron="30 2 * * *", timezone="Europe/Paris")
    assert schedule.at("2026-10-25T12:00Z") == []


@pytest.mark.parametrize(("missed", "first"), [("all", 1), ("latest", 4), ("skip", 5)])
def test_missed_ticks_follow_the_setting(missed, first):
    schedule = Schedule("2026-01-01T00:30Z", cron="0 * * * *", missed=missed)
    assert schedule.at("2026-01-01T05:01Z") == [f"0{n}:00:00+00:00" for n in range(first, 6)]
    assert bool(schedule.context.warnings) == (missed != "all")


def test_long_stop_gives_one_job_by_default():
    """Jako/CronManager#67: missed runs flooded the workers."""
    schedule = Schedule("2026-01-01T00:30Z", cron="@hourly")
    assert schedule.at("2026-02-01T07:30Z") == ["07:00:00+00:00"]
    assert "skipped" in schedule.context.warnings[0]


def test_decades_of_missed_seconds_are_not_enumerated():
    schedule = Schedule("1971-01-01T00:00Z", cron="* * * * * *", missed="latest")
    assert len(schedule.at("2026-01-01T00:00Z")) == 62


def test_clock_that_steps_back_repeats_nothing():
    schedule = Schedule("2026-01-01T00:30Z", cron="0 * * * *", missed="all")
    assert len(schedule.at("2026-01-01T02:00Z")) == 2
    assert schedule.at("2026-01-01T00:59Z") == schedule.at("2026-01-01T02:00Z") == []
    assert "clock went back" in schedule.context.warnings[0]
    assert schedule.at("2026-01-01T03:00Z") == ["03:00:00+00:00"]


def test_new_expression_after_a_step_back_repeats_nothing():
    schedule = Schedule("2026-01-01T00:30Z", cron="0 * * * *", missed="all")
    assert len(schedule.at("2026-01-01T02:00Z")) == 2
    schedule.settings["cron"] = "0,30 * * * *"
    assert schedule.at("2026-01-01T00:59Z") == []
    assert schedule.at("2026-01-01T02:30Z") == ["02:30:00+00:00"]


def test_reset_repairs_a_position_in_the_future():
    schedule = Schedule("2200-01-01T00:00Z", cron="0 * * * *")
    source = schedule.source()
    [finding] = source.check(schedule.position)
    assert "--to latest" in finding.remedy
    assert list(source.check(source.reset(schedule.position, Reset("latest")))) == []
    with pytest.raises(ConfigError, match="latest"):
        source.reset(schedule.position, Reset("earliest"))
    with pytest.raises(ConfigError, match="upgrade"):
        source.open(schedule.position | {"version": 2})
    with time_machine.travel(datetime.fromisoformat("2026-01-01T00:30Z").timestamp()):
        schedule.position = source.reset(schedule.position, Reset("latest"))
    assert schedule.at("2026-01-01T01:00Z") == ["01:00:00+00:00"]


def test_changed_expression_is_not_retroactive():
    schedule = Schedule("2026-01-01T00:30Z", cron="0 * * * *")
    schedule.settings = {"cron": "* * * * *", "timezone": "Asia/Kolkata", "missed": "all"}
    assert schedule.at("2026-01-01T03:30Z") == [f"0{n}:00:00+00:00" for n in (1, 2, 3)]
    assert schedule.at("2026-01-01T03:31Z") == ["09:01:00+05:30"]


@pytest.mark.parametrize(
    ("key", "value"),
    [("cron", each) for each in ("", "61 * * * *", "0 0 30 2 *", "0 0 */31 2 1#5", "@reboot")]
    + [("timezone", each) for each in ("", "Paris", "Europe", "../UTC")],
)
def test_invalid_setting_is_named(key, value):
    with pytest.raises(ConfigError, match=f"^{key}"):
        ScheduleSettings(**{"cron": "* * * * *", "topic": "t", key: value})


def test_queue_worker_gets_each_tick_once_despite_a_kill(pipeline):
    pipeline.admin.create_queue("workers", "jobs")
    settings = {"cron": "* * * * * *", "missed": "all", "topic": "jobs", "value": "sweep"}
    file = pipeline.source(type="schedule", **settings)
    jobs = []
    with QueueConsumer(pipeline.address, "jobs", group="workers") as queue:
        with pipeline.process(file):
            count = len(pipeline.records("jobs", 1))
        with queue.running(jobs.append):
            pipeline.start(file).wait(lambda: len(jobs) > count + 1)
    assert {(job.key, job.value) for job in jobs} == {(b"in", b"sweep")}
    ticks = [datetime.fromisoformat(job.header("streambus.tick")).timestamp() for job in jobs]
    assert [tick - ticks[0] for tick in ticks] == list(range(len(jobs)))


@pytest.mark.parametrize(
    ("cron", "warnings", "second"),
    [
        ("*/90 * * * *", 1, "01-01T02:00"),
        ("30 1,4,7,10,13,16,19,22 * * *", 0, "01-01T04:30"),
        ("0 0 */36 * * *", 1, "01-03T00:00"),
        ("0 9 1-7 * MON", 1, "01-02T09:00"),
        ("0 9 * * MON#1", 0, "02-02T09:00"),
        ("@daily", 0, "01-03T00:00"),
    ],
)
def test_check_warns_of_misleading_expressions(cron, warnings, second):
    source = Schedule(now := "2026-01-01T00:00Z", cron=cron).source()
    with time_machine.travel(datetime.fromisoformat(now).timestamp(), tick=False):
        assert [each.is_error for each in source.check(None)] == [False] * warnings
    assert source.context.notes[0].split(", ")[1] == f"2026-{second}:00+00:00"


def test_check_prints_the_next_ticks(pipeline):
    file = pipeline.source(type="schedule", cron="30 2 * * *", timezone="Asia/Tokyo", topic="t")
    assert connect(pipeline, "check", file).count("T02:30:00+09:00") == 3
