"""Conditions for `SimulatedNetwork.delay_next`."""

import contextlib

from streambus_protocol import FrameDecoder
from streambus_protocol.errors import ProtocolError


def carries(*apis, source=None, target=None):
    """Match a write with a native frame of one of these APIs, optionally between given hosts."""

    def matches(sender, receiver, data):
        if source in (None, sender) and target in (None, receiver):
            with contextlib.suppress(ProtocolError):
                return any(frame.api in apis for frame in FrameDecoder().receive(data))
        return False

    return matches
