"""At startup a broker imports only the modules that its first clients need."""

from __future__ import annotations

import subprocess
import sys
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pathlib import Path

LATER = {
    "cryptography",
    "decimal",
    "httptools",
    "opentelemetry",
    "pathlib",
    "prometheus_client",
    "rich",
    "starlette",
    "statistics",
    "streambus_broker.http.app",
    "streambus_broker.kafka.connection",
    "streambus_broker.remote",
    "streambus_broker.tiering.service",
    "streambus_client._aio",  # of the client, only its errors and input readers are needed
    "streambus_client._blocking",
    "streambus_client._options",
    "streambus_raft._storage.file",
    "streambus_raft._transport.tcp",
    "streambus_storage._api.aio",
    "streambus_storage._maintenance.destroy",
    "streambus_storage._api.ttl",
    "streambus_storage._engine.secondary",
    "streambus_storage._maintenance.repair",
    "streambus_storage._maintenance.stats",
    "streambus_storage._maintenance.verify",
    "typer",
    "urllib.parse",
    "uvicorn",
}
PROGRAM = """
import asyncio, sys
unavoidable = set(sys.modules)  # in Python 3.15, asyncio imports pathlib
from streambus_broker import Broker, BrokerConfig

async def main():
    config = BrokerConfig(data_dir=sys.argv[1], listen="127.0.0.1:0", http="127.0.0.1:0")
    async with Broker(config) as broker:
        print(*set(sys.modules) - unavoidable)

asyncio.run(main())
"""


def test_single_broker_defers_unneeded_imports(tmp_path: Path) -> None:
    command = [sys.executable, "-c", PROGRAM, str(tmp_path)]
    result = subprocess.run(command, capture_output=True, text=True, check=True)
    loaded = set(result.stdout.split())
    assert "streambus_broker.broker" in loaded
    assert not loaded & LATER, "import these where they are used, not at the head of a module"
