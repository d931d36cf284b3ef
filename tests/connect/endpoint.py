"""A webhook receiver on loopback."""

import contextlib
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import SimpleNamespace


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    timeout = 60

    def handle(self):
        with contextlib.suppress(OSError):
            super().handle()

    def do_POST(self):
        size = int(self.headers["content-length"])
        if size > 2**20:
            self.send_error(413)
            return
        if len(body := self.rfile.read(size)) < size:
            return
        request = SimpleNamespace(
            method=self.command, path=self.path, headers=dict(self.headers), body=body,
            at=time.monotonic(), port=self.client_address[1], status=None, output=self.wfile,
        )  # fmt: skip
        self.server.requests.append(request)
        if not (response := self.server.respond(request)):
            self.close_connection = True
            return
        if isinstance(response, int):
            response = response, {}, b""
        request.status, headers, content = response
        self.send_response_only(request.status)
        for name, value in {"content-length": len(content), **headers}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(content)

    def do_PUT(self):
        self.do_POST()


class Endpoint(ThreadingHTTPServer):
    """`respond(request)` returns a status, or (status, headers, body), or None to hang up."""

    request_queue_size = 64

    def __init__(self, tls=None):
        super().__init__(("127.0.0.1", 0), _Handler)
        if tls:
            self.socket = tls.wrap_socket(self.socket, True, do_handshake_on_connect=False)
        self.url = f"{'https' if tls else 'http'}://127.0.0.1:{self.server_port}/hook"
        self.requests = []
        self.respond = lambda _: 200
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()

    def accepted(self):
        return [each.body for each in self.requests if each.status == 200]

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()
