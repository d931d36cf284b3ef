"""``streambus serve`` with several processes; a single broker never imports this module."""

from __future__ import annotations

import asyncio
import gc
from functools import partial
from typing import TYPE_CHECKING, TextIO

from streambus_broker.commands.supervision import announce, notify, stop_on_signals
from streambus_broker.errors import ConfigError, DataDirectoryError
from streambus_broker.processes.cores import requested_count
from streambus_broker.processes.supervisor import Supervisor
from streambus_client.runtime.children import keep_exit_codes

if TYPE_CHECKING:
    from collections.abc import Callable

    from streambus_broker.config.broker import BrokerConfig


def supervise(config: BrokerConfig, log_stream: TextIO, reload: Callable[[], BrokerConfig]) -> bool:
    """Run the processes until a signal ends them; return whether the command should restart.

    Raises:
        BrokerError: The service cannot start or continue; see `Supervisor`.
    """
    count = requested_count(config)

    def is_reconfigured() -> bool:
        try:
            now = reload()
        except ConfigError:
            return False  # changed since the restart was accepted; the former settings still work
        return now != config or requested_count(now) != count

    try:
        supervisor = Supervisor(config, count, log_stream, is_reconfigured)
    except OSError as exc:
        problem = f"cannot be opened: {exc}"
        raise DataDirectoryError(config.data_dir, problem, "check its permissions") from exc

    async def run() -> bool:
        stop_on_signals(asyncio.get_running_loop(), supervisor.stop)
        return await supervisor.run(announce, partial(notify, "STOPPING=1"))

    keep_exit_codes()
    gc.enable()
    return asyncio.run(run())
