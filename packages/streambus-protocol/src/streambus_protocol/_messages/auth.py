"""The messages of logging in, and of the users who may."""

from streambus_protocol._tuples import NamedTuple
from streambus_protocol._wire.shape import Int32, Int64, UInt16

# --- Logging in ----------------------------------------------------------------------------------


class AuthenticateRequest(NamedTuple):
    """One message of a SASL conversation; the first one chooses the mechanism.

    A login on a connection that has one already prolongs the session; it has to be the same user's.
    """

    mechanism: str
    data: bytes

    def __repr__(self) -> str:
        """Hide everything: it may hold a password."""
        return "AuthenticateRequest(***)"


class AuthenticateResponse(NamedTuple):
    """The answer of the mechanism.

    ``session_ms``: -1 while the conversation continues. After its end the time in which the client
    has to log in again, 0 for never.
    """

    error: UInt16
    detail: str | None
    data: bytes
    session_ms: Int64


# --- Users ---------------------------------------------------------------------------------------


class PasswordKeys(NamedTuple):
    """The stored keys of a password for one SCRAM mechanism (RFC 5802)."""

    mechanism: str
    salt: bytes
    iterations: Int32
    stored_key: bytes
    server_key: bytes

    def __repr__(self) -> str:
        """Hide the keys: with them a password can be guessed offline."""
        return f"PasswordKeys({self.mechanism!r}, ***)"


class AlterUserRequest(NamedTuple):
    """Change who may log in with a password.

    ``action``: ``add`` (a new user), ``password`` (another password), ``remove`` (the user, the
    grants and all sessions), or ``list`` (only ask).
    """

    action: str
    user: str
    keys: tuple[PasswordKeys, ...]


class UserInfo(NamedTuple):
    """A user with a password or a grant. ``mechanisms``: of the password; empty without one."""

    name: str
    mechanisms: tuple[str, ...]
    grants: tuple[str, ...]


class AlterUserResponse(NamedTuple):
    """All users as they are now, by name."""

    error: UInt16
    detail: str | None
    users: tuple[UserInfo, ...]


# --- Joining -------------------------------------------------------------------------------------


class NewTokenRequest(NamedTuple):
    """Let new brokers join, each once, with its number and a token."""

    brokers: tuple[Int32, ...]
    lasts_ms: Int64


class NewTokenResponse(NamedTuple):
    """The new token; brokers store only enough to verify it."""

    error: UInt16
    detail: str | None
    token: str

    def __repr__(self) -> str:
        """Hide the token."""
        return f"NewTokenResponse({self.error}, {self.detail!r}, ***)"


class EnrolRequest(NamedTuple):
    """Ask for a broker's certificate. Without a token only the authorities are told.

    ``request``: a signing request in PEM, whose key counts. ``hosts``: under which names and
    addresses clients will reach the broker.
    """

    broker_id: Int32
    token_id: str
    secret: bytes
    request: bytes
    hosts: tuple[str, ...]

    def __repr__(self) -> str:
        """Hide the secret."""
        return f"EnrolRequest({self.broker_id}, ***)"


class EnrolResponse(NamedTuple):
    """The certificate, and those of the authorities that count, all in PEM."""

    error: UInt16
    detail: str | None
    certificate: bytes
    authorities: bytes
