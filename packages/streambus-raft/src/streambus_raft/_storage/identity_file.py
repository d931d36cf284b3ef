"""The file that names the owner of a log's directory.

The file lets a node detect a swapped or wiped disk. It is written when the log is created, and
never changes.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from streambus_raft._storage.checksummed_file import (
    CheckedFileError,
    decode_checksummed,
    encode_checksummed,
)
from streambus_raft._types import NUMBER_MAX

NAME: Final = "identity"
MAGIC: Final = b"SBRAFTID"
VERSION: Final = 1


class Identity(NamedTuple):
    """The owner of a log.

    Attributes:
        storage_id: Drawn at random when the log was created.
        node_id: The node that owns the log.
        cluster: The cluster of that node.
    """

    storage_id: int
    node_id: int
    cluster: str


def encode_identity(identity: Identity) -> bytes:
    """Encode the whole file."""
    return encode_checksummed(MAGIC, VERSION, identity)


def decode_identity(data: bytes) -> Identity:
    """Decode the whole file.

    Raises:
        CheckedFileError: it is truncated, corrupt, or of an unknown version.
    """
    fields = decode_checksummed(MAGIC, VERSION, data)
    if [type(field) for field in fields] != [int, int, str] or not all(
        0 < number <= NUMBER_MAX for number in fields[:2]
    ):
        raise CheckedFileError("the content is invalid")
    return Identity._make(fields)
