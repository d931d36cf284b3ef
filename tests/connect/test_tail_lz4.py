"""Files written by the reference LZ4 library are read by offset, and damage is never an end."""

import random
from contextlib import closing

import lz4.frame
import pytest

from streambus_connect._tail.content import Archive, UnsupportedFileError

CONTENT = b"".join(b"line %d\n" % n for n in range(20_000)) + random.Random(1).randbytes(140_000)
SKIPPABLE = b"\x53\x2a\x4d\x18\x02\0\0\0ab"


@pytest.mark.parametrize("is_linked", [False, True])
@pytest.mark.parametrize("has_options", [False, True])
def test_every_kind_of_frame_is_read(is_linked, has_options, tmp_path):
    options = dict.fromkeys(["block_checksum", "content_checksum", "store_size"], has_options)
    frame = lz4.frame.compress(CONTENT, block_linked=is_linked, **options)
    (tmp_path / "log").write_bytes(frame + SKIPPABLE + lz4.frame.compress(b"") + frame)
    with open(tmp_path / "log") as file, closing(Archive("log", file.fileno())) as archive:
        for offset in (0, 300_000, 70_000, 600_000, 900_000):
            assert archive.pread(300_000, offset) == (CONTENT * 2)[offset : offset + 300_000]


@pytest.mark.parametrize("position", [5, 18, 100, 200_000, -5, -1])
@pytest.mark.parametrize("is_cut", [False, True])
def test_damage_fails_every_read_until_the_file_is_whole(position, is_cut, tmp_path):
    whole = lz4.frame.compress(CONTENT, content_checksum=True)
    frame = bytearray(whole)
    frame[position] ^= 0x10
    (tmp_path / "log").write_bytes(frame[:position] if is_cut else frame)
    with open(tmp_path / "log") as file, closing(Archive("log", file.fileno())) as archive:
        for _ in range(2):
            with pytest.raises(UnsupportedFileError):
                archive.pread(10**6, 0)
        if is_cut:
            (tmp_path / "log").write_bytes(whole)
            assert archive.pread(10**6, 0) == CONTENT
