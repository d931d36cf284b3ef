"""Flushes and merges give way to syncs, but only while they stay ahead of the writers."""

import pytest

from streambus_storage import LSMTree, Options
from streambus_storage._engine.store import RECENT_SYNC_SECONDS
from streambus_storage._env.pacer import REST_RATIO, REST_SECONDS_MAX, YIELD_SECONDS
from streambus_storage.testing import SimulatedScheduler

MIB = 1 << 20


@pytest.mark.parametrize("job", ["flusher", "compactor"])
def test_job_rests_only_during_syncs_and_while_it_is_ahead(tmp_path, job):
    scheduler = SimulatedScheduler()
    options = Options(
        scheduler=scheduler,
        compaction_style="tiered",
        key_partitioner=lambda key: key[:1],
        memtable_bytes=4 * MIB,
    )
    with LSMTree.open(tmp_path, options) as tree:
        pacer = getattr(tree._engine, job)._pacer()

        def pause_after(worked_seconds, done_bytes=0):
            scheduler.clock.advance(worked_seconds)
            began = scheduler.now()
            pacer.tick(done_bytes)
            return pytest.approx(scheduler.now() - began, rel=0.01)

        assert pause_after(0.002) == YIELD_SECONDS
        tree.on_durable(tree.put(b"a", b"small"), lambda _: None)
        assert pause_after(0.002) == 0.002 * REST_RATIO
        assert pause_after(0.1) == REST_SECONDS_MAX
        tree.put(b"b", bytes(MIB))
        assert pause_after(0.002, MIB) == YIELD_SECONDS
        assert pause_after(0.002, 8 * MIB) == 0.002 * REST_RATIO
        assert pause_after(RECENT_SYNC_SECONDS) == YIELD_SECONDS
