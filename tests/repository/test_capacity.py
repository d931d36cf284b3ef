"""The capacity calculator, against sums made by hand."""

from __future__ import annotations

import json

import pytest

from bench.bench_capacity import BURSTS, CHECKS, SETUPS, burst_flow
from bench.capacity import Load, Speeds, load_speeds, plan, render_plan
from bench.cpu_model import STAGES, UNITS, Flow, fit, used_cores, work_cores
from bench.report import RESULTS

COSTS_US = ((400, 50, 40, 1, 5), (500, 0, 30, 0, 4), (300, 10, 20, 0, 2))
COSTS = {
    (stage, unit): cost / 1e6
    for stage, row in zip(STAGES, COSTS_US, strict=True)
    for unit, cost in zip(UNITS, row, strict=True)
}
SPEEDS = Speeds(COSTS, 100e6, 100e6)
BUSY = Load(1e6, retention_days=0.001)  # 17.8 cores of work, so 30 processes


@pytest.mark.parametrize(
    ("load", "hosts", "processes"),
    [
        (Load(10), "3, for replication", 1),
        (Load(10, replicas=1), "1, for replication", 1),
        (Load(10, replicas=2), "3, for a majority of voters", 1),
        (Load(10_000), "13, for disk space", 1),  # 18,144 GB on disks that take 1,400
        (BUSY, "5, for throughput", 8),
        (BUSY._replace(host_cores=32), "3, for replication", 15),
        (BUSY._replace(host_cores=2.5), "16, for throughput", 2),
        (BUSY._replace(host_cores=0.5), "61, for throughput", 1),
    ],
)
def test_the_scarcest_resource_decides(load, hosts, processes):
    lines = plan(load, SPEEDS)
    assert lines["hosts"] == hosts
    assert lines["brokers"].endswith(f"--processes {processes}")


def test_work_counts_each_follower_and_group():
    flow = Flow(10_000, 500, batch_records=10, request_batches=5, replicas=3, readers=4)
    expected = {"produce": 0.085, "replication": 2 * 0.05, "fetch": 4 * 0.032}
    assert work_cores(flow, COSTS) == pytest.approx(expected)


@pytest.mark.parametrize(("rate", "cores"), [(1, 496e-6), (10_000, 1), (100_000, 9.6)])
def test_rounds_use_only_spare_time(rate, cores):
    assert used_cores(Flow(rate, 1000, 1, 1, 1, 0), COSTS, 1) == pytest.approx(cores, rel=0.01)


def test_the_bursts_determine_every_cost():
    counts = [burst_flow(traffic, *setup).counts(1) for traffic in BURSTS for setup in SETUPS]
    seconds = [sum(each[term] * COSTS[term] for term in COSTS) for each in counts]
    assert fit(list(zip(counts, seconds, strict=True))) == pytest.approx(COSTS, abs=1e-8)


def test_noise_gives_no_negative_cost():
    assert fit([({"a": 1, "b": 0}, 1.0), ({"a": 1, "b": 1}, 0.9)])["b"] == 0


@pytest.mark.parametrize("name", CHECKS)
def test_the_recorded_costs_predict_the_recorded_checks(name):
    results = json.loads((RESULTS / "capacity.json").read_text(encoding="utf-8"))
    row, check = next(row for row in results["rows"] if row["what"] == name), CHECKS[name]
    cores = min(check.shape.brokers, results["machine"]["cores_usable"])
    predicted = used_cores(check.flow(), load_speeds(check.client).costs, cores)
    assert predicted == pytest.approx(row["figure"])
    assert predicted == pytest.approx(row["baseline"], rel=0.3)


@pytest.mark.parametrize("rate", ["0", "-1", "nan", "inf", "many"])
def test_an_impossible_rate_is_refused(rate: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        render_plan(["--records-per-s", rate])
    assert "not a number above 0" in capsys.readouterr().err
