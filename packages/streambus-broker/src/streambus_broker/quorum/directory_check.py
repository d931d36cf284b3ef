"""Identify a data directory before anything is written to it, and bring it up to date.

Opening an LSM tree for writing can convert its files to the current format. The directory is
therefore validated read-only first, so that a rejected directory remains usable by the release that
wrote it.
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING

from streambus_broker.errors import StoredStateError
from streambus_broker.quorum.identity import (
    REPLACE_REMEDY,
    Format,
    check_no_records,
    load_identity,
    stored_format,
)
from streambus_storage import CorruptionError, StorageIOError, WaitTimeoutError

if TYPE_CHECKING:
    from random import Random

    from streambus_broker.config.broker import BrokerConfig
    from streambus_broker.data_directory import DataDirectory
    from streambus_broker.quorum.identity import Identity
    from streambus_broker.telemetry.logs import Logger
    from streambus_storage import LSMTree

_UNREADABLE = (CorruptionError, StorageIOError, WaitTimeoutError, OSError)


async def inspect(directory: DataDirectory, config: BrokerConfig) -> None:
    """Refuse a directory that this broker must not use, without changing it.

    Raises:
        DataDirectoryError: The directory belongs to another broker, has an unknown format, lacks
            ``meta`` or ``data``, or contains a foreign store. Also raised if all brokers must be
            stopped for the upgrade.
    """
    found = Format.NONE
    has_data = directory.has_tree("data")
    # Damage is reported when the tree is opened for writing.
    with directory.errors(), contextlib.suppress(*_UNREADABLE):
        with directory.reading("meta") as meta:
            if meta is not None:
                found = stored_format(meta, config.data_dir, config.node_id)
            if meta is not None and found == Format.SINGLE_1:
                from streambus_broker.quorum.format_1 import check_standalone  # rarely needed

                with directory.reading("data") as data:
                    check_standalone(meta, data, config)
        if found == Format.NONE:
            with directory.reading("data") as data:
                check_no_records(data, config.data_dir)
    if not directory.has_tree("meta"):
        directory.check_unused()
    if found != Format.NONE and not has_data:
        problem = "has metadata, and its records are gone (there is no tree in data/)"
        raise StoredStateError(config.data_dir, problem, REPLACE_REMEDY)
    if found == Format.MEMBER_1:
        from streambus_broker.quorum.format_1 import refuse_mixed_start

        await refuse_mixed_start(config)


def identify(
    meta: LSMTree,
    data: LSMTree,
    directory: DataDirectory,
    config: BrokerConfig,
    random: Random,
    logger: Logger,
) -> Identity:
    """Migrate the directory if it is of an earlier format, and return its identity.

    Raises:
        StoredStateError: The directory belongs to another broker, is incomplete or damaged, or has
            an unsupported format; see `load_identity`.
        StorageError: A tree cannot be read or written.
    """
    path, node_id = config.data_dir, config.node_id
    if stored_format(meta, path, node_id) == Format.SINGLE_1:
        from streambus_broker.quorum.format_1 import migrate

        migrate(meta, data, config, random)
        logger.info("start", "the data directory was migrated from format 1")
    repaired = bool(directory.damaged_files())
    return load_identity(meta, data, path, node_id, random, repaired=repaired)
