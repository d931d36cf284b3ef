"""The async administrator of transactions: its options, its methods and their docstrings."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_client._admin.transactions import (
    abort_transaction,
    describe_transaction,
    list_transactions,
)
from streambus_client._aio._driver import AsyncClient
from streambus_client._arguments import INT_64_MAX, whole_number

if TYPE_CHECKING:
    from streambus_client._admin.transactions import TransactionInfo


class AsyncTransactionAdmin(AsyncClient):
    """Inspects transactions, and aborts abandoned ones."""

    async def list_transactions(self) -> list[TransactionInfo]:
        """List all open and ending transactions, the oldest first.

        Raises:
            ClientError: a coordinator could not be reached.
        """
        return await self._run(list_transactions(self._session, self._deadline()))

    async def describe_transaction(self, transaction_id: int) -> TransactionInfo:
        """Describe a transaction that is open, or that ended within the last hour.

        Raises:
            TransactionNotFoundError: there is none with this number.
            ClientError: its coordinator could not be reached.
        """
        number = whole_number("transaction_id", transaction_id, 0, INT_64_MAX)
        return await self._run(describe_transaction(self._session, number, self._deadline()))

    async def abort_transaction(self, transaction_id: int) -> None:
        """Abort a transaction whose program does not end it: its records are never read.

        Raises:
            TransactionNotFoundError: there is none with this number.
            TransactionAbortedError: it was committed before.
            ClientError: its coordinator could not be reached.
        """
        number = whole_number("transaction_id", transaction_id, 0, INT_64_MAX)
        await self._run(abort_transaction(self._session, number, self._deadline()))
