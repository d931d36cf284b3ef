"""What differs between operating systems. No other module of this package asks which one runs."""

from __future__ import annotations

import sys
from typing import Any

_SIOCOUTQ = 0x5411  # Linux: tcp(7)
_SO_NWRITE = (0xFFFF, 0x1024)  # macOS: getsockopt(2)


def unacknowledged_bytes(connected: Any) -> int:
    """The size of a socket's send queue in the kernel; 0 if it is closed or the system hides it.

    The queue can hold megabytes, so a completed write says little about a slow network. A socket
    without a kernel, as in a simulation, reports the size in an attribute of this name.
    """
    size: int = getattr(connected, "unacknowledged_bytes", 0)
    try:
        if sys.platform == "linux":
            from fcntl import ioctl

            size = int.from_bytes(ioctl(connected.fileno(), _SIOCOUTQ, bytes(4)), sys.byteorder)
        elif sys.platform == "darwin":
            size = connected.getsockopt(*_SO_NWRITE)
    except OSError, ValueError, AttributeError, ImportError:
        pass
    return size
