"""Files that the console sends to the browser."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from starlette.background import BackgroundTask
from starlette.responses import StreamingResponse

from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Mapping, Sequence

_CHUNK_BYTES = 128 * 1024


class Download(NamedTuple):
    """A file for the browser to save.

    Attributes:
        name: The file's name.
        media_type: Its content type.
        parts: Its content.
    """

    name: str
    media_type: str
    parts: Sequence[bytes]

    def response(self, headers: Mapping[str, str]) -> StreamingResponse:
        """Create the response. It is sent in chunks, because TLS encrypts on the event loop."""
        more = {
            "Content-Disposition": f'attachment; filename="{self.name}"',
            "Content-Length": str(sum(map(len, self.parts))),
        }
        parts = list(self.parts)
        free = BackgroundTask(parts.clear)  # an interrupted response ends in a reference cycle
        return StreamingResponse(_chunks(parts), 200, {**headers, **more}, self.media_type, free)


async def _chunks(parts: Sequence[bytes]) -> AsyncIterator[bytes]:
    chunk = bytearray()
    for part in parts:
        for start in range(0, len(part), _CHUNK_BYTES):
            chunk += part[start : start + _CHUNK_BYTES]
            if len(chunk) >= _CHUNK_BYTES:
                yield bytes(chunk)
                chunk.clear()
                await asyncio.sleep(0)
    yield bytes(chunk)
