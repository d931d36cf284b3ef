"""The capacity calculator, against sums made by hand."""

from __future__ import annotations

import json
import re

import pytest

from bench.capacity import Load, Speeds, plan, render_plan
from bench.report import RESULTS
from bench.workloads.results import from_rows

SPEEDS = Speeds(1e-4, 400_000, 140e6, 100e6, 100e6)


@pytest.mark.parametrize(
    ("load", "brokers"),
    [
        (Load(10), "3, for replication"),
        (Load(10, replicas=1), "1, for replication"),
        (Load(10, replicas=2), "3, for a majority of voters"),
        (Load(10_000), "13, for disk space"),  # 18,144 GB on disks that take 1,400
        (Load(100_000, retention_days=0.01), "9, for throughput"),  # bytes: 4.3 / 0.6, a spare
        (Load(100_000, 1), "4, for throughput"),  # records: 1.5 / 0.6, a spare
        (Load(10_500, 10, batch_records=1), "12, for throughput"),  # requests: 6.3 / 0.6, a spare
    ],
)
def test_the_scarcest_resource_decides(load: Load, brokers: str) -> None:
    assert plan(load, SPEEDS)["brokers"] == brokers


@pytest.mark.parametrize(("client", "system"), [("kafka", "listener"), ("native", "native")])
def test_the_model_predicts_the_recorded_cpu_of_three_brokers(client, system):
    rows = json.loads((RESULTS / "workloads.json").read_text(encoding="utf-8"))["rows"]
    measured = from_rows(rows)["replicated-keyed"][system]
    output = render_plan(
        f"--client {client} --records-per-s {measured['delivered']} --retention-days 1".split()
    )
    brokers, percent = map(int, re.findall(r"\d+", output)[:2])
    assert brokers * percent / 100 == pytest.approx(measured["broker CPU"], rel=0.25)


@pytest.mark.parametrize("rate", ["0", "-1", "nan", "inf", "many"])
def test_an_impossible_rate_is_refused(rate: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        render_plan(["--records-per-s", rate])
    assert "not a number above 0" in capsys.readouterr().err
