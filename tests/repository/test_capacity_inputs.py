"""The capacity calculator at the limits of its inputs."""

import itertools

import pytest

from bench.capacity import Load, load_speeds, plan, render_plan
from bench.recorded import Recorded


@pytest.mark.parametrize(
    "option",
    ["--replicas=0.5", "--batch-records=0.1", "--readers=-1", "--disk-gb=1e-320", "--readers=1e99"],
)
def test_impossible_input_is_refused(option, capsys):
    with pytest.raises(SystemExit):
        render_plan(["--records-per-s=1", option])
    assert "is not between" in capsys.readouterr().err


@pytest.mark.parametrize(
    "options", ["--producers=2", "--linger-ms=5", "--producers=2 --partitions=3 --batch-records=4"]
)
def test_the_batch_size_has_one_complete_source(options, capsys):
    with pytest.raises(SystemExit):
        render_plan(["--records-per-s=1", *options.split()])
    assert "give either" in capsys.readouterr().err


def test_small_unreplicated_load_without_readers():
    output = render_plan(["--records-per-s=0.1", "--readers=0", "--replicas=1"])
    assert "only from a backup" in output
    assert output.count("under 1 GB") == 2
    assert "under a minute" in output
    assert "--retention-days 7 and --disk-gb 2000" in output  # defaults that often decide


def test_processes_fit_on_their_host():
    speeds = load_speeds(Recorded(), "kafka")
    for power, replicas, cores in itertools.product(range(-12, 13), (1, 2, 5), (1, 3, 64)):
        lines = plan(Load(10**power, 100, 1, replicas=replicas, host_cores=cores), speeds)
        assert 1 <= int(lines["brokers"].split()[-1]) <= cores


@pytest.mark.parametrize(
    ("options", "warns"),
    [
        ("--records-per-s=10000 --producers=1 --partitions=12", True),  # 13 hosts for the disks
        ("--records-per-s=10000 --producers=1 --partitions=13 --linger-ms=100", False),
        ("--records-per-s=10000", False),
        ("--records-per-s=10 --producers=1 --partitions=1", False),  # the others are followers
    ],
)
def test_more_brokers_than_partitions_cannot_share_the_load(options, warns):
    assert ("too few partitions" in render_plan(options.split())) == warns
