"""A backup or a new broker gets all schemas, and continues their ids."""

from __future__ import annotations

import pytest

from streambus_broker.controller import state_machine
from streambus_broker.controller.commands import ChangeSchemas, decode_command, encode_command
from streambus_broker.controller.schemas import (
    Reference,
    SchemaRecord,
    SubjectRecord,
    VersionRecord,
)
from streambus_broker.controller.state import ClusterState
from streambus_broker.errors import RefusedError

CHANGE = ChangeSchemas(
    0,
    (SchemaRecord(7, "JSON", b"digest", "{}", (Reference("a", "b", 1),), "{}"),),
    {"s": SubjectRecord((VersionRecord(3, 7),), 4, "FULL", "IMPORT")},
    8,
    "NONE",
    "READONLY",
)


def changed() -> ClusterState:
    state = ClusterState()
    command = decode_command(encode_command(CHANGE))
    changes = state_machine.evaluate(state, 1, command)
    assert changes.result is True
    state.adopt(changes)
    return state


def test_a_snapshot_has_every_schema_and_the_next_id() -> None:
    before, after = changed(), ClusterState()
    after.load(before.encode())
    assert after.schemas.row() == before.schemas.row()
    assert after.schemas.ids == {b"digest": 7}
    assert after.schemas.subjects_by_id == {7: {"s"}}
    assert after.schemas.next_id == 8


def test_change_based_on_stale_schemas_is_not_applied() -> None:
    state = changed()
    assert state_machine.evaluate(state, 2, CHANGE).result is False


def test_no_proposal_reassigns_schema_id() -> None:
    state = changed()
    other = SchemaRecord(7, "AVRO", b"another", "x")
    with pytest.raises(RefusedError, match="ids are never reused"):
        state_machine.evaluate(state, 2, ChangeSchemas(1, (other,)))
