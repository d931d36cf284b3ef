"""StreamBus in one file: it is built, unpacked once, serves, and trusts no directory of others."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING

import pytest

from streambus_client import Consumer, Producer
from tests.repository.test_distributions import wheel_of
from tests.support.slices import sliced
from tools import single_file, single_file_start

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = pytest.mark.timeout(900)  # the first test builds the file


@pytest.fixture(scope="module")
def packed(built: dict[str, Path], tmp_path_factory: pytest.TempPathFactory) -> Path:
    target = tmp_path_factory.mktemp("built") / "streambus.pyz"
    wheels = [wheel_of(built[f"streambus-{name}"]) for name in single_file.MEMBERS]
    extras = sliced(ci=("streambus-broker[backup]",), full=single_file.EXTRAS)
    with pytest.MonkeyPatch.context() as patch:  # compiling the other extras is most of the work
        patch.setattr(single_file, "EXTRAS", extras)
        single_file.build(target, wheels)
    return target


def bare(cache: Path) -> dict[str, str]:
    """An environment in which the modules of this test run cannot be found."""
    kept = {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")}
    return kept | {single_file_start.VARIABLE: str(cache)}


def run(packed: Path, cache: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-S", packed, *arguments], env=bare(cache), cwd=cache.parent,
        capture_output=True, text=True, check=False, timeout=400,
    )  # fmt: skip


def test_a_broker_serves_out_of_one_file(packed: Path, tmp_path: Path) -> None:
    cache = tmp_path / "cache"
    with ThreadPoolExecutor(3) as pool:  # the first start of several at once unpacks it once
        done = list(pool.map(lambda _: run(packed, cache, "--version"), range(3)))
    of_clone = subprocess.check_output([sys.executable, "-m", "streambus_client", "--version"])
    assert [each.stdout for each in done] == [of_clone.decode()] * 3, done[0].stderr
    assert len(list(cache.iterdir())) == 1
    (site,) = cache.iterdir()
    assert single_file_start.is_complete(str(site))
    (site / "streambus_broker/broker.py").unlink()  # as a cleaner of old files would
    assert not single_file_start.is_complete(str(site))
    shutil.rmtree(site / "msgpack")
    command = [sys.executable, "-S", str(packed), "serve", "--data-dir", str(tmp_path / "data")]
    with subprocess.Popen(
        [*command, "--listen", "127.0.0.1:0", "--http", "off"],
        env=bare(cache), stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True,
    ) as broker:  # fmt: skip
        try:
            assert broker.stdout is not None
            address = broker.stdout.readline().split()[-1]
            created = run(packed, cache, "-b", address, "topic", "create", "t")
            assert created.returncode == 0, created.stderr
            (tmp_path / "backup").mkdir()
            begun = run(packed, cache, "backup", "start", str(tmp_path / "backup"), "-b", address)
            assert begun.returncode == 0, begun.stderr
            with Producer(address) as producer:
                producer.send("t", b"out of one file")
            with Consumer(address, "t", start="earliest") as consumer:
                assert [record.value for record in consumer.poll(10)] == [b"out of one file"]
            broker.terminate()
            assert broker.wait(60) == 0
        finally:
            broker.kill()


def test_a_cache_that_others_may_write_to_is_refused(packed: Path, tmp_path: Path) -> None:
    cache = tmp_path / "cache"
    cache.mkdir()
    cache.chmod(0o777)
    refused = run(packed, cache, "--version")
    assert refused.returncode == 1
    assert f"others may write to {cache}; set STREAMBUS_CACHE" in refused.stderr
