"""Metadata snapshots keep the layout of the releases, and hold the whole state."""

from dataclasses import fields

import msgpack
import pytest

from streambus_broker.controller.snapshot import _SECTIONS
from streambus_broker.controller.state import ClusterState

RELEASED = """
    index cluster brokers topics next_producer_id settings removed grants audited quotas users
    revoked join_tokens schemas backup links stamps backup_writers topic_defaults acls truncations
    checkpoints client_quotas scoped_settings acls.topic_wide
"""
EMPTY = msgpack.unpackb(ClusterState().encode())


def test_sections_keep_their_positions_and_cover_the_state():
    names, released = [each.name for each in _SECTIONS], RELEASED.split()
    assert names[: len(released)] == released
    assert {each.name for each in fields(ClusterState)} - set(names) == {"changed_index"}


def test_empty_later_sections_are_omitted():
    assert len(EMPTY) == 22


@pytest.mark.parametrize("length", range(8, 23))
def test_missing_sections_have_their_defaults(length):
    state = ClusterState(stamps={1: 2}, revoked={"user": 3})
    state.load(msgpack.packb(EMPTY[:length]))
    assert state.encode() == ClusterState().encode()


@pytest.mark.parametrize("row", [None, EMPTY[:7], [2, *EMPTY[1:]], [*EMPTY[:21], 5]])
def test_a_malformed_snapshot_changes_nothing(row):
    state = ClusterState(stamps={1: 2})
    with pytest.raises(ValueError, match="not a snapshot"):
        state.load(msgpack.packb(row))
    assert state.stamps == {1: 2}
