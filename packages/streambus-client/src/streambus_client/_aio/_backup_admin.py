"""The async administrator of backups: its options, its methods and their docstrings."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_client._admin.backup import alter_backup, restore_metadata
from streambus_client._aio._driver import AsyncClient

if TYPE_CHECKING:
    from streambus_client._admin.backup import BackupStatus


class AsyncBackupAdmin(AsyncClient):
    """Controls a cluster's backup, and restores a backup into an empty cluster."""

    async def backup_status(self) -> BackupStatus:
        """Report the backup's location and progress.

        Raises:
            NotAllowedError: the caller may not operate the cluster.
            BrokerUnreachableError: no controller answered in time.
        """
        return await self._run(
            alter_backup(self._session, "status", "", None, None, self._deadline())
        )

    async def start_backup(
        self, url: str, *, keep_ms: int | None = None, throttle_bytes_per_s: int | None = None
    ) -> BackupStatus:
        """Make the brokers save all committed records continuously.

        Args:
            url: a folder that all brokers share, ``s3://BUCKET/PREFIX``, ``gs://…`` or ``az://…``.
            keep_ms: how far back one has to be able to restore; None for to the beginning.
            throttle_bytes_per_s: each broker's limit, in bytes per second; None for no limit.

        Raises:
            BrokerError: nothing can be written there, or another cluster does.
            NotAllowedError: the caller may not operate the cluster.
            BrokerUnreachableError: no controller answered in time.
        """
        operation = alter_backup(
            self._session, "start", url, keep_ms, throttle_bytes_per_s, self._deadline()
        )
        return await self._run(operation)

    async def stop_backup(self) -> BackupStatus:
        """Stop the backup; the saved data stays in place.

        Raises:
            NotAllowedError: the caller may not operate the cluster.
            BrokerUnreachableError: no controller answered in time.
        """
        return await self._run(
            alter_backup(self._session, "stop", "", None, None, self._deadline())
        )

    async def begin_restore(self, metadata: bytes) -> None:
        """Restore saved metadata into an empty cluster; ``Importer`` then brings the records.

        Its topics accept only imports until ``end_restore``. A call that was cut off may be
        repeated.

        Args:
            metadata: the metadata stored in the backup.

        Raises:
            BrokerError: this cluster has had topics of its own.
            NotAllowedError: the caller is no administrator.
            BrokerUnreachableError: no controller answered in time.
        """
        await self._run(restore_metadata(self._session, "begin", metadata, self._deadline()))

    async def end_restore(self, metadata: bytes) -> None:
        """Open the restored topics for everybody.

        Args:
            metadata: the metadata that was passed to ``begin_restore``.

        Raises:
            NotAllowedError: the caller is no administrator.
            BrokerUnreachableError: no controller answered in time.
        """
        await self._run(restore_metadata(self._session, "end", metadata, self._deadline()))
