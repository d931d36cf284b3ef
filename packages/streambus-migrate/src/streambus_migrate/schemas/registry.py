"""A schema registry with Confluent's REST API."""

from __future__ import annotations

import base64
import http.client
import json
import ssl
import time
from email.utils import parsedate_to_datetime
from typing import Any
from urllib.parse import quote, unquote, urlsplit

from streambus_client.runtime.tls import without_strict_profile
from streambus_migrate.errors import RegistryError

_ACCEPT = "application/vnd.schemaregistry.v1+json, application/json"
_RESPONSE_TIMEOUT_S = 30.0
"""The longest silence of a registry; a slow response may take any time."""
_UNAVAILABLE = (502, 503, 504)
_INVALID = (400, 409, 415, 422, 500)
"""The statuses with which registries reject an invalid request of an authorized caller."""
_UNKNOWN = (404, 405, 501)
_REDIRECTS = (301, 302, 303, 307, 308)
_BROKEN = (ConnectionResetError, BrokenPipeError, http.client.IncompleteRead)
_READ_RETRIES = 5
"""How often a read is repeated after a broken connection or an unavailable server."""
_RATE_LIMITED_S = 120.0
"""How long one request waits in total for a registry that responds with 429."""
_BACKOFF_S, _BACKOFF_MAX_S = 0.25, 10.0
_PAGE_MIN = 1_000
"""A list this long may have been truncated at the registry's default limit."""


class Registry:
    """A client of a schema registry's REST API.

    Args:
        url: ``http://HOST:PORT`` or ``https://…``; put ``USER:PASSWORD@`` before the host to
            authenticate.

    Raises:
        RegistryError: The URL is invalid.
    """

    def __init__(self, url: str) -> None:
        try:
            parts = urlsplit(url.strip())
            has_stray_part = parts.query or parts.fragment or "@" in parts.path
            if parts.scheme not in {"http", "https"} or not parts.hostname or has_stray_part:
                raise ValueError
            secure = parts.scheme == "https"
            kind = http.client.HTTPSConnection if secure else http.client.HTTPConnection
            tls: dict[str, Any] = {}
            if secure:
                tls["context"] = without_strict_profile(ssl.create_default_context())
            host, port = parts.hostname.encode("idna").decode(), parts.port or kind.default_port
            self._connection = kind(host, port, timeout=_RESPONSE_TIMEOUT_S, **tls)
            self._base = quote(parts.path.rstrip("/"), safe="/%:,;=+")
        except ValueError, http.client.InvalidURL:
            problem = (
                "is not a valid URL: use http://[USER:PASSWORD@]HOST:PORT[/PATH], and write / ? #"
                " in a password as %2F %3F %23"
            )
            # Show no part of the URL: any of them may belong to the password.
            raise RegistryError("address", problem) from None
        self.name = parts.netloc.rpartition("@")[2]
        self._headers = {"Accept": _ACCEPT, "Content-Type": "application/json"}
        if parts.username:
            login = f"{unquote(parts.username)}:{unquote(parts.password or '')}".encode()
            self._headers["Authorization"] = f"Basic {base64.b64encode(login).decode()}"

    def close(self) -> None:
        """Close the connection."""
        self._connection.close()

    def find(self, *path: object, **query: str) -> Any:
        """Fetch a resource; None if it does not exist.

        Raises:
            RegistryError: The registry does not respond, or rejects the request.
        """
        return self._request("GET", path, query, None, tolerated=(http.client.NOT_FOUND,))

    def get(self, *path: object, **query: str) -> Any:
        """Fetch a resource that must exist.

        Raises:
            RegistryError: The registry does not respond, rejects the request, or lacks the
                resource.
        """
        return self._request("GET", path, query, None)

    def get_list(self, *path: object, **query: str) -> list[Any]:
        """Read all pages of a list of subjects or version numbers that must exist.

        Raises:
            RegistryError: As `get`, or the response is not such a list.
        """
        found: dict[str | int, None] = {}
        while True:
            count = len(found)
            page = self.get(*path, **query, **({"offset": str(count)} if count else {}))
            if not isinstance(page, list) or not all(isinstance(e, str | int) for e in page):
                raise RegistryError(self.name, "does not respond as a schema registry")
            found |= dict.fromkeys(page)
            if len(page) < _PAGE_MIN or len(found) == count:
                return list(found)

    def reset_mode(self, subject: str) -> None:
        """Remove a subject's own mode, so that the registry's mode applies to it.

        Raises:
            RegistryError: The registry does not respond, or rejects the request.
        """
        tolerated = (http.client.NOT_FOUND, http.client.METHOD_NOT_ALLOWED)
        deleted = self._request("DELETE", ("mode", subject), {}, None, tolerated=tolerated)
        if deleted is None and self.find("mode", subject) == {"mode": "IMPORT"}:
            # Older registries cannot delete a mode.
            self.modify("PUT", "mode", subject, body={"mode": "READWRITE"}, force="true")

    def modify(self, method: str, *path: object, body: Any = None, **query: str) -> Any:
        """Send a request that modifies the registry.

        Raises:
            RegistryError: The registry does not respond, or rejects the request.
        """
        return self._request(method, path, query, body)

    def check_allowed(
        self, method: str, *path: object, body: Any = (), must_exist: bool = True
    ) -> None:
        """Test a permission with a request that cannot succeed, as the API has no dry run.

        Registries authorize a request before they validate it. The default body is an empty array,
        where the API requires an object.

        Raises:
            RegistryError: The registry does not respond, or forbids the request. With
                ``must_exist``, also if it does not know the path.
        """
        tolerated = _INVALID if must_exist else _INVALID + _UNKNOWN
        self._request(method, path, {}, body, tolerated=tolerated)

    def _request(
        self,
        method: str,
        path: tuple[object, ...],
        query: dict[str, str],
        body: Any,
        *,
        tolerated: tuple[int, ...] = (),
    ) -> Any:
        target = self._base + "".join(f"/{_segment(str(part))}" for part in path)
        if query:
            target += "?" + "&".join(f"{key}={value}" for key, value in query.items())
        content = None if body is None else json.dumps(body)
        status, text = self._send(method, target, content)
        if status in tolerated:
            return None
        failed = status >= http.client.MULTIPLE_CHOICES
        try:
            found = json.loads(text or b"null")
        except ValueError as error:
            if not failed:
                raise RegistryError(self.name, "does not respond as a schema registry") from error
            found = None
        if failed:
            message = found.get("message") if isinstance(found, dict) else None
            message = message or " ".join(text[:500].decode(errors="replace").split())
            problem = f"refuses {method} {target}: {status} {message}".rstrip()
            if status == http.client.NOT_FOUND and path == ("subjects",):
                problem += "; check the path in its URL"
            raise RegistryError(self.name, problem, exit_code=4 if status in {401, 403} else 1)
        return found

    def _send(self, method: str, target: str, content: str | None) -> tuple[int, bytes]:
        """Send a request; return status and body.

        Any request is retried while it is rate limited, and a read also after a transient failure.
        """
        waited_s, backoff_s = 0.0, _BACKOFF_S
        retries = _READ_RETRIES if method == "GET" else 0
        while True:
            wait_s = backoff_s
            try:
                self._connection.request(method, target, content, self._headers)
                response = self._connection.getresponse()
                status, text = response.status, response.read()
            except (OSError, http.client.HTTPException) as error:
                self._connection.close()
                if retries <= 0 or not isinstance(error, _BROKEN):
                    problem = f"does not respond: {error}"
                    raise RegistryError(self.name, problem, exit_code=3) from error
                retries -= 1
            else:
                if status in _REDIRECTS:
                    return status, f"redirects to {response.getheader('Location')}".encode()
                wait_s = max(wait_s, _retry_after_s(response.getheader("Retry-After", "")))
                if status in _UNAVAILABLE and retries > 0:
                    retries -= 1
                elif status != http.client.TOO_MANY_REQUESTS:
                    return status, text
                if waited_s + wait_s > _RATE_LIMITED_S:
                    return status, text
                self._connection.close()  # the server may close an idle connection
            time.sleep(wait_s)
            waited_s += wait_s
            backoff_s = min(2 * backoff_s, _BACKOFF_MAX_S)


def _segment(name: str) -> str:
    """Encode a name as one segment of a path, even if it is ``.`` or ``..``."""
    return "%2E" * len(name) if name in (".", "..") else quote(name, safe="")


def _retry_after_s(header: str) -> float:
    """Read a Retry-After header, which has seconds or a date; 0 if it has neither."""
    if header.strip().isdecimal():
        return float(header)
    try:
        return parsedate_to_datetime(header).timestamp() - time.time()
    except ValueError, OverflowError:
        return 0.0
