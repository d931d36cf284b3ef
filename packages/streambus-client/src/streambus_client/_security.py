"""Client security: TLS, mTLS, and SASL authentication with SCRAM or OAuth."""

from __future__ import annotations

import base64
import logging
import os
import secrets
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from streambus_client._arguments import check_function, validate_str
from streambus_client.errors import ConnectionLostError, InputError, InvalidArgumentError
from streambus_client.inputs.paths import expand_path
from streambus_client.inputs.text import read_secret
from streambus_protocol import AuthenticateRequest

if TYPE_CHECKING:
    import ssl
    from collections.abc import Callable, Generator

    from streambus_protocol import AuthenticateResponse

PROFILE_VARIABLE = "STREAMBUS_PROFILE"
DEFAULT_PROFILE = "default"
_OFF = "off"
AUTHORITY, CERTIFICATE, KEY = "ca.crt", "client.crt", "client.key"
USER, PASSWORD, TOKEN = "username", "password", "token"
_NONCE_BYTES = 24
_log = logging.getLogger("streambus_client")


@dataclass(frozen=True, slots=True)
class Security:
    """The settings for a cluster with TLS: the trusted CA and the client's credentials.

    The client authenticates with a certificate and key (mTLS), a user name and password (SCRAM), or
    an OAuth token. A running client reloads changed certificate and key files when it next
    connects.

    Attributes:
        authority: The PEM file with the cluster's CA certificate; broker certificates from other
            CAs are rejected. None uses the system's trust store.
        certificate: The file with the client's own certificate, in PEM.
        key: The file with the client's private key.
        user: The name to log in with.
        password: The user's password; a ``Path`` names a file that holds it, read again for each
            login.
        token: An OAuth token from an issuer that the brokers trust. A ``Path`` names a file as for
            ``password``, and a function is called for each login. If the function raises, the
            connection fails, and the client retries it.
    """

    authority: str | os.PathLike[str] | None = None
    certificate: str | os.PathLike[str] | None = None
    key: str | os.PathLike[str] | None = None
    user: str = ""
    password: str | os.PathLike[str] = field(default="", repr=False)
    token: str | os.PathLike[str] | Callable[[], str] = field(default="", repr=False)

    def __post_init__(self) -> None:
        validate_str("user", self.user)
        for name in ("authority", "certificate", "key", "password", "token"):
            value, is_secret = getattr(self, name), name in ("password", "token")
            if isinstance(value, os.PathLike) or (isinstance(value, str) and not is_secret):
                # Files are read again later, perhaps after the program has changed its directory.
                object.__setattr__(self, name, Path(expand_path(value or ".")).absolute())
            elif name == "token" and callable(value):
                check_function(name, value)
            elif value is not None and not isinstance(value, str):
                raise InvalidArgumentError(name, f"is {type(value).__name__}; use a str or a Path")
        if (self.certificate is None) != (self.key is None):
            raise InvalidArgumentError("security", "needs both a certificate and its key")
        if bool(self.user) != bool(self.password):
            raise InvalidArgumentError("security", "needs both a user and a password")
        if self.user and self.token:
            raise InvalidArgumentError("security", "has both a user and a token; use only one")

    @classmethod
    def from_profile(cls, name: str = "") -> Security:
        """Load a profile written by ``streambus security`` or ``streambus user``.

        Args:
            name: The profile's name, or the path of a folder with ``ca.crt`` and either
                ``client.crt`` and ``client.key``, or ``username`` and ``password``, or ``token``.
                Empty means STREAMBUS_PROFILE, or ``default`` if that variable is not set.

        Raises:
            InvalidArgumentError: There is no such profile, or it cannot be read.
        """
        name = name or os.environ.get(PROFILE_VARIABLE, "") or DEFAULT_PROFILE
        folder = cls.folder_of(name)
        if not folder.is_dir():
            raise InvalidArgumentError(
                "security",
                f"profile {name!r} does not exist ({folder}); `streambus security init` makes one",
            )
        authority = folder / AUTHORITY if (folder / AUTHORITY).exists() else None
        if (folder / USER).exists():
            return cls(authority, user=_read(folder / USER), password=folder / PASSWORD)
        if (folder / TOKEN).exists():
            return cls(authority, token=folder / TOKEN)
        return cls(authority, folder / CERTIFICATE, folder / KEY)

    @classmethod
    def chosen(cls) -> Security | None:
        """The profile that commands use: STREAMBUS_PROFILE, or ``default`` if it exists.

        Return None (no TLS) if the name is ``off``, or if none is named and ``default`` is missing.

        Raises:
            InvalidArgumentError: The named profile does not exist.
        """
        name = os.environ.get(PROFILE_VARIABLE, "")
        if name == _OFF or (not name and not cls.folder_of(DEFAULT_PROFILE).is_dir()):
            return None
        return cls.from_profile(name)

    @staticmethod
    def folder_of(name: str) -> Path:
        """Return a profile's folder, under XDG_CONFIG_HOME or ~/.config.

        If ``name`` is a path, it is the folder itself.
        """
        if os.sep in name or "/" in name:
            return Path(expand_path(name))
        home = os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config"
        return Path(home) / "streambus" / name

    def context(self) -> ssl.SSLContext:
        """Build a TLS context from the certificate and key files.

        Raises:
            InvalidArgumentError: A file is unreadable or invalid.
        """
        import ssl  # only clients with TLS pay for this import

        from streambus_client.inputs.pem import pem_file

        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.set_ecdh_curve("prime256v1")  # the brokers' curve: it saves a round trip
        try:
            if self.authority is None:
                context.load_default_certs()
            else:
                with pem_file(self.authority) as authority:
                    context.load_verify_locations(authority)
            if self.certificate is not None and self.key is not None:
                with pem_file(self.certificate) as certificate, pem_file(self.key) as key:
                    context.load_cert_chain(certificate, key)
        except (ssl.SSLError, InputError) as error:
            problem = f"has an invalid certificate, or a key that does not match: {error}"
            raise InvalidArgumentError("security", problem) from error
        except OSError as error:
            raise InvalidArgumentError("security", f"cannot be read: {error}") from error
        return context

    @property
    def logs_in(self) -> bool:
        """Whether the client has to log in on each connection."""
        return bool(self.user or self.token)

    def log_in(
        self, certificate: bytes
    ) -> Generator[AuthenticateRequest, AuthenticateResponse, int]:
        """Run the SASL exchange: yield requests and receive their responses.

        A step may take milliseconds, so do not run it on an event loop.

        Args:
            certificate: The broker's certificate in DER, for channel binding.

        Returns:
            Milliseconds until the client must reauthenticate; 0 for never.

        Raises:
            SaslError: The broker fails to prove that it has the user's credentials.
            InvalidArgumentError: The file of the password or of the token cannot be read.
            ConnectionLostError: The token callback raised an exception.
        """
        if self.token:
            from streambus_protocol.sasl import OAUTHBEARER, write_bearer

            token = (
                _fetch_token(self.token) if callable(self.token) else _resolve_secret(self.token)
            )
            response = yield AuthenticateRequest(OAUTHBEARER, write_bearer(token))
            return response.session_ms
        from streambus_protocol.sasl import PLUS, SCRAM_SHA_256, SaslError, ScramClient
        from streambus_protocol.sasl import end_point_of as binding_of

        end_point = binding_of(certificate)
        if end_point is None:
            raise SaslError(
                "the broker's certificate has a signature that channel binding cannot use, such as"
                " Ed25519; use ECDSA or RSA"
            )
        mechanism, nonce = SCRAM_SHA_256 + PLUS, secrets.token_hex(_NONCE_BYTES)
        client = ScramClient(mechanism, self.user, _resolve_secret(self.password), nonce, end_point)
        response = yield AuthenticateRequest(mechanism, client.first())
        response = yield AuthenticateRequest(mechanism, client.final(response.data))
        client.check(response.data)
        return response.session_ms


class TlsFiles:
    """The TLS context of one client, rebuilt when its files are renewed.

    Raises:
        InvalidArgumentError: A file cannot be used.
    """

    def __init__(self, security: Security) -> None:
        self._security = security
        self._loaded = self._file_versions(), security.context()  # one attribute: threads share it

    def context(self) -> ssl.SSLContext:
        """Return the TLS context for a new connection.

        The previous context is kept while the certificate and key files do not match.
        """
        versions = self._file_versions()
        if versions != self._loaded[0]:
            try:
                self._loaded = versions, self._security.context()
            except InvalidArgumentError as error:
                _log.warning("keeping the previous certificates: %s", error)
        return self._loaded[1]

    def _file_versions(self) -> list[tuple[int, int, int]]:
        paths = (self._security.authority, self._security.certificate, self._security.key)
        try:
            found = [os.stat(path) for path in paths if path is not None]
        except OSError:
            return []
        return [(each.st_ino, each.st_size, each.st_mtime_ns) for each in found]


def authorization_of(security: Security) -> str:
    """The ``Authorization`` header for the client's credentials; use only over HTTPS."""
    if token := security.token:
        return f"Bearer {_fetch_token(token) if callable(token) else _resolve_secret(token)}"
    login = f"{security.user}:{_resolve_secret(security.password)}"
    return f"Basic {base64.b64encode(login.encode()).decode()}"


def _fetch_token(function: Callable[[], object]) -> str:
    """Call the token callback, whose identity provider may be briefly unavailable."""
    try:
        token = function()
    except Exception as error:
        raise ConnectionLostError("the broker", f"the token function raised {error!r}") from error
    if not isinstance(token, str):
        raise InvalidArgumentError("token", f"returned {type(token).__name__}; return a str")
    return token


def _resolve_secret(secret: str | os.PathLike[str]) -> str:
    """Return a secret, reading it from its file if given as a path."""
    return secret if isinstance(secret, str) else _read(Path(secret))


def _read(path: Path) -> str:
    """Read a file that contains a single value, and strip the trailing line break.

    Raises:
        InvalidArgumentError: The file cannot be read, or is empty.
    """
    try:
        return read_secret(path)
    except OSError as error:
        raise InvalidArgumentError("security", f"cannot read {path}: {error}") from error
    except InputError as error:
        raise InvalidArgumentError("security", f"cannot be used: {error}") from error
