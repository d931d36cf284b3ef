"""Messages for SASL authentication, user management and broker enrolment."""

from streambus_protocol._tuples import NamedTuple
from streambus_protocol._wire.shape import Int32, Int64, UInt16

# --- Logging in ----------------------------------------------------------------------------------


class AuthenticateRequest(NamedTuple):
    """One message of a SASL conversation; the first one chooses the mechanism.

    Re-authenticating on a connection extends the session; the user must be the same.
    """

    mechanism: str
    data: bytes

    def __repr__(self) -> str:
        """Hide all fields: they may contain a password."""
        return "AuthenticateRequest(***)"


class AuthenticateResponse(NamedTuple):
    """The broker's next message in a SASL exchange.

    ``session_ms``: -1 while the conversation continues. Afterwards, the time within which the
    client must re-authenticate; 0 for no limit.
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
    """Manage users who authenticate with a password.

    ``action``: ``add`` (create a user), ``password`` (change the password), ``remove`` (delete the
    user with its grants and sessions), or ``list`` (only list the users).
    """

    action: str
    user: str
    keys: tuple[PasswordKeys, ...]


class UserInfo(NamedTuple):
    """A user with a password or a grant. ``mechanisms`` is empty if there is no password."""

    name: str
    mechanisms: tuple[str, ...]
    grants: tuple[str, ...]


class AlterUserResponse(NamedTuple):
    """All current users, by name."""

    error: UInt16
    detail: str | None
    users: tuple[UserInfo, ...]


# --- Joining -------------------------------------------------------------------------------------


class NewTokenRequest(NamedTuple):
    """Create a join token, which each of the given node ids can use once."""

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
    """Request a broker certificate. Without a token, only the CA certificates are returned.

    ``request``: a PEM signing request, which supplies the key. ``hosts``: the names and addresses
    at which clients will reach the broker.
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
    """The broker's certificate and the trusted CA certificates, in PEM."""

    error: UInt16
    detail: str | None
    certificate: bytes
    authorities: bytes
