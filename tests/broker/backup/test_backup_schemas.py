"""A schema id is never reused for another schema, even after a restore."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from streambus_broker.controller import state_machine
from streambus_broker.controller.commands import ChangeSchemas, Restore
from streambus_broker.controller.schemas import SchemaRecord
from streambus_broker.errors import RefusedError
from tests.cluster.controller.test_cluster_version import cluster_of

if TYPE_CHECKING:
    from streambus_broker.controller.state import ClusterState


def register(state: ClusterState, text: str) -> int:
    known = state.schemas
    record = SchemaRecord(known.next_id, "AVRO", text.encode(), text)
    state.adopt(
        state_machine.plan(state, ChangeSchemas(known.revision, (record,), {}, known.next_id + 1))
    )
    return record.schema_id


def test_id_issued_after_the_restore_point_is_not_reused() -> None:
    old, new = cluster_of(2, level=2), cluster_of(2, level=2)
    saved_id = register(old, "saved")
    moment = old.encode()
    lost_id = register(old, "lost")
    new.adopt(state_machine.plan(new, Restore(moment)))
    assert new.schemas.records[saved_id].text == "saved"
    assert register(new, "new") > lost_id


def test_a_cluster_with_schemas_of_its_own_is_not_restored_into() -> None:
    old, new = cluster_of(2, level=2), cluster_of(2, level=2)
    assert register(old, "saved") == register(new, "registered by an early producer")
    with pytest.raises(RefusedError, match="has had schemas"):
        state_machine.plan(new, Restore(old.encode()))
