"""Unrepairable corruption made every scrub fail at the same position.

The broker then read its whole disk again and again, and never checked the logs behind the damage.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.embedded import EmbeddedBroker
from streambus_broker.log.keys import batch_key
from tests.broker.conftest import config_for
from tests.cluster.disks.test_scrubbing import COUNT, OFTEN, damage, fill
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from pathlib import Path


def test_scrub_continues_past_lost_records(tmp_path: Path) -> None:
    with EmbeddedBroker(config_for(tmp_path, **OFTEN, block_cache_bytes=0)) as embedded:
        fill(embedded.address, 1)
        broker = embedded.broker
        assert broker is not None
        scrubber, tree = broker.scrubber, broker.data_tree
        assert scrubber is not None
        damage(broker)
        wait_until(lambda: scrubber.problem, "the damage is found")
        key = batch_key(broker.node.logs["t", 0].partition_id, COUNT - 1)
        tree.put(key, tree[key][:-1] + b"?")  # only the batch's own checksum shows this

        wait_until(lambda: len(scrubber.findings) == 2 or "scrub" in broker.jobs.failing)
        assert len(scrubber.findings) == 2, broker.jobs.failing
        before = scrubber.last_completed_ms
        wait_until(lambda: scrubber.last_completed_ms > before, "a whole round")
        assert scrubber.found == 2
