"""Loads tiered storage on first use, so that a cluster without a store does not import it."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from streambus_broker.controller.state import MetadataDelta
    from streambus_broker.environment import Environment
    from streambus_broker.jobs import Jobs
    from streambus_broker.partitions.node import Node
    from streambus_broker.quorum.metadata import MetadataQuorum
    from streambus_broker.tiering.service import TieringService


class TieringLoader:
    """Holds a broker's `TieringService`.

    Attributes:
        service: The service; None until it is needed.
    """

    def __init__(
        self, node: Node, quorum: MetadataQuorum, jobs: Jobs, environment: Environment
    ) -> None:
        self.service: TieringService | None = None
        self._node = node
        self._arguments = node, quorum, jobs, environment

    def load(self) -> TieringService:
        """Return the service, importing it if needed."""
        if self.service is None:
            from streambus_broker.tiering.service import TieringService

            self.service = TieringService(*self._arguments)
        return self.service

    def on_metadata(self, _changes: MetadataDelta | None) -> None:
        """Activate the service once the metadata names a store."""
        if self._node.state.tier is None and self.service is not None:
            self.service.on_stopped()
        if self._node.state.tier is not None and self._node.store.remote is None:
            self.load().activate()

    def close(self) -> None:
        """Cancel the downloads."""
        if self.service is not None:
            self.service.reader.close()
