"""TLS alerts that arrive: clients hear why the broker refuses their certificate.

OpenSSL writes an alert where a handshake fails. uvloop drops it, and closes the connection. To the
client an expired certificate then looks like a broker at a limit.
"""

from __future__ import annotations

import ssl
from contextvars import ContextVar

PROBLEMS: ContextVar[list[str]] = ContextVar("PROBLEMS")
"""Collects the reasons for a failed handshake, however its connection ends."""


class Alerting(ssl.SSLObject):
    """One end of a connection; asks for more after a failure, so that the alert is sent first.

    The next bytes of the client, or its end, then end the handshake. So does its time limit.
    """

    _failure: ssl.SSLError | None = None

    def do_handshake(self) -> None:
        """Continue with the handshake.

        Raises:
            ssl.SSLWantReadError: The client has to say more, or was just refused.
            ssl.SSLError: The handshake has failed, and the client was told.
        """
        if self._failure is not None:
            raise self._failure
        try:
            super().do_handshake()
        except ssl.SSLWantReadError:
            raise
        except ssl.SSLError as error:
            self._failure = error
            PROBLEMS.get([]).append(str(error))
            raise ssl.SSLWantReadError(ssl.SSL_ERROR_WANT_READ, "the alert is to be sent") from None
