"""Whether the broker's storage accepts writes: the last failure, and the error for clients."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_protocol import ErrorCode
from streambus_storage import CorruptionError, DiskFullError, TreeFailedError, WriteStallError

if TYPE_CHECKING:
    from collections.abc import Callable

    from streambus_broker.telemetry.logs import Logger
    from streambus_storage import StorageError


class StorageState:
    """Tracks storage failures and turns them into error codes.

    Args:
        logger: Logs the first failure of each kind.
        damaged: Called when corruption is found. Returns whether the scrubber will repair it.
        wake_all: Wakes the background jobs after a failure.

    Attributes:
        error: The last error of a write; None once a test write has shown that writes work again.
        error_count: Writes and reads that storage refused.
    """

    def __init__(
        self,
        logger: Logger,
        damaged: Callable[[StorageError], bool],
        wake_all: Callable[[], None],
    ) -> None:
        self.error: StorageError | None = None
        self.error_count = 0
        self.on_corruption = damaged
        self._wake_up = wake_all
        self._logger = logger

    @property
    def is_final(self) -> bool:
        """Whether only a restart can make writes work again."""
        return isinstance(self.error, TreeFailedError)

    def record_failure(self, operation: str, error: StorageError) -> tuple[ErrorCode, str]:
        """Record a failure; return the error code and message for the client."""
        self.error_count += 1
        code = storage_code(error)
        if isinstance(error, CorruptionError) and self.on_corruption(error):
            return code, str(error)  # one table is corrupt: writes and other reads continue
        if code == ErrorCode.TOO_BUSY:  # flush or compaction is behind: nothing is broken
            return code, str(error)
        if self.error is None or type(self.error) is not type(error):
            self._logger.error(operation, "storage failed", category="storage", error=str(error))
        if not self.is_final:  # never overwrite a fatal error, which the operator has to fix
            self.error = error
        self._wake_up()
        return code, str(error)

    def record_recovery(self) -> None:
        """Note that a trial write succeeded after failures."""
        if self.error is not None:
            self._logger.info("append", "storage works again", after=str(self.error))
            self.error = None


def storage_code(error: Exception) -> ErrorCode:
    """Choose the wire's error code for a storage error."""
    if isinstance(error, DiskFullError):
        return ErrorCode.STORAGE_FULL
    if isinstance(error, WriteStallError):
        return ErrorCode.TOO_BUSY
    return ErrorCode.STORAGE_FAILED
