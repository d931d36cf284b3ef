"""READ_AUDIT, and the checkpoints of each broker's audit log in the cluster metadata."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.controller.commands import NoteAudit
from streambus_broker.errors import RefusedError, UncertainError
from streambus_protocol import AuditHead, ErrorCode, ReadAuditRequest, ReadAuditResponse

if TYPE_CHECKING:
    from streambus_broker.network.calls import Call
    from streambus_broker.partitions.node import Node
    from streambus_broker.quorum.metadata import MetadataQuorum
    from streambus_broker.security.audit import AuditLog

NOTE_S = 10.0
_BYTES_MAX = 4 * 1024 * 1024


async def checkpoint_audit_head(audit: AuditLog, node: Node, quorum: MetadataQuorum) -> None:
    """Record the audit log's newest entry in the metadata, if it has changed.

    The previously recorded entry is verified first, because this call overwrites the only
    checkpoint of that entry.

    Raises:
        OSError: The log cannot be read.
    """
    if not node.is_caught_up:
        return
    try:
        if known := quorum.state.audited.get(quorum.node_id):
            await audit.check_present(*known, is_new_directory=not quorum.machine.replay_end_index)
        if audit.synced[0] and known != audit.synced:
            await quorum.propose(NoteAudit(quorum.node_id, *audit.synced))
    except RefusedError, UncertainError:  # no controller or no space; the next call retries
        return


class AuditApi:
    """Handles READ_AUDIT.

    Args:
        node: This broker.
    """

    def __init__(self, node: Node) -> None:
        self._node = node

    async def read(self, call: Call, request: ReadAuditRequest) -> ReadAuditResponse:
        """Handle READ_AUDIT: return a part of this broker's audit log."""
        del call
        node = self._node
        audit, broker_id = node.server.audit, node.config.node_id
        if audit is None:
            detail = "a broker without certificates has no audit log"
            return ReadAuditResponse(ErrorCode.INVALID_REQUEST, detail, broker_id, b"", 0, ())
        try:
            lines, after = await audit.read(request.start, min(request.bytes_max, _BYTES_MAX))
        except OSError as error:
            detail = f"the audit log of broker {broker_id} cannot be read: {error}"
            return ReadAuditResponse(ErrorCode.STORAGE_FAILED, detail, broker_id, b"", 0, ())
        heads = tuple(
            AuditHead(each, *head)
            for each, head in node.state.audited.items()
            if each in node.state.brokers  # a removed broker's audit log is no longer available
        )
        return ReadAuditResponse(0, None, broker_id, lines, after, heads)
