"""A system could not make a socket for the first address of a name, as one without IPv6.

The blocking client did not try the next address, and the half-made socket's finalizer raised.
"""

from __future__ import annotations

import gc
import socket
from typing import TYPE_CHECKING, Any

from streambus_broker import EmbeddedBroker
from streambus_client import Admin

if TYPE_CHECKING:
    import pytest

NO_SUCH_FAMILY = 255


def test_next_address_is_tried_without_warning(monkeypatch: pytest.MonkeyPatch) -> None:
    resolve = socket.getaddrinfo

    def with_another_family(*arguments: Any, **options: Any) -> list[Any]:
        unusable = (NO_SUCH_FAMILY, socket.SOCK_STREAM, 0, "", ("::1", 1, 0, 0))
        return [unusable, *resolve(*arguments, **options)]

    with EmbeddedBroker() as bus:
        monkeypatch.setattr(socket, "getaddrinfo", with_another_family)
        with Admin(bus.address) as admin:
            assert admin.describe_cluster().members
    gc.collect()  # pytest turns an exception in a finalizer into a failure
