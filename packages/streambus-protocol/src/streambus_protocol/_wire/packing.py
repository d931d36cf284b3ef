"""A pool of msgpack packers: creating a packer costs more than packing a small message.

Each call has exclusive use of one packer. Packing can start the garbage collector, whose finalizers
let other threads run or encode something themselves. A shared buffer would then mix two values.
"""

from __future__ import annotations

from typing import Any

import msgpack

_POOLED_BYTES_MAX = 1024 * 1024
_idle_packers: list[msgpack.Packer] = []


def pack_value(value: Any) -> bytes:
    """Encode a value as msgpack; a faster equivalent of ``msgpack.packb``. Thread-safe.

    Raises:
        TypeError: a value that msgpack has no type for.
        ValueError: nested too deeply, or a text that is not valid Unicode.
        OverflowError: an int beyond 64 bits.
    """
    try:
        packer = _idle_packers.pop()
    except IndexError:
        packer = msgpack.Packer(buf_size=65536)
    data: bytes = packer.pack(value)
    if len(data) <= _POOLED_BYTES_MAX:  # do not pool a packer whose buffer has grown large
        _idle_packers.append(packer)
    return data
