"""Raft consensus for any Python program that has a state machine to replicate.

Start here: a program passes its ``StateMachine`` to ``RaftServer``. ``RaftCore`` is the algorithm
alone, with no clock, network, disk or RNG. ``_core.ready`` describes how to drive the core.
"""

from importlib import import_module
from typing import TYPE_CHECKING

from streambus_raft._core.config import Config
from streambus_raft._core.core import Proposal, RaftCore
from streambus_raft._core.progress import ProgressState
from streambus_raft._core.ready import ReadState, Ready, Standing
from streambus_raft._core.status import MemberStatus, Status
from streambus_raft._model.codec import Codec
from streambus_raft._model.entry import Entry, EntryKind, entries_bytes, limit_bytes, make_entries
from streambus_raft._model.envelope import SessionRequest
from streambus_raft._model.forwarding import Forward, ForwardRefused, PeerMessage
from streambus_raft._model.hard_state import HardState
from streambus_raft._model.membership import (
    Change,
    ChangeKind,
    Membership,
    decode_membership,
    new_membership,
)
from streambus_raft._model.messages import (
    AppendReply,
    AppendRequest,
    Heartbeat,
    HeartbeatReply,
    Message,
    ReadReply,
    ReadRequest,
    Refusal,
    SnapshotChunk,
    SnapshotReply,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)
from streambus_raft._model.storage import (
    EMPTY_SNAPSHOT,
    LogReader,
    LogStorage,
    SnapshotMeta,
    SnapshotPiece,
    StorageState,
    Write,
    bootstrap_snapshot,
)
from streambus_raft._server.metrics import Leadership, ServerMetrics
from streambus_raft._server.state_machine import StateMachine
from streambus_raft._transport.interface import Receiver, Transport, TransportMetrics
from streambus_raft._types import NO_NODE, NUMBER_MAX, Dice, Index, NodeId, Role, Term
from streambus_raft._version import __version__

if TYPE_CHECKING:
    from streambus_raft._offline import Replayed, encode_snapshot, replay_log
    from streambus_raft._server.client_session import ClientSession
    from streambus_raft._server.persister import SelfSyncing
    from streambus_raft._server.server import RaftServer
    from streambus_raft._storage.file import FileLogStorage
    from streambus_raft._storage.filesystem import (
        AppendFile,
        DirectoryLock,
        FileSystem,
        RealFileSystem,
    )
    from streambus_raft._storage.log_recovery import TornTail
    from streambus_raft._storage.memory import MemoryLogStorage
    from streambus_raft._transport.memory import MemoryNetwork, MemoryTransport
    from streambus_raft._transport.tcp import TcpOptions, TcpTransport
else:
    # A program that uses `RaftCore` alone should not load the event loop, sockets and TLS.
    _LOADED_AT_FIRST_USE = {
        "ClientSession": "_server.client_session",
        "FileLogStorage": "_storage.file",
        "AppendFile": "_storage.filesystem",
        "DirectoryLock": "_storage.filesystem",
        "FileSystem": "_storage.filesystem",
        "RealFileSystem": "_storage.filesystem",
        "TornTail": "_storage.log_recovery",
        "MemoryLogStorage": "_storage.memory",
        "MemoryNetwork": "_transport.memory",
        "MemoryTransport": "_transport.memory",
        "Replayed": "_offline",
        "encode_snapshot": "_offline",
        "replay_log": "_offline",
        "SelfSyncing": "_server.persister",
        "RaftServer": "_server.server",
        "TcpOptions": "_transport.tcp",
        "TcpTransport": "_transport.tcp",
    }

    def __getattr__(name: str) -> object:
        module = _LOADED_AT_FIRST_USE.get(name)
        if module is None:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        value = getattr(import_module(f"{__name__}.{module}"), name)
        globals()[name] = value
        return value

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__})


__all__ = [
    "EMPTY_SNAPSHOT",
    "NO_NODE",
    "NUMBER_MAX",
    "AppendFile",
    "AppendReply",
    "AppendRequest",
    "Change",
    "ChangeKind",
    "ClientSession",
    "Codec",
    "Config",
    "Dice",
    "DirectoryLock",
    "Entry",
    "EntryKind",
    "FileLogStorage",
    "FileSystem",
    "Forward",
    "ForwardRefused",
    "HardState",
    "Heartbeat",
    "HeartbeatReply",
    "Index",
    "Leadership",
    "LogReader",
    "LogStorage",
    "MemberStatus",
    "Membership",
    "MemoryLogStorage",
    "MemoryNetwork",
    "MemoryTransport",
    "Message",
    "NodeId",
    "PeerMessage",
    "ProgressState",
    "Proposal",
    "RaftCore",
    "RaftServer",
    "ReadReply",
    "ReadRequest",
    "ReadState",
    "Ready",
    "RealFileSystem",
    "Receiver",
    "Refusal",
    "Replayed",
    "Role",
    "SelfSyncing",
    "ServerMetrics",
    "SessionRequest",
    "SnapshotChunk",
    "SnapshotMeta",
    "SnapshotPiece",
    "SnapshotReply",
    "Standing",
    "StateMachine",
    "Status",
    "StorageState",
    "TcpOptions",
    "TcpTransport",
    "Term",
    "TimeoutNow",
    "TornTail",
    "Transport",
    "TransportMetrics",
    "VoteReply",
    "VoteRequest",
    "Write",
    "__version__",
    "bootstrap_snapshot",
    "decode_membership",
    "encode_snapshot",
    "entries_bytes",
    "limit_bytes",
    "make_entries",
    "new_membership",
    "replay_log",
]
