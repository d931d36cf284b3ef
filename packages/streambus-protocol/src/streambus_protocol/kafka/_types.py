"""The types of Kafka's protocol, as the message declarations name them.

A declaration is a NamedTuple whose fields are in the order of the wire. ``Annotated`` adds a note
if a field is not in every version::

    partition: Int32 = 0                                  # in every version
    session_id: Annotated[Int32, "7+ ignorable"] = 0      # from version 7 on
    replica_id: Annotated[Int32, "0-14"] = -1             # up to version 14
    cluster_id: Annotated[str | None, "12+ tag 0"] = None # a tagged field
    topics: Annotated[tuple[Topic, ...] | None, "null 1+"] = ()  # may be None from version 1 on

An ignorable field is left out of older versions whatever its value is. Any other field must have
its default value when encoded in a version that lacks the field, because leaving it out would
change the message's meaning.
"""

from __future__ import annotations

from typing import Annotated, TypeAlias

Int8: TypeAlias = Annotated[int, "int8"]
Int16: TypeAlias = Annotated[int, "int16"]
UInt16: TypeAlias = Annotated[int, "uint16"]
Int32: TypeAlias = Annotated[int, "int32"]
Int64: TypeAlias = Annotated[int, "int64"]
Float64: TypeAlias = Annotated[float, "float64"]
Uuid: TypeAlias = Annotated[bytes, "uuid"]
"""16 bytes."""
Records: TypeAlias = Annotated[bytes | bytearray | memoryview, "records"]
"""Raw record batches; the decoder returns a view of its input."""

NO_UUID = bytes(16)
