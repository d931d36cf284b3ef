"""Fast validation of produced records agrees with the full decoder."""

from __future__ import annotations

import contextlib
import random

import pytest

from streambus_protocol.errors import CorruptBatchError
from streambus_protocol.kafka._records import decode_records_slow, encode_records
from streambus_protocol.kafka._validation import _check_fast, check_records


def test_record_with_a_wrong_offset_is_refused() -> None:
    """Kafka's consumers would jump to that offset, over the records of others."""
    with pytest.raises(CorruptBatchError, match="gaps"):
        check_records(encode_records([b"a", b"b"], offset_deltas=[0, 60]), 2)


def test_long_batch_is_accepted() -> None:
    check_records(encode_records([b"a"] * 20_000), 20_000)


@pytest.mark.parametrize("seed", range(5))
def test_corrupt_records_get_same_verdict(seed: int) -> None:
    rng = random.Random(seed)
    fields = [None, b"", b"a", bytes(64), b"\x80" * 200, bytes(9000)]
    headers: list[list[str | bytes | None] | None] = [None, ["h", b"v"]]
    for _ in range(500):
        section = bytearray(
            encode_records(
                rng.choices(fields, k=2), rng.choices(fields[:4], k=2),
                rng.choices([0, -1, 70, 1 << 40], k=2), rng.choices(headers, k=2),
            )
        )  # fmt: skip
        assert _check_fast(bytes(section), 2) is not None  # without the slow decoder
        section[rng.randrange(-3, 14)] = rng.choice([0, 1, 2, 3, 127, 128, 255])
        assert _is_accepted(bytes(section), 2) == _is_good(bytes(section), 2)


@pytest.mark.parametrize("seed", range(5))
def test_corruption_within_run_of_equal_records_gets_same_verdict(seed: int) -> None:
    rng = random.Random(seed)
    for _ in range(60):
        runs = [(rng.choice([None, b"", b"ab", bytes(70)]), rng.randrange(90)) for _ in range(3)]
        values = [value for value, length in runs for _ in range(length + 1)]
        count, key, step = len(values), rng.choice([None, b"k"]), rng.choice([0, 1, -1])
        good = encode_records(values, [key] * count, [step * each for each in range(count)])
        assert _check_fast(good, count) is not None
        assert not _is_accepted(good, count - 1)
        for _ in range(20):
            section = bytearray(good)
            section[rng.randrange(len(good))] ^= 1 << rng.randrange(8)
            assert _is_accepted(bytes(section), count) == _is_good(bytes(section), count)


@pytest.mark.parametrize("seed", range(5))
def test_the_largest_timestamp_delta_is_found(seed: int) -> None:
    rng = random.Random(seed)
    for _ in range(100):
        values: list[bytes | None] = []
        deltas: list[int] = []
        for _ in range(rng.randint(1, 3)):
            count, far = rng.choice([1, 3, 30, 100]), rng.choice([30, 4000, 1 << 40])
            signs = rng.choice([[1], [-1], [1, -1]])
            values += [bytes(rng.choice([1, 70, 9000]))] * count
            deltas += [rng.choice(signs) * rng.randint(far // 4, far) for _ in range(count)]
        assert _check_fast(encode_records(values, None, deltas), len(values)) == max(deltas)


@pytest.mark.parametrize("seed", range(3))
def test_corruption_of_repeated_and_varying_headers_gets_same_verdict(seed: int) -> None:
    rng = random.Random(seed)
    kinds = [None, ["h", b"v"], ["", None, "i", b""], ["h" * 64, bytes(70)], ["h", None] * 64]
    for _ in range(100):
        good = encode_records([b"a"] * 4, None, None, rng.choices(kinds, [3, 9, 9, 1, 1], k=4))
        assert _check_fast(good, 4) is not None
        for _ in range(20):
            section = bytearray(good)
            section[rng.randrange(len(good))] = rng.choice([0, 1, 2, 3, 4, 127, 128, 255])
            assert _is_accepted(bytes(section), 4) == _is_good(bytes(section), 4)


def test_offsets_wrapping_at_varint_boundary_are_rejected() -> None:
    with pytest.raises(CorruptBatchError, match="ascend"):
        check_records(encode_records([b"a"] * 128, offset_deltas=[*range(64)] * 2), 128)


def _is_good(section: bytes, count: int) -> bool:
    try:
        return decode_records_slow(section, count).offset_deltas is None
    except IndexError, CorruptBatchError:
        return False


def _is_accepted(section: bytes, count: int) -> bool:
    with contextlib.suppress(IndexError, CorruptBatchError):
        if _check_fast(section, count) is not None:  # the accelerator would replace it
            return True
    try:
        check_records(section, count)
    except CorruptBatchError:
        return False
    return True
