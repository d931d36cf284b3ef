"""A backup keeps creating restore points despite log and clock faults."""

from __future__ import annotations

import zlib

import msgpack

from streambus_broker.backup.coordinator import lag_by_topic
from streambus_broker.backup.format import (
    Manifest,
    PartitionOffsets,
    RestorePoint,
    decode_manifest,
    encode_manifest,
)
from streambus_broker.backup.ledger import BackupState, Leader
from streambus_protocol import EpochStart, PartitionEnds, SavedObject, SavedPiece

LEADERS = {1: Leader(1, 0), 2: Leader(1, 0)}


def ends(partition_id: int, start: int, end: int) -> PartitionEnds:
    return PartitionEnds(partition_id, 0, start, end, end, (EpochStart(0, 0),))


def piece(partition_id: int, start: int, end: int) -> SavedObject:
    return SavedObject("data/1", 9, b"", (SavedPiece(partition_id, start, end, 0, 9, 0),))


def note(ledger: BackupState, time_ms: int, objects: tuple[SavedObject, ...] = ()) -> None:
    assert ledger.add_restore_point(time_ms, b"state", LEADERS)
    manifest = ledger.build_manifest(objects)
    if manifest is not None:
        ledger.on_manifest_stored(manifest, b"")


def test_unsaved_expired_records_do_not_block_later_restore_points() -> None:
    ledger = BackupState()
    ledger.update_end_offsets([ends(1, 0, 10), ends(2, 0, 0)])
    note(ledger, 1_000)  # the store is away: nothing is saved
    assert ledger.last_ms == -1
    ledger.update_end_offsets(
        [ends(1, 10, 10), ends(2, 0, 5)]
    )  # nobody writes to partition 1 any more
    assert ledger.unsaved_ranges() == {2: (0, 5)}
    note(ledger, 2_000, (piece(2, 0, 5),))
    assert ledger.last_ms == 2_000


def test_a_clock_that_is_set_back_does_not_end_the_backup() -> None:
    ledger = BackupState()
    ledger.update_end_offsets([ends(1, 0, 0), ends(2, 0, 0)])
    note(ledger, 10**12)
    assert ledger.last_ms == 10**12
    ledger.update_end_offsets([ends(1, 0, 5)])
    note(ledger, 10**9, (piece(1, 0, 5),))
    assert ledger.last_ms > 10**12
    assert ledger.build_manifest(()) is None


def test_backup_is_not_reported_complete_before_all_leaders_report() -> None:
    ledger = BackupState()
    topics = {1: "t", 2: "t", 3: "u"}
    assert lag_by_topic(ledger, topics) == {"t": -1, "u": -1}
    ledger.update_end_offsets([ends(1, 0, 5), ends(3, 0, 7)])
    assert lag_by_topic(ledger, topics) == {"t": -1, "u": 7}
    ledger.update_end_offsets([ends(2, 0, 1)])
    assert lag_by_topic(ledger, topics) == {"t": 6, "u": 7}


def test_a_piece_of_a_log_that_was_replaced_meanwhile_does_not_count() -> None:
    ledger = BackupState()
    ledger.update_end_offsets([ends(1, 0, 5)])
    ledger.update_end_offsets([PartitionEnds(1, 1, 0, 8, 8, (EpochStart(1, 0),))])
    ledger.build_manifest((piece(1, 0, 5),))
    assert ledger.unsaved_ranges() == {1: (0, 8)}


def test_restore_point_before_a_topic_deletion_is_kept() -> None:
    ledger = BackupState()
    ledger.update_end_offsets([ends(1, 0, 5), ends(2, 0, 0)])
    note(ledger, 1_000)
    assert ledger.add_restore_point(2_000, b"without partition 2", {1: LEADERS[1]})
    manifest = ledger.build_manifest((piece(1, 0, 5),))
    assert manifest is not None
    assert [each.time_ms for each in manifest.moments] == [1_000, 2_000]


def test_new_leader_knows_all_commits_after_committing_inherited_log() -> None:
    ledger, elected = BackupState(), {1: Leader(2, 1)}
    ledger.update_end_offsets([ends(1, 0, 10)])
    assert ledger.has_reliable_watermarks({1: Leader(1, 0)})
    assert not ledger.has_reliable_watermarks(elected)
    assert not ledger.has_reliable_watermarks({1: Leader(-1, 0)})
    ledger.update_end_offsets([PartitionEnds(1, 1, 0, 12, 15, (EpochStart(0, 0),))])
    assert not ledger.has_reliable_watermarks(
        elected
    )  # its predecessor may have committed up to 15
    ledger.update_end_offsets(
        [PartitionEnds(1, 1, 0, 15, 20, (EpochStart(0, 0), EpochStart(1, 15)))]
    )
    assert ledger.has_reliable_watermarks(elected)


def test_restore_point_mark_is_ignored_by_an_earlier_release() -> None:
    moments = (
        RestorePoint(1, {1: PartitionOffsets(0, 0, 5)}, b"state", is_exact=False),
        RestorePoint(2, {}, b""),
    )
    manifest = Manifest(0, b"", (), (), moments, None)
    body = encode_manifest(manifest)
    assert decode_manifest("manifest", body) == manifest
    stored = msgpack.unpackb(zlib.decompress(body), strict_map_key=False)[5]
    assert stored == [[1, {1: [0, 0, 5], 0: [0, 0, 0]}, b"state"], [2, {}, b""]]
