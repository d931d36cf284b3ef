"""The public keys of a token issuer (JWKS, RFC 7517), from a file or an https URL.

Keys come only from the configured location: redirects are not followed. If a refresh fails, the
old keys stay valid.
"""

from __future__ import annotations

import http.client
import math
import re
import ssl
import threading
import urllib.error
import urllib.request
from contextlib import suppress
from urllib.parse import urlsplit

import jwt

from streambus_broker.clocks import monotonic
from streambus_broker.config.addresses import is_loopback
from streambus_broker.errors import BrokerError
from streambus_client.inputs.documents import parse_json
from streambus_client.inputs.paths import read_bytes
from streambus_client.inputs.text import decode_text
from streambus_client.runtime.tls import without_strict_profile

_KEY_TYPES = ("RSA", "EC", "OKP")
_RSA_ALGORITHMS = ("RS256", "RS384", "RS512", "PS256", "PS384", "PS512")
_BYTES_MAX = 64 * 1024
_FETCH_TIMEOUT_S = 5.0
_KEYS_TTL_S = 3600.0
_REFETCH_INTERVAL_S_MIN = 10.0
"""Limits the refetches caused by tokens with an unknown key id."""


class TokensError(BrokerError):
    """The issuer's keys cannot be read.

    Attributes:
        place: The configured URL or file.
        problem: The reason, without the URL, which may contain a secret.
    """

    def __init__(self, place: str, problem: str, setting: str = "oauth_keys") -> None:
        self.place = place
        self.problem = problem
        super().__init__(f"{setting} = {place!r}: {problem}")


SigningKey = dict[str, jwt.PyJWK]
"""One public key, bound to each signature algorithm that it may verify."""


class IssuerKeys:
    """The public keys of an issuer, by their ids. Thread-safe.

    Args:
        place: An https URL, or a file.
        ca_file: The CAs that verify the URL's server; empty for those of the system.
        token_file: A bearer token for the URL; empty for none. Both files are read at each fetch.

    Attributes:
        problem: Why the last refresh failed; None if it succeeded.

    Raises:
        TokensError: One of the files is unusable.
    """

    def __init__(self, place: str, ca_file: str = "", token_file: str = "") -> None:
        self.problem: str | None = None
        self._location, self._ca_file, self._token_file = place, ca_file, token_file
        self._lock = threading.Lock()
        self._keys: dict[str | None, SigningKey] = {}
        self._fetched_s = self._tried_s = -math.inf
        if "://" not in place:
            self._keys = self._read()
        if ca_file:
            _tls_context(ca_file)
        if token_file:
            _bearer_token(token_file)

    def find(self, key_id: str | None) -> SigningKey | None:
        """Return a key. If it is unknown, refetch the keys, which may block for some seconds.

        Raises:
            TokensError: The key is unknown, and the last refresh failed.
        """
        if key_id in (keys := self._keys):
            return keys[key_id]
        with self._lock:
            is_allowed = monotonic() - self._tried_s > _REFETCH_INTERVAL_S_MIN
            if is_allowed and key_id not in self._keys:
                self._tried_s = monotonic()
                self._reload()
            if key_id is None and len(self._keys) == 1:
                return next(iter(self._keys.values()))
            if self.problem is not None and key_id not in self._keys:
                raise TokensError(self._location, self.problem)
            return self._keys.get(key_id)

    def is_stale(self) -> bool:
        """Whether the keys are an hour old, or the last refresh failed."""
        return self.problem is not None or monotonic() - self._fetched_s > _KEYS_TTL_S

    def refresh(self) -> None:
        """Read the keys again, or set `problem`. May block for some seconds."""
        with self._lock:
            self._reload()

    def _reload(self) -> None:
        try:
            self._keys = self._read()
        except TokensError as error:
            self.problem = error.problem
        else:
            self.problem, self._fetched_s = None, monotonic()

    def _read(self) -> dict[str | None, SigningKey]:
        try:
            if "://" in self._location:
                document = fetch(self._location, self._ca_file, self._token_file)
            else:
                document = read_bytes(self._location, _BYTES_MAX)
        except urllib.error.URLError as exc:
            raise TokensError(self._location, f"cannot be read: {exc.reason}") from exc
        except http.client.HTTPException as exc:  # its message may quote the URL
            raise TokensError(self._location, f"cannot be read: {type(exc).__name__}") from exc
        except (OSError, ValueError) as exc:
            raise TokensError(self._location, f"cannot be read: {exc}") from exc
        try:
            keys = _parse_keys(document)
        except (ValueError, TypeError, LookupError, AttributeError, RecursionError) as exc:
            raise TokensError(self._location, f"holds no keys: {exc}") from exc
        if not keys:
            raise TokensError(self._location, "holds no public key that can verify a token")
        return keys


def _parse_keys(document: bytes) -> dict[str | None, SigningKey]:
    parsed = parse_json(decode_text(document, "it"), "it")
    if "jwks_uri" in parsed and "keys" not in parsed:
        raise ValueError("it is a discovery document; use the URL in its jwks_uri")
    keys: dict[str | None, SigningKey] = {}
    for each in parsed["keys"]:
        if each.get("kty") in _KEY_TYPES and each.get("use", "sig") == "sig":
            with suppress(jwt.PyJWTError, NotImplementedError):  # RFC 7517, 5: skip unknown kinds
                # `alg` is optional. A curve implies one algorithm, but an RSA key does not.
                is_open = each["kty"] == "RSA" and not each.get("alg")
                algorithms = _RSA_ALGORITHMS if is_open else (jwt.PyJWK(each).algorithm_name,)
                keys[each.get("kid")] = {name: jwt.PyJWK(each, name) for name in algorithms}
    return keys


def fetch(url: str, ca_file: str = "", token_file: str = "") -> bytes:
    """Fetch a small document over HTTPS, following ``HTTPS_PROXY`` and ``NO_PROXY``.

    Raises:
        TokensError: One of the files is unusable.
        OSError, ValueError, http.client.HTTPException: The request failed or timed out.
    """
    parts = urlsplit(url)
    if parts.scheme != "https" or not parts.hostname:
        raise ValueError("only https is supported")
    opener = urllib.request.OpenerDirector()  # unlike the default opener, it follows no redirect
    opener.add_handler(urllib.request.HTTPSHandler(context=_tls_context(ca_file)))
    if not is_loopback(parts.hostname):
        opener.add_handler(urllib.request.ProxyHandler())
    opener.addheaders = [("User-Agent", "streambus")]
    if token_file:
        opener.addheaders.append(("Authorization", f"Bearer {_bearer_token(token_file)}"))
    without_login = parts._replace(netloc=parts.netloc.rpartition("@")[2]).geturl()
    deadline_s = monotonic() + _FETCH_TIMEOUT_S
    with opener.open(without_login, timeout=_FETCH_TIMEOUT_S) as response:
        if response.status != http.client.OK:
            raise ValueError(f"the HTTP status is {response.status}")
        body = b""
        while chunk := response.read1(_BYTES_MAX):
            body += chunk
            if len(body) > _BYTES_MAX or monotonic() > deadline_s:
                raise ValueError("the response is too large or too slow")
        return body


def _tls_context(ca_file: str) -> ssl.SSLContext:
    try:
        return without_strict_profile(ssl.create_default_context(cafile=ca_file or None))
    except OSError as exc:
        raise TokensError(ca_file, f"has no usable CA certificate: {exc}", "oauth_keys_ca") from exc


def _bearer_token(path: str) -> str:
    try:
        token = read_bytes(path, _BYTES_MAX).strip()
        if not re.fullmatch(rb"[!-~]+", token):  # http.client would quote it in its error
            raise ValueError("it must be one word of ASCII characters")
    except (OSError, ValueError) as exc:
        raise TokensError(path, f"has no usable bearer token: {exc}", "oauth_keys_token") from exc
    return token.decode()
