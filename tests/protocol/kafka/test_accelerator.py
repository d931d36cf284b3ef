"""The C accelerator agrees with Python, and a build does not depend on it."""

import os
import random
import shutil
import subprocess
import sys
import zipfile
from itertools import chain

import pytest

from streambus_protocol import decode_columns, encode_batch, kafka
from streambus_protocol.kafka._fetch import split_fetch
from streambus_protocol.kafka._frames import split_frames
from streambus_protocol.kafka._records import encode_records
from streambus_protocol.kafka._validation import _check_fast, check_records
from tests.protocol.kafka.accelerator import (
    PACKAGE,
    as_stored_batch,
    build,
    compare_requests,
    compare_rows,
    compare_translation,
    compare_wrapping,
    load,
    random_batch,
    random_fetch,
    random_native_batch,
    random_records,
    random_request,
    reference,
    restored_in_python,
    with_valid_crc,
)

needs_compiler = pytest.mark.skipif(not shutil.which("cc"), reason="no C compiler")


@pytest.fixture(scope="module", params=["own headers", "newest headers"])
def library(request, tmp_path_factory):
    """The compiled module. A wheel is tagged for Python 3.14, whichever Python has built it."""
    if not shutil.which("cc"):
        pytest.skip("no C compiler")
    flags = []
    if request.param == "newest headers":
        if not (found := sorted(PACKAGE.parents[1].glob(".tools/newest-python/include/python3*"))):
            pytest.skip("needs the Python that .ci/pythons installs")
        flags = ["-I", str(found[-1])]
    return build(tmp_path_factory.mktemp("accelerator"), *flags)


def test_generated_and_damaged_records_get_the_same_result(library):
    check, rng = load(library), random.Random(1)
    for _ in range(300):
        good, count = random_records(rng)
        assert check(b"head" + good, count, 4) == reference(good, count) == _check_fast(good, count)
        for wrong_count, start in ((count - 1, 0), (count + 1, 0), (count, -1), (1, len(good) + 1)):
            assert check(good, wrong_count, start) is None
        assert check(good[: rng.randrange(len(good))], count, 0) is None
        assert check(good + b"\0", count, 0) is None
        for _ in range(30):
            section = bytearray(good)
            section[rng.randrange(len(good))] = rng.choice([0, 1, 2, 3, 4, 127, 128, 255])
            found = check(section, count, 0)
            assert found is None or found == reference(bytes(section), count), section.hex()


def test_whole_and_truncated_batches_are_restored_as_in_python(library):
    restore, rng = load(library, "restore_batches"), random.Random(1)
    for _ in range(500):
        sizes = rng.choices([30, 78, 79, 200, 70_000], [1, 1, 5, 5, 1], k=4)
        whole = b"".join(as_stored_batch(rng.randbytes(size)) for size in sizes)
        for stored in (whole, whole[:-1], whole[:24] + b"\1" + whole[25:]):
            for start in (0, 1, sizes[0], len(whole) + 1):
                assert restore(stored, start) == restored_in_python(stored, start)


def test_valid_and_damaged_native_batches_are_translated_as_in_python(library):
    translate, rng = load(library, "translate_batches"), random.Random(1)
    tags = [0, 1, 2, 4, 8, 127, 128, 255, 0x90, 0x92, 0xA1, *range(0xC0, 0xE1)]
    for _ in range(300):
        first, second = random_native_batch(rng), random_native_batch(rng)
        assert compare_translation(translate, first + second) == len(first + second)
        assert compare_translation(translate, first + second[:-1]) == len(first)
        assert compare_translation(translate, first + second, budget=1) == len(first)
        for at in rng.choices(range(20, len(first)), k=60) if len(first) < 2000 else ():
            compare_translation(translate, first[:at] + bytes([rng.choice(tags)]) + first[at + 1 :])


@pytest.mark.parametrize("codec", range(5))
@pytest.mark.parametrize("name", ["regular", "not ASCII: \xe9"])
def test_a_translated_batch_keeps_its_records_and_codec(codec, name):
    columns = [[b"value" * 99, None], [None, b"key"], [0, -5], [[name, b"v"], None], None]
    values, keys, deltas, headers, _ = columns
    native = encode_batch(
        values,
        keys,
        base_timestamp_ms=9,
        timestamp_deltas=deltas,
        flat_headers=headers,
        codec=codec,
    )
    translated = decode_columns(kafka.wrap_record_batch(kafka.unwrap_record_batch(native)))
    assert (translated.header.codec, list(translated[1:])) == (codec, columns)


def test_valid_and_damaged_requests_get_the_same_result(library):
    rng = random.Random(1)
    wrap, *codec = (load(library, e) for e in ("wrap_regular", "split_produce", "join_produced"))
    split = load(library, "split_fetch")

    def damaged(data):
        for at in range(len(data)):
            yield data[:at]
            yield data[:at] + bytes([rng.choice([0, 1, 2, 8, 32, 127, 128, 255])]) + data[at + 1 :]

    for has_ids in [False, True] * 15:
        batch, (frame, at) = random_batch(rng), random_request(rng, has_ids=has_ids)
        assert compare_wrapping(wrap, batch)
        assert compare_requests(*codec, frame, at, has_ids, 9)
        for each in damaged(batch):
            compare_wrapping(wrap, each)
            compare_wrapping(wrap, with_valid_crc(each))
        for each in damaged(frame):
            compare_requests(*codec, each, at, has_ids, 8)
        body, *layout = random_fetch(rng)
        assert split(body, *layout)
        for each in chain([body], damaged(body)):
            assert split(each, *layout) == split_fetch(each, *layout)


def test_valid_and_damaged_message_rows_get_the_same_result(library):
    convert, rng = load(library, "convert_rows"), random.Random(1)
    assert convert([[9, []]], ((int, 0, 9), (list, 0, 0)), tuple) == [(9, ())]
    assert {compare_rows(convert, rng) for _ in range(5000)} == {False, True}


def test_whole_and_damaged_frames_are_split_as_in_python(library):
    split, frames = load(library, "split_frames"), [b"four", b"x" * 9, b"seven.."]
    good = b"".join(len(each).to_bytes(4) + each for each in frames)
    assert split(good + b"\0", 9) == (frames, 1)
    for at in range(len(good)):
        damaged = [good[:at] + bytes([byte]) + good[at + 1 :] for byte in (0, 3, 4, 10, 128, 255)]
        for data in (good[:at], *damaged):
            for bytes_max in (8, 9, 2**70):
                assert split(memoryview(data), bytes_max) == split_frames(data, bytes_max)


def test_numbers_too_long_for_the_accelerator_are_decoded_in_python():
    assert check_records(encode_records([b"a"], None, [2**63 - 1]), 1) == 2**63 - 1


@pytest.mark.parametrize(
    ("compiler", "wanted", "result"),
    [
        pytest.param("cc", "", "accelerated", marks=needs_compiler),
        ("cc", "no", "pure"),
        ("no-such-compiler", "", "pure"),
        ("true", "", "pure"),  # succeeds without a usable module
        ("false", "yes", "failed"),
        ("cc", "maybe", "failed"),
    ],
)
def test_a_wheel_has_the_accelerator_only_if_it_works(compiler, wanted, result, tmp_path):
    command = [sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", tmp_path]
    variables = os.environ | {"CC": compiler, "STREAMBUS_BUILD_ACCELERATOR": wanted}
    code = subprocess.call(command, cwd=PACKAGE, env=variables)
    assert (code != 0) == (result == "failed")
    if code == 0:
        (wheel,) = tmp_path.glob("*.whl")
        assert ("-py3-none-any" if result == "pure" else "-cp314-abi3-") in wheel.name
        with zipfile.ZipFile(wheel) as archive:
            archive.extractall(tmp_path)
        program = """from streambus_protocol import HAS_ACCELERATOR, kafka
section = kafka.encode_records([b""], None, [7])
print(HAS_ACCELERATOR, kafka._validation.check_records(section, 1))"""
        shown = subprocess.check_output([sys.executable, "-c", program], cwd=tmp_path, text=True)
        assert shown.split() == [str(result == "accelerated"), "7"]
