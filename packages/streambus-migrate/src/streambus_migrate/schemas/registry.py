"""A schema registry with Confluent's REST API."""

from __future__ import annotations

import base64
import http.client
import json
from typing import Any
from urllib.parse import quote, unquote, urlsplit

from streambus_migrate.errors import RegistryError

_ACCEPT = "application/vnd.schemaregistry.v1+json, application/json"
_ANSWER_S = 30.0
_NOT_FOUND = 404


class Registry:
    """A client of a schema registry's REST API.

    Args:
        url: ``http://HOST:PORT`` or ``https://…``; ``USER:PASSWORD@`` before the host logs in.

    Raises:
        RegistryError: It is no such address.
    """

    def __init__(self, url: str) -> None:
        parts = urlsplit(url)
        if parts.scheme not in {"http", "https"} or not parts.hostname:
            raise RegistryError(parts.hostname or "", "is no address: write http://HOST:PORT")
        self.name = parts.netloc.rpartition("@")[2]
        self._base = parts.path.rstrip("/")
        secure = parts.scheme == "https"
        kind = http.client.HTTPSConnection if secure else http.client.HTTPConnection
        self._connection = kind(parts.hostname, parts.port, timeout=_ANSWER_S)
        self._headers = {"Accept": _ACCEPT, "Content-Type": "application/json"}
        if parts.username:
            login = f"{unquote(parts.username)}:{unquote(parts.password or '')}".encode()
            self._headers["Authorization"] = f"Basic {base64.b64encode(login).decode()}"

    def close(self) -> None:
        """Close the connection."""
        self._connection.close()

    def find(self, *path: object, **query: str) -> Any:
        """Read something; None where there is no such thing.

        Raises:
            RegistryError: The registry does not answer, or refuses.
        """
        return self._ask("GET", path, query, None, missing=True)

    def change(self, method: str, *path: object, body: Any = None, **query: str) -> Any:
        """Change something.

        Raises:
            RegistryError: The registry does not answer, or refuses.
        """
        return self._ask(method, path, query, body, missing=False)

    def _ask(
        self,
        method: str,
        path: tuple[object, ...],
        query: dict[str, str],
        body: Any,
        *,
        missing: bool,
    ) -> Any:
        target = self._base + "".join(f"/{quote(str(part), safe='')}" for part in path)
        if query:
            target += "?" + "&".join(f"{key}={value}" for key, value in query.items())
        content = None if body is None else json.dumps(body)
        try:
            self._connection.request(method, target, content, self._headers)
            answer = self._connection.getresponse()
            text = answer.read()
        except (OSError, http.client.HTTPException) as error:
            self._connection.close()
            raise RegistryError(self.name, f"does not answer: {error}", exit_code=3) from error
        if missing and answer.status == _NOT_FOUND:
            return None
        try:
            found = json.loads(text or b"null")
        except ValueError as error:
            raise RegistryError(self.name, "does not answer as a schema registry") from error
        if answer.status >= http.client.BAD_REQUEST:
            said = found.get("message", "") if isinstance(found, dict) else ""
            code = 4 if answer.status in {401, 403} else 1
            problem = f"refuses {method} {target}: {answer.status} {said}"
            raise RegistryError(self.name, problem, exit_code=code)
        return found
