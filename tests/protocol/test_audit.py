"""The audit log's hash chain detects removed, changed, reordered and truncated entries."""

from __future__ import annotations

import json

from hypothesis import given
from hypothesis import strategies as st

from streambus_protocol import AUDIT_START, AuditHead, AuditReader, seal_entry

COUNT = 12


def written(count: int = COUNT, first: int = 1) -> tuple[list[bytes], AuditHead]:
    """The lines of a log, and its newest entry."""
    seal, lines = AUDIT_START, []
    for number in range(1, count + 1):
        entry: dict[str, object] = {"number": number, "event": "login", "who": f"user {number}"}
        if number == first:
            entry["follows"] = seal
        line, seal = seal_entry(entry, seal)
        lines.append(line)
    return lines[first - 1 :], AuditHead(1, count, seal)


def problems(lines: list[bytes], head: AuditHead | None = None) -> list[str]:
    reader = AuditReader()
    if head is not None:
        reader.expect(head)
    for _ in reader.read(b"".join(lines)):
        pass
    return reader.finish()


def test_intact_log_verifies() -> None:
    lines, head = written()
    assert problems(lines, head) == []
    assert problems([*lines, b'{"number":13,"ev'], head) == [], "the broker died while it wrote"


@given(st.integers(0, COUNT - 1), st.integers(0, COUNT - 1), st.integers(0, 10_000))
def test_every_single_corruption_is_detected(place: int, other: int, at: int) -> None:
    lines, head = written()
    removed = lines[:place] + lines[place + 1 :]
    assert problems(removed, head)
    line = lines[place]
    at %= len(line) - 1
    changed = line[:at] + bytes([line[at] ^ 1]) + line[at + 1 :]
    assert problems([*lines[:place], changed, *lines[place + 1 :]], head)
    if place != other:
        moved = list(lines)
        moved[place], moved[other] = moved[other], moved[place]
        assert problems(moved, head)


def test_resealed_entry_breaks_chain() -> None:
    lines, head = written()
    entry = json.loads(lines[5])
    del entry["hash"]
    forged, _ = seal_entry(entry | {"who": "nobody"}, json.loads(lines[4])["hash"])
    assert problems([*lines[:5], forged, *lines[6:]], head) == [
        "entry 7 was changed, or the entry before it was"
    ]


def test_rewritten_log_does_not_match_cluster_state() -> None:
    lines, head = written()
    seal, forged = AUDIT_START, []
    for line in lines:
        entry = json.loads(line)
        del entry["hash"]
        again, seal = seal_entry(entry | {"who": "nobody"}, seal)
        forged.append(again)
    assert problems(forged) == []
    assert problems(forged, head) == ["entry 12 differs from the entry that the cluster recorded"]


def test_truncated_head_and_tail_are_detected() -> None:
    lines, head = written()
    assert problems(lines[:-3], head) == ["entries 10 to 12 are missing: the cluster knows of them"]
    later, head = written(first=5)
    assert problems(later, head) == ["entries 1 to 4 are missing"]


def test_entries_dropped_for_lack_of_space_still_verify() -> None:
    lines, head = written(first=5)
    line, seal = seal_entry({"number": 13, "event": "forgotten", "kept_from": 5}, head.seal)
    assert problems([*lines, line], AuditHead(1, 13, seal)) == []
