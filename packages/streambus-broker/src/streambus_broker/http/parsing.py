"""HTTP/1.1 by uvicorn's fast parser (httptools), with the limits that it lacks.

With uvicorn's other parser, h11, HTTP parsing takes a seventh of the time needed to register a new
schema. But with httptools, uvicorn buffers headers and pipelined requests without a limit
(Kludex/uvicorn#1684). It also drops the body of a request with ``Upgrade: h2c``, as Java sends it
(#2722).

Rules:

- The parser gets no byte of a request before the previous request is answered.
- So the parser is fed in pieces that never pass the end of a request. A request ends after its
  ``Content-Length``, or with a blank line (RFC 9112, sections 6.3 and 7.1).
- The socket is not read while more than 64 KiB wait for the parser, or for the request's handler.
- An upgrade is declined: the request is parsed again without that header.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from httptools import HttpParserError, HttpParserUpgrade, HttpRequestParser
from uvicorn.protocols.http.flow_control import HIGH_WATER_LIMIT, FlowControl
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Sequence

    from uvicorn.protocols.http.httptools_impl import RequestResponseCycle

HEAD_BYTES_MAX = 64 * 1024
"""The size limit for a request line with its headers, for a chunk header, and for trailers."""
_HEADERS_MAX = 1000
"""Checked between feeds: a parsed header can take twenty times its size in memory."""
_FEEDS_MAX, _FEED_BYTES_MAX = 16, 4096
"""Limits per event loop iteration, so that blank lines or tiny chunks cannot block the loop."""
_BLANK_LINE = b"\r\n\r\n"
_OVERLAP_BYTES = len(_BLANK_LINE) - 1


class _HeadError(Exception):
    """A request head that parses but is rejected; the message never quotes the request."""


class _Flow(FlowControl):
    """Flow control that keeps reading paused while too many bytes wait for the parser."""

    def __init__(self, transport: asyncio.Transport) -> None:
        super().__init__(transport)
        self.unparsed = bytearray()

    def resume_reading(self) -> None:
        if self.read_paused and len(self.unparsed) <= HIGH_WATER_LIMIT:
            super().resume_reading()


class BoundedProtocol(HttpToolsProtocol):
    """An HTTP/1.1 connection that parses one request at a time, in bounded memory."""

    flow: _Flow
    _is_deferred = False  # parsing resumes in the next iteration of the event loop
    _is_in_body = False
    _body_left_bytes = 0  # of a body with a Content-Length
    _framing_bytes = 0  # parsed since the last request or the last byte of a body
    _overlap = b""  # the last parsed bytes, in which a blank line may have begun

    @property
    def is_idle(self) -> bool:
        """Whether no request is being answered."""
        cycle: RequestResponseCycle | None = self.cycle
        return cycle is None or cycle.response_complete

    @property
    def awaits_body(self) -> bool:
        """Whether a part of the current request's body has yet to arrive."""
        return self._is_in_body

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]  # as uvicorn's
        """Install custom flow control and a new parser.

        The parser that uvicorn creates ignores data after a ``Connection: close`` request.
        """
        super().connection_made(transport)
        self.flow = _Flow(transport)
        self.parser = HttpRequestParser(self)

    def data_received(self, data: bytes | memoryview) -> None:
        """Parse up to the end of the current request, and keep the rest."""
        if self._is_in_body and self.is_idle:  # many clients read only after sending the body
            self._unset_keepalive_if_required()
            self.timeout_keep_alive_task = self.loop.call_later(
                self.timeout_keep_alive, self.timeout_keep_alive_handler
            )
        self.flow.unparsed += data
        self._process_buffer()

    def on_response_complete(self) -> None:
        """Continue with the next request, if it has arrived."""
        super().on_response_complete()
        if self.flow.unparsed:
            self._process_buffer()

    def _process_buffer(self) -> None:
        """Parse buffered data, and pause reading if too much remains."""
        if not self._is_deferred:
            self._parse()
        if self.transport.is_closing():
            return
        body_bytes = 0 if self.is_idle else len(self.cycle.body)
        if max(len(self.flow.unparsed), body_bytes) > HIGH_WATER_LIMIT:
            self.flow.pause_reading()
        else:
            self.flow.resume_reading()

    def _resume_parsing(self) -> None:
        self._is_deferred = False
        self._process_buffer()

    def _parse(self) -> None:
        for _ in range(_FEEDS_MAX):
            is_responding = not (self._is_in_body or self.is_idle)
            if is_responding or not self.flow.unparsed or self.transport.is_closing():
                return
            self._feed_parser()
        self._is_deferred = True
        self.loop.call_soon(self._resume_parsing)

    def _feed_parser(self) -> None:
        if self._framing_bytes >= HEAD_BYTES_MAX:
            self._refuse(f"its headers have more than {HEAD_BYTES_MAX:,} bytes")
            return
        if len(self.headers or ()) > _HEADERS_MAX:
            self._refuse(f"it has more than {_HEADERS_MAX:,} headers")
            return
        try:
            self.parser.feed_data(self._take_request_bytes())
        except HttpParserUpgrade:
            self.flow.unparsed[:0] = self._head_without_upgrade()
            self.parser = HttpRequestParser(self)
        except HttpParserError as error:
            cause = error.__context__  # other errors of callbacks may quote a password in the URL
            self._refuse(str(cause if isinstance(cause, _HeadError) else error))

    def _take_request_bytes(self) -> bytearray:
        """Take the next bytes that certainly belong to the current request."""
        unparsed = self.flow.unparsed
        size = self._body_left_bytes
        if not size:
            room = min(HEAD_BYTES_MAX - self._framing_bytes, _FEED_BYTES_MAX)
            size = _to_blank_line(self._overlap, unparsed, room)
            self._overlap = (self._overlap + unparsed[:size])[-_OVERLAP_BYTES:]
            self._framing_bytes += size
        piece = unparsed[:size]
        del unparsed[:size]
        return piece

    def _head_without_upgrade(self) -> bytes:
        version = self.parser.get_http_version().encode()
        lines = [b"%b %b HTTP/%b" % (self.parser.get_method(), self.url, version)]
        lines += [b"%b: %b" % each for each in self.headers if each[0] != b"upgrade"]
        return b"\r\n".join(lines) + _BLANK_LINE

    def _refuse(self, problem: str) -> None:
        """Send a 400 unless the request already has a response; close the connection."""
        message = f"Invalid HTTP request: {problem}"
        self.logger.warning(message)
        if self._is_in_body and self.cycle.response_started:
            self.transport.close()
        else:
            self.send_400_response(message)

    # --- the parser's callbacks; an exception in one refuses the request -------------------------

    def on_message_begin(self) -> None:
        """Stop the timer that closes an idle connection."""
        self._unset_keepalive_if_required()
        super().on_message_begin()

    def on_headers_complete(self) -> None:
        """Check the head, and start to serve the request."""
        version = self.parser.get_http_version()
        if version not in ("1.0", "1.1") or self.parser.get_method() == b"CONNECT":
            raise _HeadError("this port speaks HTTP/1.1, and is not a proxy")
        if self.parser.should_upgrade():
            return
        self._body_left_bytes = _check_headers(self.headers, version)
        super().on_headers_complete()
        self._is_in_body, self._framing_bytes = True, 0
        self.headers = []  # trailers must not join the request's headers
        if version == "1.0":
            _respond_as_1_0(self.cycle)

    def on_body(self, body: bytes) -> None:
        """Hand a part of the body to the request."""
        self._framing_bytes = 0
        self._body_left_bytes = max(self._body_left_bytes - len(body), 0)
        super().on_body(body)

    def on_message_complete(self) -> None:
        """End the request's body."""
        self._framing_bytes = 0
        if self._is_in_body:
            self._is_in_body = False
            self.cycle.keep_alive &= self.parser.should_keep_alive()
            super().on_message_complete()


def _check_headers(headers: Sequence[tuple[bytes, bytes]], version: str) -> int:
    """Return the ``Content-Length``; 0 without one.

    Raises:
        _HeadError: A proxy could understand the headers differently.
    """
    hosts, size_bytes = 0, 0
    for name, value in headers:
        if name == b"host":
            hosts += 1
        elif name == b"content-length":
            size_bytes = int(value)
        elif name == b"transfer-encoding" and value.strip().lower() != b"chunked":
            raise _HeadError("the only supported Transfer-Encoding is chunked")
    if hosts > 1 or (not hosts and version == "1.1"):
        raise _HeadError("it needs exactly one Host header")
    return size_bytes


def _to_blank_line(overlap: bytes, data: bytearray, bytes_max: int) -> int:
    """Count the bytes of ``data`` up to the end of the first blank line.

    The blank line may begin in ``overlap``, the last bytes of the preceding data.
    """
    start = (overlap + data[:_OVERLAP_BYTES]).find(_BLANK_LINE)
    if start >= 0:
        return min(start - len(overlap) + len(_BLANK_LINE), bytes_max)
    start = data.find(_BLANK_LINE, 0, bytes_max)
    return min(len(data), bytes_max) if start < 0 else start + len(_BLANK_LINE)


def _respond_as_1_0(cycle: RequestResponseCycle) -> None:
    """Disable chunked encoding and ``100 Continue`` for an HTTP/1.0 client, such as nginx."""
    cycle.waiting_for_100_continue = False
    send, cycle.chunked_encoding = cycle.send, False

    async def send_plain(message: Any) -> None:
        cycle.expected_content_length = len(message.get("body", b""))
        await send(message)

    cycle.send = send_plain  # type: ignore[method-assign]  # uvicorn has no setting for this
