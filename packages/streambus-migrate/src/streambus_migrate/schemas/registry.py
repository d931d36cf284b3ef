"""A schema registry with Confluent's REST API."""

from __future__ import annotations

import base64
import http.client
import json
import time
from typing import Any
from urllib.parse import quote, unquote, urlsplit

from streambus_migrate.errors import RegistryError

_ACCEPT = "application/vnd.schemaregistry.v1+json, application/json"
_RESPONSE_TIMEOUT_S = 30.0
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
        parts = urlsplit(url)
        if parts.scheme not in {"http", "https"} or not parts.hostname:
            raise RegistryError(parts.hostname or "", "is not a valid URL: use http://HOST:PORT")
        self.name = parts.netloc.rpartition("@")[2]
        self._base = parts.path.rstrip("/")
        secure = parts.scheme == "https"
        kind = http.client.HTTPSConnection if secure else http.client.HTTPConnection
        self._connection = kind(parts.hostname, parts.port, timeout=_RESPONSE_TIMEOUT_S)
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

    def _request(
        self,
        method: str,
        path: tuple[object, ...],
        query: dict[str, str],
        body: Any,
        *,
        tolerated: tuple[int, ...] = (),
    ) -> Any:
        target = self._base + "".join(f"/{quote(str(part), safe='')}" for part in path)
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
            message = found.get("message", "") if isinstance(found, dict) else ""
            problem = f"refuses {method} {target}: {status} {message}".rstrip()
            if status == http.client.NOT_FOUND and path == ("subjects",):
                problem += "; check the path in its URL"
            raise RegistryError(self.name, problem, exit_code=4 if status in {401, 403} else 1)
        return found

    def _send(self, method: str, target: str, content: str | None) -> tuple[int, bytes]:
        """Send a request, and retry it while it is rate limited; return status and body."""
        waited_s, backoff_s = 0.0, _BACKOFF_S
        while True:
            try:
                self._connection.request(method, target, content, self._headers)
                response = self._connection.getresponse()
                text = response.read()
            except (OSError, http.client.HTTPException) as error:
                self._connection.close()
                raise RegistryError(self.name, f"does not respond: {error}", exit_code=3) from error
            if response.status != http.client.TOO_MANY_REQUESTS:
                return response.status, text
            retry_after = response.getheader("Retry-After", "").strip()
            wait_s = max(backoff_s, float(retry_after) if retry_after.isdecimal() else 0.0)
            waited_s += wait_s
            if waited_s > _RATE_LIMITED_S:
                return response.status, text
            self._connection.close()  # the server may close an idle connection
            time.sleep(wait_s)
            backoff_s = min(2 * backoff_s, _BACKOFF_MAX_S)
