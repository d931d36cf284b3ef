"""The quick walk over a producer's records judges as the careful decoder does."""

from __future__ import annotations

import random

import pytest

from streambus_protocol.errors import CorruptBatchError
from streambus_protocol.kafka._records import _decode_any, check_records, encode_records


def test_record_with_a_wrong_offset_is_refused() -> None:
    """Kafka's consumers would jump to that offset, over the records of others."""
    with pytest.raises(CorruptBatchError, match="gaps"):
        check_records(encode_records([b"a", b"b"], offset_deltas=[0, 60]), 2)


def test_long_batch_is_accepted() -> None:
    check_records(encode_records([b"a"] * 9000), 9000)


@pytest.mark.parametrize("seed", range(5))
def test_damaged_records_get_the_same_verdict(seed: int) -> None:
    dice = random.Random(seed)
    fields = [None, b"", b"a", bytes(64), b"\x80" * 200, bytes(9000)]
    headers: list[list[str | bytes | None] | None] = [None, ["h", b"v"]]
    for _ in range(500):
        section = bytearray(
            encode_records(
                dice.choices(fields, k=2), dice.choices(fields[:4], k=2),
                dice.choices([0, -1, 70, 1 << 40], k=2), dice.choices(headers, k=2),
            )
        )  # fmt: skip
        check_records(bytes(section), 2)
        section[dice.randrange(-3, 14)] = dice.choice([0, 1, 2, 3, 127, 128, 255])
        try:
            is_good = _decode_any(bytes(section), 2).offset_deltas is None
        except (IndexError, CorruptBatchError):
            is_good = False
        if is_good:
            check_records(bytes(section), 2)
        else:
            with pytest.raises(CorruptBatchError):
                check_records(bytes(section), 2)
