"""A short slice of `simulate cluster --tiered`, and seeded bugs that it must find."""

import pytest

from streambus_broker.testing import first_failing_seed
from tests.cluster.tiered import TieredScenario
from tests.support.history import CheckFailedError
from tests.support.slices import full_only, sliced


def test_tiered_records_survive_the_faults_of_brokers_and_store():
    outcomes = [TieredScenario(seed).run() for seed in range(sliced(ci=2, full=4))]
    for kind in ("segments uploaded", "objects deleted", "remote bytes read"):
        assert sum(each.work[kind] for each in outcomes) > 10


@full_only
def test_a_seed_repeats_exactly():
    assert TieredScenario(5, 1.0).run() == TieredScenario(5, 1.0).run()


async def everything(_self, repository, partition_id, _marks):
    return await repository.names(partition_id)


async def all_batches(self, replica, _progress):
    self._node.store.advance_log_start(replica.stored.log, replica.stored.log.high_watermark)


def too_much(extents, expiry):
    return extents[-1].end_offset if expiry.excess_bytes else 0


@pytest.mark.mutant_search
@pytest.mark.parametrize(
    ("target", "bug", "finding"),
    [
        ("deletion.Deletion._unreferenced", everything, "was deleted"),
        ("offload.Offload._is_due", all_batches, "in neither tier"),
        ("retention.expired_end", too_much, "has lost offset"),
        ("retention.expired_end", lambda *_: 0, "total retention has stopped"),
    ],
)
def test_a_seeded_bug_is_found(monkeypatch, target, bug, finding):
    monkeypatch.setattr(f"streambus_broker.tiering.{target}", bug)
    monkeypatch.setattr("tests.cluster.tiered.SETTLE_S", 5)
    _, error = first_failing_seed(lambda seed: TieredScenario(seed, 1.5).run(), range(3, 80, 4))
    assert isinstance(error, CheckFailedError)
    assert finding in str(error)


def test_a_broker_with_stale_metadata_does_not_report_a_deleted_manifest_as_damage():
    assert TieredScenario(208).run().work["objects deleted"]
