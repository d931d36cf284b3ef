"""Obsolete records leave shared objects, and each kept restore point stays restorable."""

import asyncio
import contextlib
from random import Random

import pytest

from streambus_broker.backup.compaction import KeyIndex
from streambus_broker.backup.coordinator import read_ledger
from streambus_broker.backup.format import (
    DATA,
    HORIZONS,
    PASSES,
    REPACKED,
    STANDING_EVERY,
    VOLUMES,
    Manifest,
    ManifestPosition,
    manifest_name,
)
from streambus_broker.backup.ledger import BackupState, Leader
from streambus_broker.backup.orphans import delete_orphans
from streambus_broker.backup.reader import read_planner, verify
from streambus_broker.backup.repack import Repacker
from streambus_broker.backup.repository import Repository
from streambus_broker.backup.retention import (
    GRACE_MS,
    delete_expired,
    delete_superseded,
    merge_into_volumes,
)
from streambus_broker.controller.records import PartitionRecord, TopicRecord
from streambus_broker.controller.state import ClusterState
from streambus_broker.log import compaction
from streambus_broker.log.transactions import TRANSACTIONAL, encode_marker
from streambus_broker.objects.sealing import DamagedObjectError
from streambus_broker.testing import SimulatedBucket, Simulation
from streambus_protocol import (
    EpochStart,
    PartitionEnds,
    ProducerStamp,
    SavedObject,
    SavedPiece,
    decode_columns,
    encode_batch,
    iterate_batches,
    read_batch_header,
    stamp_batch,
)
from tests.support.slices import sliced

KEPT, EXPIRING, DELETED, TRUNCATED, TABLE = range(1, 6)
HORIZON, STEPS = 2 * STANDING_EVERY, 3 * STANDING_EVERY


def batch(*records, transaction=None):
    keys, values = map(list, zip(*records, strict=True))
    if transaction is None:
        return encode_batch(values, keys, base_timestamp_ms=0)
    stamp = ProducerStamp(transaction, 0, 0)
    return encode_batch(values, keys, base_timestamp_ms=0, flags=TRANSACTIONAL, producer=stamp)


def plain(*values):
    return [batch((None, value)) for value in values]


def mark(clean_to, forget_to):
    return compaction.encode_mark(compaction.CompactionMark(-1, clean_to, forget_to, ()), b"", 0)


WRITES = {
    1: {
        KEPT: plain(b"kept 1"),
        EXPIRING: plain(b"OBSOLETE expired"),
        DELETED: plain(b"OBSOLETE deleted"),
        TRUNCATED: plain(b"OBSOLETE truncated"),
        TABLE: [batch((b"a", b"OBSOLETE a"), (b"b", b"b"), (b"OBSOLETE key", b"x"), (b"d", b"y"))],
    },
    2: {KEPT: plain(b"kept 2")},
    3: {KEPT: plain(b"kept 3"), EXPIRING: plain(b"OBSOLETE expired", b"young")},
    4: {TABLE: [batch((b"b", b"OBSOLETE aborted"), transaction=7)]},
    5: {TABLE: [batch((b"a", b"a"), (b"c", b"OBSOLETE c"), transaction=8)]},
    130: {TABLE: [encode_marker(each, 0, 0, commit=each == 8, reused=False) for each in (7, 8)]},
    131: {TABLE: [batch((b"OBSOLETE key", None), (b"c", b"c"), (b"d", None))]},
    132: {TABLE: [batch((b"c", b"dirty c")), mark(12, 10)], KEPT: plain(b"kept 4")},
    140: {TRUNCATED: plain(b"rewritten")},
    300: {TABLE: [batch((b"a", b"late a")), mark(15, 15)]},
}
AT_HORIZON = {
    KEPT: [b"kept 1", b"kept 2", b"kept 3", b"kept 4"],
    EXPIRING: [b"young"],
    TRUNCATED: [b"rewritten"],
    TABLE: [b"b", b"a", b"c", None, b"dirty c"],
}


async def write(place, *, marks_in_log):
    """Save a manifest with one restore point for each step."""
    ledger, ends = BackupState(), dict.fromkeys(range(1, 6), 0)
    extents = dict.fromkeys(ends, compaction.NO_EXTENT)
    for step in range(STEPS):
        if step == 140:
            ends[TRUNCATED] = 0
            del ends[DELETED]
        epochs = {key: int(key == TRUNCATED and step >= 140) for key in ends}
        body, pieces = b"", []
        for key, batches in WRITES.get(step, {}).items():
            first, at = ends[key], len(body)
            for written in batches:
                each = written
                if not marks_in_log and (found := compaction.read_mark(written)):
                    extents[key] = found[0].extent
                    each = encode_marker(99, 0, 0, commit=True, reused=False)  # the same offsets
                body += stamp_batch(each, ends[key], epochs[key])
                ends[key] += read_batch_header(each).record_count
            pieces.append(SavedPiece(key, first, ends[key], at, len(body) - at, epochs[key]))
        for key, end in ends.items():
            start, epoch = 2 * (key == EXPIRING and step >= 140), epochs[key]
            ledger.update_end_offsets(
                [
                    PartitionEnds(
                        key, epoch, start, end, end, (EpochStart(epoch, 0),), 0, *extents[key]
                    )
                ]
            )
        topics = {
            str(key): TopicRecord(str(key), bytes(16), (PartitionRecord(key, (1,), 1, 0, (1,)),))
            for key in ends
        }
        leaders = {key: Leader(1, epoch) for key, epoch in epochs.items()}
        assert ledger.add_restore_point(
            time_of(step), ClusterState(topics=topics).encode(), leaders
        )
        objects, name = (), upload(step)
        if pieces:
            objects = (SavedObject(name, len(body), await place.create(name, body), tuple(pieces)),)
        manifest = ledger.build_manifest(objects)
        ledger.on_manifest_stored(manifest, await place.create_manifest(manifest))
    await merge_into_volumes(place)
    await delete_expired(place, time_of(STEPS) + GRACE_MS)


def time_of(step):
    return (step + 1) * 60_000


def upload(step, broker=1):
    return f"{DATA}/{time_of(step):014}-{broker}-{0:012x}"


def repository(objects, seed=0):
    bucket = SimulatedBucket(Random(seed))
    bucket.answers_s, bucket.objects = 0, objects
    return Repository("s3://b", bucket, None)


@pytest.fixture(scope="module", params=[True, False], ids=["marks in log", "marks in manifests"])
def written(request):
    objects = {}
    asyncio.run(write(repository(objects), marks_in_log=request.param))
    return objects


async def run_pass(place, day, random):
    horizon = await delete_superseded(place, int(day * GRACE_MS))
    repacker = Repacker(place, random, lambda _: asyncio.sleep(0))
    if horizon is not None:
        with contextlib.closing(KeyIndex(":memory:")) as index:
            await repacker.run(horizon, lambda topic: topic.name == str(TABLE), index)
        await place.create(ManifestPosition(horizon.number, day * GRACE_MS).name(PASSES), b"")
    return repacker.damage


async def plan_at(place, step):
    return (await read_planner(place, time_of(step))).plan()


async def values(place, plan):
    found = {}
    for saved in plan.objects:
        body = await place.read(saved.name, saved.digest)
        for piece in saved.pieces:
            for header, each in iterate_batches(body[piece.position :][: piece.length]):
                if not compaction.is_control(header):
                    found.setdefault(piece.partition_id, []).extend(decode_columns(each).values)
    return found


@pytest.mark.parametrize("seed", range(sliced(ci=1, full=4)))
def test_obsolete_records_go_despite_failures_and_a_second_controller(written, seed):
    objects, random = dict(written), Random(seed)
    place, failing = repository(objects), repository(objects, seed)
    failing.store.failing = 0.04

    async def attempt(store, day):
        with contextlib.suppress(OSError):
            await run_pass(store, day, random)

    async def live():
        for day in (1, 2, 3):
            await asyncio.gather(attempt(failing, day), attempt(failing, day))
            found = await values(place, await plan_at(place, HORIZON))
            for key, wanted in AT_HORIZON.items():
                rest = iter(found[key])
                assert all(each in rest for each in wanted)
            assert not await run_pass(place, day, random)
        assert await values(place, await plan_at(place, HORIZON)) == AT_HORIZON
        newest = await plan_at(place, STEPS - 1)
        assert (await values(place, newest))[TABLE] == [*AT_HORIZON[TABLE], b"late a"]
        assert not [name for name, data in objects.items() if b"OBSOLETE" in data]
        assert {name for name in objects if name.startswith((DATA, REPACKED))} == {
            each.name for each in newest.objects
        }
        assert sum(name.startswith(VOLUMES) for name in objects) == 3
        assert (await verify(place, 1.0, random, lambda _: None)).problems == []

    asyncio.run(live())


def test_a_running_restore_keeps_its_objects_for_a_day(written):
    place, random = repository(dict(written)), Random(1)

    async def live():
        plan = await plan_at(place, HORIZON)
        before = await values(place, plan)
        await run_pass(place, 1, random)
        await run_pass(place, 1.99, random)
        await delete_expired(place, time_of(STEPS) + GRACE_MS)
        assert await values(place, plan) == before

    asyncio.run(live())


def test_a_damaged_object_stops_only_the_compaction_of_its_partitions(written):
    objects = written | {upload(130): b"damaged"}
    place, random = repository(objects), Random(1)
    for day in (1, 2):
        assert list(asyncio.run(run_pass(place, day, random))) == [upload(130)]
    left = b"".join(objects.values())
    assert b"OBSOLETE c" in left
    assert b"OBSOLETE deleted" not in left


def test_keys_that_do_not_fit_on_the_disk_stop_only_the_compaction(written):
    place = repository(dict(written))

    async def live():
        before = await values(place, await plan_at(place, HORIZON))
        repacker = Repacker(place, Random(1), lambda _: asyncio.sleep(0))
        with contextlib.closing(KeyIndex(":memory:", lambda: 100)) as index:
            horizon = await delete_superseded(place, GRACE_MS)
            await repacker.run(horizon, lambda topic: topic.name == str(TABLE), index)
        assert repacker.oversized == [TABLE]
        after = await values(place, await plan_at(place, HORIZON))
        assert after == AT_HORIZON | {TABLE: before[TABLE]}

    asyncio.run(live())


def sweep(objects, *late, page_names=100, manifests=10):
    """Delete orphans while the backup continues; its next manifest lists the ``late`` objects."""
    place = repository(objects)

    async def continue_backup():
        listed = tuple(SavedObject(name, 0, b"", ()) for name in late)
        digest = (await read_ledger(place)).digest
        for number in range(STEPS, STEPS + manifests):
            await asyncio.sleep(10)
            digest = await place.create_manifest(Manifest(number, digest, (), listed, (), None))
            listed = ()

    async def live():
        horizon = ManifestPosition(HORIZON, time_of(HORIZON - 1))
        backup = asyncio.create_task(continue_backup())
        try:
            await delete_orphans(place, horizon, "", lambda _: asyncio.sleep(0), page_names)
        finally:
            await backup

    Simulation(1).run(live)


@pytest.mark.parametrize(("passes", "page_names"), [(0, 100), (1, 3), (3, 100)])
def test_only_old_uploads_that_no_manifest_will_list_are_deleted(written, passes, page_names):
    orphans = {upload(0, 2), upload(200, 2)}
    slow_clock, recent, foreign = upload(1, 3), upload(300, 2), f"{DATA}/.keep"
    objects, random = (
        written | dict.fromkeys([*orphans, slow_clock, recent, foreign], b""),
        Random(1),
    )
    for day in range(passes):
        asyncio.run(run_pass(repository(objects), day + 1, random))
    before = set(objects)
    sweep(objects, slow_clock, page_names=page_names)
    assert before - set(objects) == orphans


@pytest.mark.parametrize("lost", [0, STANDING_EVERY])
def test_the_objects_of_a_lost_volume_are_not_orphans(written, lost):
    before = {n: data for n, data in written.items() if not n.startswith(f"{VOLUMES}/{lost:012}")}
    objects = dict(before)
    with pytest.raises(DamagedObjectError, match="lacks saved records"):
        sweep(objects)
    assert before.keys() <= objects.keys()


def test_no_upload_is_deleted_while_the_next_manifest_is_outstanding(written):
    objects = written | {upload(0, 2): b""}
    with pytest.raises(FileNotFoundError):
        sweep(objects, manifests=0)
    assert upload(0, 2) in objects


@pytest.mark.parametrize("damaged", [REPACKED, VOLUMES])
def test_the_originals_of_a_damaged_copy_are_kept_and_rewritten(written, damaged):
    objects, random = dict(written), Random(1)
    place = repository(objects)

    async def live():
        await run_pass(place, 1, random)
        objects[min(e for e in objects.keys() - written.keys() if e.startswith(damaged))] = b"x"
        for day in (2, 3, 4):
            await run_pass(place, day, random)
        assert await values(place, await plan_at(place, HORIZON)) == AT_HORIZON
        assert b"OBSOLETE" not in b"".join(objects.values())

    asyncio.run(live())


def test_the_rewritten_objects_of_a_lost_volume_are_kept(written):
    objects, random = dict(written), Random(1)
    for day in (1, 2):
        asyncio.run(run_pass(repository(objects), day, random))
    del objects[min(each for each in objects if each.startswith(VOLUMES))]
    before = dict(objects)
    with pytest.raises(DamagedObjectError, match="lacks saved records"):
        asyncio.run(run_pass(repository(objects), 3, random))
    assert {each for each in before if each.startswith(REPACKED)} <= objects.keys()


def test_manifests_are_deleted_only_once_their_volume_is_readable(written, monkeypatch):
    monkeypatch.setattr("streambus_broker.backup.retention._VOLUMES_WITH_MANIFESTS", 1)
    objects = {name: data for name, data in written.items() if not name.startswith(HORIZONS)}
    first = min(each for each in objects if each.startswith(VOLUMES))
    objects[first] = b"damaged"
    with pytest.raises(DamagedObjectError):
        asyncio.run(merge_into_volumes(repository(objects)))
    del objects[first]
    asyncio.run(merge_into_volumes(repository(objects)))
    assert objects[first] == written[first]
    assert asyncio.run(repository(objects).manifest_numbers(0))[0] == HORIZON


def test_a_locked_object_does_not_keep_the_others(written):
    objects, random = written | {"owner": b""}, Random(1)
    place = repository(objects)
    delete = place.store.delete

    async def refuse_one(names):
        if upload(1) in names:
            raise PermissionError("locked")
        await delete(names)

    for days, place.store.delete, left in (
        ((1, 2, 3), refuse_one, [upload(1)]),
        ((4,), delete, []),
    ):
        for day in days:
            asyncio.run(run_pass(place, day, random))
        obsolete = [name for name, data in objects.items() if b"OBSOLETE" in data]
        assert obsolete == list(place.undeleted) == left


@pytest.mark.parametrize("is_damaged", [False, True])
@pytest.mark.parametrize("slow", [DATA, VOLUMES])
def test_verify_follows_objects_that_are_repacked_meanwhile(written, slow, is_damaged):
    objects, lost, turn = dict(written), [], asyncio.Lock()
    place, read = repository(objects), repository(objects).store.read

    async def read_after_repacking(name):
        async with turn:
            if name.startswith(slow) and upload(1) in objects:
                for day in (1, 2):
                    await run_pass(repository(objects), day, Random(day))
                if is_damaged:
                    lost.append(max(each for each in objects if each.startswith(REPACKED)))
                    del objects[lost[0]]
        return await read(name)

    place.store.read = read_after_repacking
    assert asyncio.run(verify(place, 1.0, Random(1), lambda _: None)).problems == lost
    assert upload(1) not in objects


def without(objects, *prefixes):
    return {name: data for name, data in objects.items() if not name.startswith(prefixes)}


@pytest.mark.parametrize("is_lost", [False, True])
def test_manifests_that_no_volume_has_are_kept(written, monkeypatch, is_lost):
    monkeypatch.setattr("streambus_broker.backup.retention._VOLUMES_WITH_MANIFESTS", 1)
    last = STANDING_EVERY - 1
    place = repository(without(written, f"{VOLUMES}/{0:012}" if is_lost else manifest_name(last)))
    if not is_lost:
        asyncio.run(place.create_manifest(Manifest(last, b"other", (), (), (), None)))
    with pytest.raises(DamagedObjectError, match="lacks saved" if is_lost else "differs"):
        asyncio.run(merge_into_volumes(place))
    assert manifest_name(0) in place.store.objects


@pytest.mark.parametrize("is_damaged", [False, True])
def test_the_last_usable_restore_points_do_not_expire(written, is_damaged):
    volume = ManifestPosition(HORIZON, time_of(HORIZON - 1))
    place = repository(without(written, HORIZONS, volume.name(VOLUMES)))

    async def live():
        if is_damaged:
            await place.create(volume.name(VOLUMES), b"damaged")
        else:
            found = await repository(written).read_volume(volume)
            await place.create_volume(volume, [(x._replace(moments=()), y) for x, y in found])
        with contextlib.suppress(DamagedObjectError):
            await delete_expired(place, time_of(STEPS) + GRACE_MS)
        assert (await plan_at(place, HORIZON - 1)).time_ms == volume.time_ms

    asyncio.run(live())
