"""Tokens from an identity provider: JSON Web Tokens for OAUTHBEARER (RFC 7519, 7628, 8725).

Rules:

- Issuer, audience, expiry and user name are required.
- The signature algorithm is determined by the issuer's key, never by the token's header. Symmetric
  keys are not accepted.
- Keys come only from the configured location. If a refresh fails, the old keys stay valid.
- A token never identifies the administrator, because its issuer controls the names.

Only a broker with the settings ``oauth_*`` imports this.
"""

from __future__ import annotations

import http.client
import math
import threading
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

import jwt

from streambus_broker.errors import BrokerError
from streambus_broker.security.login import AuthResult
from streambus_broker.security.principal import is_valid_user_name
from streambus_client.inputs.documents import parse_json
from streambus_client.inputs.paths import read_bytes
from streambus_client.inputs.text import decode_text
from streambus_protocol.sasl import SaslError

if TYPE_CHECKING:
    from collections.abc import Callable

    from streambus_broker.config.broker import BrokerConfig

_ADMIN = "admin"
_KEY_TYPES = ("RSA", "EC", "OKP")
_KEYS_BYTES_MAX = 64 * 1024
_FETCH_TIMEOUT_S = 5.0
_KEYS_TTL_S, _REFETCH_INTERVAL_S_MIN = 3600.0, 10.0
"""The age at which issuer keys are refetched, and the minimum pause between refetches.

The pause limits the refetches caused by tokens with an unknown key id.
"""
_CLOCK_SKEW_S = 60


class TokensError(BrokerError):
    """The issuer's keys cannot be read; the broker does not start without them.

    Attributes:
        place: The configured URL or file.
    """

    def __init__(self, place: str, problem: str) -> None:
        self.place = place
        super().__init__(f"oauth_keys = {place!r}: {problem}")


class IssuerKeys:
    """The public keys of an issuer, by their ids. Thread-safe.

    Args:
        place: An https URL, or a file.
    """

    def __init__(self, place: str) -> None:
        self._location = place
        self._lock = threading.Lock()
        self._keys: dict[str | None, jwt.PyJWK] = {}
        self._fetched_s = self._tried_s = -math.inf
        if "://" not in place:
            self._keys = self._read()

    def find(self, key_id: str | None) -> jwt.PyJWK | None:
        """Return a key, refetching the keys if it is unknown. May block for some seconds."""
        now_s = time.monotonic()
        with self._lock:
            is_due = now_s - self._fetched_s > _KEYS_TTL_S or key_id not in self._keys
            if is_due and now_s - self._tried_s > _REFETCH_INTERVAL_S_MIN:
                self._tried_s = now_s
                try:
                    self._keys, self._fetched_s = self._read(), now_s
                except TokensError:
                    if not self._keys:
                        raise
            if key_id is None and len(self._keys) == 1:
                return next(iter(self._keys.values()))
            return self._keys.get(key_id)

    def _read(self) -> dict[str | None, jwt.PyJWK]:
        """Read the issuer's signature verification keys.

        Raises:
            TokensError: No usable key was found.
        """
        try:
            if "://" in self._location:
                text = fetch(self._location)
            else:
                text = read_bytes(self._location, _KEYS_BYTES_MAX)
            if len(text) > _KEYS_BYTES_MAX:
                raise ValueError(f"more than {_KEYS_BYTES_MAX} bytes")
            listed = parse_json(decode_text(text, "it"), "it")["keys"]
            keys: dict[str | None, jwt.PyJWK] = {}
            for each in listed:
                if each.get("kty") in _KEY_TYPES and each.get("use", "sig") == "sig":
                    with suppress(jwt.PyJWTError):  # ignore unknown kinds (RFC 7517, section 5)
                        keys[each.get("kid")] = jwt.PyJWK(each)
        except (OSError, ValueError, TypeError, LookupError, AttributeError) as exc:
            raise TokensError(self._location, f"holds no keys: {exc}") from exc
        except (http.client.HTTPException, RecursionError) as exc:
            raise TokensError(self._location, f"holds no keys: {type(exc).__name__}") from exc
        if not keys:
            raise TokensError(self._location, "holds no public key that can verify a token")
        return keys


class TokenVerifier:
    """Verifies OAuth tokens.

    Args:
        config: The settings of the broker.
        clock_ms: The wall clock, milliseconds since 1970.

    Raises:
        TokensError: The key file is invalid.
    """

    def __init__(self, config: BrokerConfig, clock_ms: Callable[[], int]) -> None:
        self._issuer = config.oauth_issuer
        self._audience = config.oauth_audience
        self._claim = config.oauth_claim
        self._clock_ms = clock_ms
        self._keys = IssuerKeys(config.oauth_keys)

    def verify(self, token: str) -> AuthResult:
        """Verify a token; return its user and expiry. May block for some seconds.

        Raises:
            SaslError: The token is not valid.
        """
        try:
            header = jwt.get_unverified_header(token)
            key = self._keys.find(header.get("kid"))
            if key is None:
                raise SaslError("the token is signed with a key that its issuer does not have")
            claims = jwt.decode(
                token,
                key,
                algorithms=[key.algorithm_name],
                issuer=self._issuer,
                audience=self._audience,
                # The time claims are checked below, against the broker's clock.
                options={
                    "require": ["iss", "aud", "exp", self._claim],
                    "verify_exp": False,
                    "verify_nbf": False,
                    "verify_iat": False,
                },
            )
        except TokensError as exc:
            raise SaslError("the token issuer's keys cannot be read at the moment") from exc
        except (jwt.PyJWTError, ValueError, TypeError, AttributeError, RecursionError) as exc:
            raise SaslError(f"the token is invalid: {type(exc).__name__}") from None
        now_s = self._clock_ms() / 1000
        expires_s = _time_claim(claims, "exp", 0.0)
        if expires_s <= now_s or _time_claim(claims, "nbf", now_s) > now_s + _CLOCK_SKEW_S:
            raise SaslError("the token has expired or is not valid yet")
        user = claims[self._claim]
        if not isinstance(user, str) or not is_valid_user_name(user) or user == _ADMIN:
            raise SaslError(f"the token's claim {self._claim!r} is not an allowed user name")
        return AuthResult(user, ends_ms=int(expires_s * 1000))


def _time_claim(claims: dict[str, Any], name: str, missing: float) -> float:
    """Read a timestamp claim of a token; return ``missing`` if the claim is absent.

    Raises:
        SaslError: The claim is not a time.
    """
    found = claims.get(name, missing)
    if type(found) not in (int, float) or not 0 <= found < 1e11:
        raise SaslError(f"the token's claim {name!r} is not a valid time")
    return float(found)


def fetch(url: str) -> bytes:
    """Fetch a small document over HTTPS, without following redirects.

    Raises:
        OSError, ValueError, http.client.HTTPException: The request failed or timed out.
    """
    parts = urlsplit(url)
    if parts.scheme != "https" or not parts.hostname:
        raise ValueError("only https is supported")
    deadline_s = time.monotonic() + _FETCH_TIMEOUT_S
    connection = http.client.HTTPSConnection(parts.hostname, parts.port, timeout=_FETCH_TIMEOUT_S)
    try:
        path = parts.path or "/"
        connection.request("GET", f"{path}?{parts.query}" if parts.query else path)
        response = connection.getresponse()
        if response.status != http.client.OK:
            raise ValueError(f"the HTTP status is {response.status}")
        body = b""
        while chunk := response.read1(_KEYS_BYTES_MAX):
            body += chunk
            if len(body) > _KEYS_BYTES_MAX or time.monotonic() > deadline_s:
                raise ValueError("the response is too large or too slow")
        return body
    finally:
        connection.close()
