"""The least that a registry does for a new schema: the baseline of ``bench schemas``.

It has the broker's HTTP server and its process that parses schemas. It appends the schema to a
file, and syncs that in a thread. It has no Raft, no subjects, no ids and no checks of its own.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import socket
import sys
from typing import TYPE_CHECKING

import uvicorn
import uvloop

from streambus_broker.schemas.worker_client import WorkerClient

if TYPE_CHECKING:
    from starlette.types import Receive, Scope, Send


class BareRegistry:
    """Parses and stores the schema of each request; ``file`` is an open descriptor."""

    def __init__(self, judge: WorkerClient, file: int) -> None:
        self._judge = judge
        self._file = file

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve one request."""
        body, has_more = b"", True
        while has_more:
            message = await receive()
            body, has_more = body + message.get("body", b""), message.get("more_body", False)
        if scope["method"] == "POST":
            sent = json.loads(body)
            kind = sent["schemaType"]
            await self._judge.run_task([kind], "read", kind, (sent["schema"], ()))
            os.write(self._file, body)
            sync = getattr(os, "fdatasync", os.fsync)
            await asyncio.get_running_loop().run_in_executor(None, sync, self._file)
        headers = [(b"content-length", b"2")]
        await send({"type": "http.response.start", "status": 200, "headers": headers})
        await send({"type": "http.response.body", "body": b"{}"})


async def serve(directory: str) -> None:
    """Print the address as a broker does, and serve until the process is ended."""
    file = os.open(os.path.join(directory, "schemas"), os.O_WRONLY | os.O_CREAT)
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        contextlib.closing(WorkerClient()) as judge,
    ):
        print(f"listening on 127.0.0.1:{listener.getsockname()[1]}", flush=True)
        config = uvicorn.Config(
            BareRegistry(judge, file),
            http="httptools",
            ws="none",
            lifespan="off",
            log_config=None,
            access_log=False,
            proxy_headers=False,
            server_header=False,
        )
        await uvicorn.Server(config).serve([listener])


if __name__ == "__main__":
    uvloop.run(serve(sys.argv[1]))
