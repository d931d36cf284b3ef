"""A broker raised an internal error if a peer asked for its Raft group during log replay."""

from __future__ import annotations

from types import SimpleNamespace
from typing import TYPE_CHECKING, cast

import pytest

from streambus_broker.controller.state import ClusterState
from streambus_broker.quorum.describe import describe_cluster
from streambus_protocol import ErrorCode
from streambus_raft import Config, MemoryLogStorage, MemoryNetwork, NodeId, RaftServer
from streambus_raft.errors import StoppedError
from tests.raft.servers import Register

if TYPE_CHECKING:
    from streambus_broker.quorum.metadata import MetadataQuorum


def test_starting_broker_reports_only_its_group() -> None:
    config, transport = Config(node_id=NodeId(1)), MemoryNetwork().transport(1)
    server = RaftServer(1, (1,), Register(), MemoryLogStorage(1), transport, config=config)
    with pytest.raises(StoppedError):
        server.metrics()
    server._stop_reason = "it could not be started"  # its state while it reads its log
    with pytest.raises(StoppedError):
        server.metrics()
    group = cast("MetadataQuorum", SimpleNamespace(server=server, name="metadata-x"))
    answer = describe_cluster(SimpleNamespace(state=ClusterState()), group, "default")
    assert (answer.error, answer.raft_group, answer.members) == (
        ErrorCode.NO_QUORUM, "metadata-x", (),
    )  # fmt: skip
