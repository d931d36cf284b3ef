"""The ``http`` sink: one request for each record, signed as Standard Webhooks specifies."""

from __future__ import annotations

import hashlib
import hmac
import http.client
import io
import re
import ssl
import time
from base64 import b64decode, b64encode
from contextlib import closing, suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Annotated, Any, Literal
from urllib.parse import quote, unquote_to_bytes

import urllib3
from msgspec import Meta
from urllib3.connection import HTTPConnection, HTTPSConnection
from urllib3.exceptions import HTTPError

from streambus_client import RetryAfter
from streambus_client.inputs.framing import header_frame, prefixed, schema_id_of
from streambus_client.runtime.tls import without_strict_profile
from streambus_connect._config.options import expand_home
from streambus_connect._plugin import Context, Finding, RecordSink
from streambus_connect._refusal import RefusalError
from streambus_connect._rows.payloads import PayloadDecoder
from streambus_connect._rows.reader import RowReader
from streambus_connect.errors import ConfigError, InvalidRecordError, OutageError

if TYPE_CHECKING:
    from collections.abc import Iterator
    from socket import socket

    from streambus_client import Record, RecordColumns

_Status = Annotated[int, Meta(ge=400, le=599)]
_OUTAGE_STATUSES = (401, 405, 407, 408, 429, 502, 503, 504)
"""They describe the server or the sink's settings, and not a record."""
_ATTEMPTS, _AMBIGUOUS_ATTEMPTS = 10, 40
"""The defaults, which last about half a minute and five minutes."""
_AMBIGUOUS_STATUSES = (403, 404, 410, *range(500, 600))
"""A receiver also gives them to every record during a deployment, or without its database."""
_RESPONSE_BYTES_MAX = 64 * 1024
_QUOTED_BYTES_MAX = 500
"""A longer response is not quoted in errors, because a cut could leave part of a secret."""
_KEY_CHARACTERS_MAX = 4096
"""Servers commonly refuse headers of 8 KiB, with a status that would be retried forever."""
_RETRY_AFTER_S_MAX = 3600
_SECRET_BYTES_MIN = 24
_HEADER_NAME = r"(?ia)(?!webhook-|streambus-|content-length$|transfer-encoding$)[\w!#$%&'*+.^`|~-]+"
_NEW_SECRET = "create one with `echo whsec_$(openssl rand -base64 32)`"  # noqa: S105 - a remedy


@dataclass(frozen=True, kw_only=True)
class HttpSettings:
    """The settings of an ``http`` sink; docs/connect/http.md describes them."""

    url: str = field(repr=False)
    secret: str | tuple[str, ...] = field(default=(), repr=False)
    headers: dict[str, str] = field(default_factory=dict, repr=False)
    method: Literal["POST", "PUT", "PATCH"] = "POST"
    tombstones: Literal["skip", "send"] = "skip"
    timeout_ms: Annotated[int, Meta(ge=1, le=180_000)] = 30_000
    ca_file: str | None = None
    delivered_statuses: tuple[_Status, ...] = ()
    invalid_statuses: tuple[_Status, ...] = (400, 413, 422)
    attempts: Annotated[int, Meta(ge=1)] | Literal["unlimited"] | None = None

    def __post_init__(self) -> None:
        url = urllib3.util.Url()
        with suppress(HTTPError):
            url = urllib3.util.parse_url(self.url)
        if url.scheme not in ("http", "https") or not url.host or re.search(r"[\s#]", self.url):
            raise ConfigError("url", "must be like https://host/path, and percent-encoded")
        if self.ca_file and url.scheme != "https":
            raise ConfigError("ca_file", "needs a url with https")
        for name, value in self.headers.items():
            if not re.fullmatch(_HEADER_NAME, name):
                raise ConfigError("headers", "has a name that is invalid, or set by the sink")
            if not (value.isascii() and value.isprintable()):
                raise ConfigError(f"headers.{name}", "must be one line of ASCII")
        for key in ("delivered_statuses", "invalid_statuses"):
            if found := [each for each in getattr(self, key) if each in _OUTAGE_STATUSES]:
                raise ConfigError(
                    key, f"has {found[0]}, which indicates an outage", remedy="remove it"
                )
        self.signing_keys()

    def signing_keys(self) -> list[bytes]:
        """Decode the secrets."""
        secrets = (self.secret,) if isinstance(self.secret, str) else self.secret
        texts = [each.removeprefix("whsec_") for each in secrets]
        with suppress(ValueError):
            keys = [b64decode(each + "=" * (-len(each) % 4), validate=True) for each in texts]
            if all(len(each) >= _SECRET_BYTES_MIN for each in keys):
                return keys
        raise ConfigError("secret", "must be 24 or more bytes in base64", remedy=_NEW_SECRET)


def _record_headers(record: Record, body: bytes, keys: list[bytes], now_s: int) -> dict[str, str]:
    """The ID covers the record's time and content, because a re-created topic reuses offsets."""
    value, key = record.value or b"", quote(record.key or b"", safe="")
    if len(key) > _KEY_CHARACTERS_MAX:
        raise InvalidRecordError(f"its encoded key exceeds {_KEY_CHARACTERS_MAX} characters")
    identity = f"{record.topic} {record.partition} {record.offset} {record.timestamp_ms} {key} "
    message_id = "msg_" + hashlib.sha256(identity.encode() + value).hexdigest()[:32]
    signed = f"{message_id}.{now_s}.".encode() + body
    signatures = [b"v1," + b64encode(hmac.digest(each, signed, "sha256")) for each in keys]
    headers = {
        "webhook-id": message_id,
        "webhook-timestamp": now_s,
        "webhook-signature": b" ".join(signatures).decode() or None,
        "streambus-topic": record.topic,
        "streambus-partition": record.partition,
        "streambus-offset": record.offset,
        "streambus-key": None if record.key is None else key,
        "streambus-schema-id": schema_id_of(header_frame("value", record.headers)),
        "streambus-tombstone": "true" if record.value is None else None,
    }
    return {name: str(value) for name, value in headers.items() if value is not None}


class _DeadlineReader(io.RawIOBase):
    """Applies a socket's timeout to all reads together, so that a slow server cannot extend it."""

    def __init__(self, raw: io.RawIOBase, sock: socket) -> None:
        self._raw, self._socket = raw, sock
        self._deadline = time.monotonic() + (sock.gettimeout() or 0)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int | None:
        if (left_s := self._deadline - time.monotonic()) <= 0:
            raise TimeoutError("timed out")
        self._socket.settimeout(left_s)
        return self._raw.readinto(buffer)

    def close(self) -> None:
        self._raw.close()
        super().close()


class _Response(http.client.HTTPResponse):
    def __init__(self, sock: socket, *arguments: Any, **options: Any) -> None:
        super().__init__(sock, *arguments, **options)
        self.fp = io.BufferedReader(_DeadlineReader(self.fp.detach(), sock))

    def begin(self) -> None:
        """Skip all interim responses; the standard library knows only status 100."""
        super().begin()
        while self.status < 200:
            self.headers = None  # type: ignore[assignment]  # the state before `begin`
            super().begin()


class _Connection(HTTPConnection):
    response_class = _Response


class _TlsConnection(HTTPSConnection):
    response_class = _Response

    def connect(self) -> None:
        """Use a new context, into which urllib3 loads the present content of ``ca_file``."""
        self.ssl_context = without_strict_profile(urllib3.util.create_urllib3_context())
        if not self.ca_certs:
            self.ssl_context.load_default_certs()
        super().connect()

    def request(self, *arguments: Any, **options: Any) -> None:
        """A server may respond with status 413, and close before it has read the body."""
        with suppress(ssl.SSLEOFError):
            super().request(*arguments, **options)


def _short_body(response: urllib3.BaseHTTPResponse) -> str:
    """Read a response within limits, and return it if it is short. Only its status must arrive."""
    body = b""
    with suppress(HTTPError):
        while len(body) < _RESPONSE_BYTES_MAX:
            if not (chunk := response.read1(_RESPONSE_BYTES_MAX, decode_content=False)):
                response.release_conn()
                return body.decode(errors="replace") if len(body) <= _QUOTED_BYTES_MAX else ""
            body += chunk
    response.close()
    response.release_conn()
    return ""


class HttpSink(RecordSink):
    """Sends each record's value as the body of a request."""

    settings: HttpSettings

    def __init__(self, settings: HttpSettings, context: Context) -> None:
        super().__init__(settings, context)
        self.skips_tombstones = settings.tombstones == "skip"  # the runtime reads it too
        self._url, self._keys = urllib3.util.parse_url(settings.url), settings.signing_keys()
        self._headers = {"content-type": "application/json", "user-agent": "streambus-connect"}
        user, _, password = (self._url.auth or "").partition(":")
        self._login = b64encode(unquote_to_bytes(f"{user}:{password}")).decode()
        if self._url.auth:
            self._headers["authorization"] = f"Basic {self._login}"
        self._headers |= {name.lower(): value for name, value in settings.headers.items()}
        self._options: dict[str, Any] = {"timeout": settings.timeout_ms / 1000}
        if settings.ca_file:
            self._options["ca_certs"] = str(
                context.folder / expand_home("ca_file", settings.ca_file)
            )
        self._decoder = PayloadDecoder(context.admin)
        self._pool = urllib3.connection_from_url(settings.url, maxsize=1000, **self._options)
        self._pool.ConnectionCls = _TlsConnection if self._url.scheme == "https" else _Connection

    def _body(self, record: Record) -> bytes:
        """Decode a value with a registry schema, if the request is declared as JSON."""
        value = record.value or b""
        admin, media_type = self.context.admin, self._headers["content-type"].partition(";")[0]
        if not media_type.strip().lower().endswith("json"):
            return value
        [decoded] = self._decoder.decode([prefixed(record.value, "value", record.headers)])
        if decoded and not decoded.problem:
            return decoded.registry_text().encode()
        if not decoded or not RowReader(admin).is_registered(decoded.schema_id):
            return value
        kind = OutageError if decoded.retriable else InvalidRecordError
        raise kind(f"cannot decode the value (schema {decoded.schema_id}): {decoded.problem}")

    def handle(self, record: Record) -> None:
        """Send a record, and classify the response."""
        settings = self.settings
        if record.value is None and self.skips_tombstones:
            return
        content = self._body(record)
        headers = self._headers | _record_headers(record, content, self._keys, int(time.time()))
        try:
            response = self._pool.urlopen(
                settings.method, self._url.request_uri, content, headers,
                retries=False, redirect=False, assert_same_host=False, preload_content=False,
            )  # fmt: skip
        except HTTPError as error:
            cause = error.__cause__ or error
            raise OutageError(f"no response from {self._url.netloc}: {cause}") from None
        body = _short_body(response).strip().replace(self._login, "***")
        if 200 <= response.status < 300 or response.status in settings.delivered_statuses:
            return
        problem = f"{self._url.netloc} responded with status {response.status}"
        if 300 <= response.status < 400:
            problem += "; redirects are not followed, so set url to the new address"
        elif body:
            problem += f": {body!r}"
        if response.status in settings.invalid_statuses:
            raise InvalidRecordError(problem)
        problem += f" (offset {record.offset} of {record.topic}[{record.partition}])"
        with suppress(HTTPError, ValueError, OverflowError):  # a malformed header
            if wait_s := urllib3.Retry().get_retry_after(response):
                raise RetryAfter(min(wait_s, _RETRY_AFTER_S_MAX)) from OutageError(problem)
        if response.status < 400 or response.status in _OUTAGE_STATUSES:
            raise OutageError(problem)
        is_default, is_ambiguous = settings.attempts is None, response.status in _AMBIGUOUS_STATUSES
        default = _AMBIGUOUS_ATTEMPTS if is_ambiguous else _ATTEMPTS
        attempts = None if settings.attempts == "unlimited" else settings.attempts or default
        raise RefusalError(
            problem,
            attempts,
            needs_dead_letters=is_default,
            needs_delivery=is_default and is_ambiguous,
        )

    def check_settings(self) -> None:
        """Load the CAs."""
        try:
            ssl.create_default_context(cafile=self._options.get("ca_certs"))
        except OSError as error:
            raise ConfigError("ca_file", f"is not a readable PEM file: {error}") from error

    def check(self, samples: list[RecordColumns]) -> Iterator[Finding]:  # noqa: ARG002 - not sent
        """Connect and verify the certificate. A request could have an effect, so none is sent."""
        if not self._keys:
            yield Finding("requests are not signed", f"set secret; {_NEW_SECRET}", is_error=False)
        for status in (*self.settings.delivered_statuses, *self.settings.invalid_statuses):
            if status >= 500:
                problem = f"an outage with status {status} would skip all records"
                yield Finding(problem, "remove that status, and set attempts", is_error=False)
        pool = self._pool
        try:
            with closing(pool.ConnectionCls(pool.host, pool.port, **self._options)) as connection:
                connection.connect()
        except (HTTPError, OSError, ValueError) as error:
            remedy = "start the server, or correct url"
            if "SSL" in type(error).__name__:
                remedy = "set ca_file to the PEM file of the server's CA, and check the host in url"
            yield Finding(
                f"cannot connect to {self._url.netloc}: {error.__cause__ or error}", remedy
            )

    def close(self) -> None:
        """Close the connections."""
        self._pool.close()
