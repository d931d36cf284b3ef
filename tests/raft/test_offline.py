"""Replay of a stopped node's log."""

import pytest

from streambus_raft import (
    Entry,
    EntryKind,
    MemoryLogStorage,
    Write,
    encode_snapshot,
    new_membership,
    replay_log,
)
from streambus_raft._model.envelope import Envelope, encode_envelope
from streambus_raft.errors import EnvelopeVersionError


class Text:
    text = b""

    def apply(self, _index, commands):
        self.text += b"".join(commands)
        return commands

    def restore(self, chunks):
        self.text = b"".join(chunks)


def log_of(*entries):
    log = MemoryLogStorage(1)
    log.write(Write(0, None, (), None, list(entries), must_sync=True))
    return log


def test_replay_applies_the_snapshot_and_all_readable_entries_after_it():
    command, grown = encode_envelope(Envelope(1, 0, [b"b", b"c"], None)), new_membership([1, 2])
    log = log_of(
        Entry(1, 1, EntryKind.COMMAND, command),
        Entry(2, 1, EntryKind.COMMAND, b"no envelope"),
        Entry(3, 2, EntryKind.MEMBERSHIP, grown.encode()),
        Entry(4, 2, EntryKind.COMMAND, command),
    )
    log.save_snapshot(1, new_membership([1]), [encode_snapshot(b"a")])
    machine = Text()
    assert replay_log(log, machine) == (2, 4, grown)
    assert machine.text == b"abc"


def test_replay_refuses_an_entry_of_a_newer_version():
    with pytest.raises(EnvelopeVersionError):
        replay_log(log_of(Entry(1, 1, EntryKind.COMMAND, b"\x91\x63")), Text())
