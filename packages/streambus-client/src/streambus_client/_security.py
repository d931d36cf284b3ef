"""Client security: TLS, mTLS, and SASL authentication with SCRAM or OAuth."""

from __future__ import annotations

import base64
import logging
import os
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from streambus_client._arguments import check_function, validate_str
from streambus_client._logs import log_later
from streambus_client.errors import ConnectionLostError, InputError, InvalidArgumentError
from streambus_client.inputs.paths import expand_path
from streambus_client.inputs.text import read_secret
from streambus_client.runtime.paths import exists, is_dir
from streambus_protocol import AuthenticateRequest, as_bytes

if TYPE_CHECKING:
    import ssl
    from collections.abc import Callable, Generator

    from streambus_protocol import AuthenticateResponse

PROFILE_VARIABLE = "STREAMBUS_PROFILE"
DEFAULT_PROFILE = "default"
_OFF = "off"
AUTHORITY, CERTIFICATE, KEY = "ca.crt", "client.crt", "client.key"
USER, PASSWORD, TOKEN = "username", "password", "token"
KEY_PASSWORD = "key_password"  # noqa: S105 - a file name
_NONCE_BYTES = 24


@dataclass(frozen=True, slots=True)
class Security:
    """The settings for a cluster with TLS: the trusted CA and the client's credentials.

    The client authenticates with a certificate and key (mTLS), a user name and password (SCRAM), or
    an OAuth token. A running client reloads changed certificate and key files when it next
    connects.

    Attributes:
        authority: The cluster's CA certificates: a file, its content (PEM or DER), or a directory
            prepared by ``openssl rehash``. Broker certificates from other CAs are rejected. None
            uses the system's trust store.
        certificate: The client's certificate and any intermediates: a file, or its content.
        key: The client's private key in PEM: a file, or its content. None if ``certificate``
            includes the key.
        user: The name to log in with.
        password: The user's password; a ``Path`` names a file that holds it, read again for each
            login.
        token: An OAuth token from an issuer that the brokers trust. A ``Path`` names a file as for
            ``password``, and a function is called for each login. If the function raises, the
            connection fails, and the client retries it.
        key_password: The password of an encrypted key: text, bytes, a ``Path`` as for
            ``password``, or a function that returns it.
        ssl_context: A context to use unchanged, instead of ``authority``, ``certificate`` and
            ``key``. Brokers require TLS 1.3.
    """

    authority: str | bytes | os.PathLike[str] | None = None
    certificate: str | bytes | os.PathLike[str] | None = None
    key: str | bytes | os.PathLike[str] | None = field(default=None, repr=False)
    user: str = ""
    password: str | os.PathLike[str] = field(default="", repr=False)
    token: str | os.PathLike[str] | Callable[[], str] = field(default="", repr=False)
    key_password: str | bytes | os.PathLike[str] | Callable[[], str | bytes] | None = field(
        default=None, repr=False, kw_only=True
    )
    ssl_context: ssl.SSLContext | None = field(default=None, kw_only=True)

    def __post_init__(self) -> None:
        validate_str("user", self.user)
        self._validate_tls()
        for name in ("password", "token"):
            value = getattr(self, name)
            if isinstance(value, os.PathLike):
                object.__setattr__(self, name, _absolute(value))
            elif name == "token" and callable(value):
                check_function(name, value)
            elif value is not None and not isinstance(value, str):
                raise InvalidArgumentError(name, f"is {type(value).__name__}; use a str or a Path")
        if bool(self.user) != bool(self.password):
            raise InvalidArgumentError("security", "needs both a user and a password")
        if self.user and self.token:
            raise InvalidArgumentError("security", "has both a user and a token; use only one")

    def _validate_tls(self) -> None:
        for name in ("authority", "certificate", "key"):
            object.__setattr__(self, name, _path_or_content(name, getattr(self, name)))
        password: object = self.key_password
        if isinstance(password, os.PathLike):
            object.__setattr__(self, "key_password", _absolute(password))
        elif callable(password):
            check_function("key_password", password)
        elif not isinstance(password, str | bytes | bytearray | None):
            if (data := as_bytes(password)) is None:
                problem = f"is {type(password).__name__}; use a str, bytes, a Path or a function"
                raise InvalidArgumentError("key_password", problem)
            password = data
            object.__setattr__(self, "key_password", data)
        if self.certificate is None and (self.key or password):
            raise InvalidArgumentError("security", "needs both a certificate and its key")
        if self.ssl_context is not None:
            _check_context(self.ssl_context)
            if self.authority or self.certificate:
                problem = "replaces authority, certificate and key; load them into the context"
                raise InvalidArgumentError("ssl_context", problem)

    @classmethod
    def from_profile(cls, name: str = "") -> Security:
        """Load a profile written by ``streambus security`` or ``streambus user``.

        Args:
            name: The profile's name, or the path of a folder with ``ca.crt`` and either
                ``client.crt`` and ``client.key``, or ``username`` and ``password``, or ``token``.
                An encrypted key's password is in ``key_password``.
                Empty means STREAMBUS_PROFILE, or ``default`` if that variable is not set.

        Raises:
            InvalidArgumentError: There is no such profile, or a file in it cannot be read.
            OSError: The folder cannot be examined, as without permission.
        """
        name = name or os.environ.get(PROFILE_VARIABLE, "") or DEFAULT_PROFILE
        folder = cls.folder_of(name)
        if not is_dir(folder):
            raise InvalidArgumentError(
                "security",
                f"profile {name!r} does not exist ({folder}); `streambus security init` makes one",
            )
        authority = folder / AUTHORITY if exists(folder / AUTHORITY) else None
        if exists(folder / USER):
            return cls(authority, user=_read(folder / USER), password=folder / PASSWORD)
        if exists(folder / TOKEN):
            return cls(authority, token=folder / TOKEN)
        key_password = folder / KEY_PASSWORD if exists(folder / KEY_PASSWORD) else None
        return cls(authority, folder / CERTIFICATE, folder / KEY, key_password=key_password)

    @classmethod
    def chosen(cls) -> Security | None:
        """The profile that commands use: STREAMBUS_PROFILE, or ``default`` if it exists.

        Return None (no TLS) if the name is ``off``, or if none is named and ``default`` is missing.
        If none is named and the default's folder cannot be examined, warn and return None.

        Raises:
            InvalidArgumentError: The named profile does not exist.
            OSError: The named profile's folder cannot be examined.
        """
        name = os.environ.get(PROFILE_VARIABLE, "")
        try:
            if name == _OFF or (not name and not is_dir(cls.folder_of(DEFAULT_PROFILE))):
                return None
        except InvalidArgumentError:  # a user without a home has no default profile
            return None
        except OSError as error:  # as for a service that has changed its user, but not HOME
            log_later(
                logging.WARNING,
                "cannot look for the default profile, so TLS is off: %s; set %s to a profile or %s",
                str(error),
                PROFILE_VARIABLE,
                _OFF,
            )
            return None
        return cls.from_profile(name)

    @staticmethod
    def folder_of(name: str) -> Path:
        """Return a profile's folder, under XDG_CONFIG_HOME or ~/.config.

        If ``name`` is a path, it is the folder itself.

        Raises:
            InvalidArgumentError: The user has neither a home directory nor XDG_CONFIG_HOME.
        """
        if os.sep in name or "/" in name:
            return Path(expand_path(name))
        try:
            home = os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config"
        except RuntimeError as error:
            problem = f"profile {name!r} needs a home directory; set HOME, or use a folder's path"
            raise InvalidArgumentError("security", problem) from error
        return Path(home) / "streambus" / name

    def context(self) -> ssl.SSLContext:
        """Return ``ssl_context``, or build a TLS context from the certificates and the key.

        Raises:
            InvalidArgumentError: A certificate or the key is unreadable or invalid.
        """
        if self.ssl_context is not None:
            return self.ssl_context
        from streambus_client._tls_context import build_context  # ssl is slow to import

        password = None if self.key_password is None else self._resolve_key_password
        return build_context(self.authority, self.certificate, self.key, password)

    def _resolve_key_password(self) -> str | bytes:
        password = self.key_password
        if isinstance(password, os.PathLike):
            return _read(Path(password))
        try:
            return password() if callable(password) else password or ""
        except Exception as error:
            raise InvalidArgumentError("key_password", f"raised {error!r}") from error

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
        mechanism, nonce = SCRAM_SHA_256 + PLUS, os.urandom(_NONCE_BYTES).hex()
        client = ScramClient(mechanism, self.user, _resolve_secret(self.password), nonce, end_point)
        response = yield AuthenticateRequest(mechanism, client.first())
        response = yield AuthenticateRequest(mechanism, client.final(response.data))
        client.check(response.data)
        return response.session_ms


class _Content(bytes):
    """Certificates or a key in memory, kept out of logs and tracebacks."""

    def __repr__(self) -> str:
        return f"<{len(self)} bytes>"


def _path_or_content(argument: str, value: object) -> Path | _Content | None:
    """Distinguish the path of a certificate or key from its content."""
    if value is None:
        return None
    if isinstance(value, os.PathLike):
        return _absolute(value)
    data = value.encode(errors="replace") if isinstance(value, str) else as_bytes(value)
    if data is None:
        problem = f"is {type(value).__name__}; use a path or PEM text, or pass ssl_context="
        raise InvalidArgumentError(argument, problem)
    if not data or b"-----BEGIN" in data or b"\n" in data.strip():
        return _Content(data)
    if isinstance(value, str):
        return _absolute(value)
    is_binary = any(byte < 0x20 for byte in data)  # DER and UTF-16 have control characters
    return _Content(data) if is_binary else _absolute(os.fsdecode(data))


def _absolute(path: str | os.PathLike[str]) -> Path:
    """Resolve a path now: its file is read again later, perhaps from another directory."""
    return Path(expand_path(path)).absolute()


def _check_context(context: object) -> None:
    import ssl

    if not isinstance(context, ssl.SSLContext) or context.protocol == ssl.PROTOCOL_TLS_SERVER:
        problem = "is not a client's SSLContext; use ssl.create_default_context()"
        raise InvalidArgumentError("ssl_context", problem)


class TlsFiles:
    """The TLS context of one client, rebuilt when its files are renewed.

    Raises:
        InvalidArgumentError: A file cannot be used.
    """

    def __init__(self, security: Security) -> None:
        self._security = security
        self._loaded = self._file_versions(), security.context()  # one attribute: threads share it

    def current_context(self) -> ssl.SSLContext | None:
        """Return the TLS context, or None if `context` must load its changed files."""
        versions, context = self._loaded
        return context if versions == self._file_versions() else None

    def context(self) -> ssl.SSLContext:
        """Return the TLS context for a new connection.

        The previous context is kept while the certificate and key files do not match.
        """
        versions = self._file_versions()
        if versions != self._loaded[0]:
            try:
                self._loaded = versions, self._security.context()
            except InvalidArgumentError as error:
                log_later(logging.WARNING, "keeping the previous certificates: %s", str(error))
        return self._loaded[1]

    def _file_versions(self) -> list[tuple[int, int, int]]:
        paths = (self._security.authority, self._security.certificate, self._security.key)
        try:
            found = [os.stat(path) for path in paths if isinstance(path, Path)]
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
