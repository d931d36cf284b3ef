"""A real nginx that keeps all its files in one folder."""

import shutil
import socket
import subprocess
from contextlib import contextmanager

from tests.support.waiting import wait_until

NGINX = shutil.which("nginx") or shutil.which("nginx", path="/usr/sbin")
_BUFFERS = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")


@contextmanager
def nginx(folder, http_block, port):
    """Run nginx with an empty page at ``/``; ``http_block`` must listen on the loopback port."""
    (folder / "index.html").write_text("<!doctype html>")
    paths = "".join(f"{each}_temp_path {folder}/{each};" for each in _BUFFERS)
    (folder / "nginx.conf").write_text(
        f"daemon off; master_process off; pid {folder}/nginx.pid; error_log stderr; events {{}}"
        f"http {{ access_log off; root {folder}; {paths}\n{http_block} }}"
    )

    def is_listening():
        assert process.poll() is None, "nginx has exited"
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with subprocess.Popen([NGINX, "-p", folder, "-c", folder / "nginx.conf"]) as process:
        try:
            wait_until(is_listening)
            yield
        finally:
            process.kill()
