"""The async administrator of schemas: its options, its methods and their docstrings."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Literal

from streambus_client._admin.schemas import ask_schemas
from streambus_client._aio._driver import AsyncClient

if TYPE_CHECKING:
    from collections.abc import Mapping


class AsyncSchemaAdmin(AsyncClient):
    """Talks to the cluster's schema registry."""

    async def schema_registry(
        self,
        method: Literal["GET", "POST", "PUT", "DELETE"],
        path: str,
        body: Mapping[str, Any] | None = None,
    ) -> Any:
        """Make a call of the schema registry's REST API, over this client's own connection.

        So neither the address of the HTTP port nor another login is needed. Serializers of
        Confluent's clients take ``http://HOST:PORT`` instead, that port's address.

        Args:
            method: the HTTP method.
            path: such as ``/subjects/orders-value/versions/latest``.
            body: a JSON object.

        Returns:
            The JSON of the answer.

        Raises:
            SchemaNotFoundError: there is no such schema, subject or version.
            IncompatibleSchemaError: a schema does not fit the earlier ones.
            SchemaRegistryError: the registry refuses the request for another reason.
            NotAllowedError: the caller may not do this with the subject.
            BrokerUnreachableError: no broker answered in time.
        """
        return await self._run(ask_schemas(self._session, method, path, body, self._deadline()))
