"""A real broker that is killed again and again while it saves."""

from __future__ import annotations

import random
import signal
import time
from typing import TYPE_CHECKING

from streambus_broker.embedded import EmbeddedBroker
from streambus_client import Admin, Producer
from tests.broker.conftest import config_for
from tests.broker.lifecycle.test_process import Process
from tests.support.backups import batches, ran, saved
from tests.support.seeds import chosen_seed
from tests.support.sizes import sized

if TYPE_CHECKING:
    from pathlib import Path


def test_kills_leave_no_gap(tmp_path: Path) -> None:
    folder, data, seed = tmp_path / "backup", tmp_path / "data", chosen_seed()
    rng = random.Random(seed)
    folder.mkdir()
    for life in range(sized(ci=2, drill=4)):
        process = Process(data)
        ends_s = time.monotonic() + 3 + rng.random()  # it saves every three seconds
        with Producer(process.address) as producer:
            if not life:
                with Admin(process.address) as admin:
                    admin.create_topic("t")
                    admin.start_backup(str(folder))
            while time.monotonic() < ends_s:
                producer.submit_many("t", [rng.randbytes(1_000)] * 500)
                producer.flush()
                time.sleep(sized(ci=0.2, drill=0))  # limits the volume
        process.end(signal.SIGKILL)
    with EmbeddedBroker(config_for(data)) as old:
        saved(old)
        ran(old, "backup", "verify")
        before = batches(old, "t", 1)
    with EmbeddedBroker(config_for(tmp_path / "new")) as new:
        ran(new, "restore", str(folder), "--yes")
        assert batches(new, "t", 1) == before, seed
