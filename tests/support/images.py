"""Builds the images with buildah, and runs them without a container engine. Needs root.

Nothing is pulled from a registry: a minimal Debian with the same Python stands in for the base
image. ``STREAMBUS_TEST_IMAGES=1`` enables the tests. With ``reuse``, they take the last build even
if the source has changed.
"""

import json
import os
import shlex
import signal
import socket
import subprocess
import tempfile
from contextlib import ExitStack, contextmanager, suppress
from functools import cache
from pathlib import Path

import psutil
import pytest

from streambus_broker.demo.cluster import local_addresses
from streambus_broker.kubernetes.documents import DATA
from streambus_broker.kubernetes.values import IMAGE_USER
from tests.support.waiting import wait_until
from tools import images

_MODE = os.environ.get("STREAMBUS_TEST_IMAGES")
PROFILE = f"{DATA}/security/admin"

needs_images = pytest.mark.skipif(not _MODE, reason="builds the images: hatch run images")


@cache
def build(name="streambus"):
    """Build ``streambus`` or ``operator`` from the working tree, and return the image's ID."""
    return images.build(name, reuse=_MODE == "reuse")


def volume(path, user=IMAGE_USER):
    """Create a folder that the container's user can write to."""
    path.mkdir(parents=True)
    os.chown(path, user, 0)
    return path


class Container:
    """An image's entry point as PID 1, with the image's user and variables; a context manager.

    Args:
        *arguments: Replace the image's CMD.
        image: The name for `build`.
        entrypoint: Replaces the image's ENTRYPOINT.
        volumes: Path in the container → folder of the host.
        env: Further variables.
        user: Replaces the image's user ID.
        network: ``none`` for only a loopback of its own, ``host``, or another container.
        aliases: Host names that resolve to the loopback address.
        read_only: Whether only the volumes are writable.
    """

    def __init__(
        self, *arguments, image="streambus", entrypoint=None, volumes=None, env=None,
        user=None, network="none", aliases=(), read_only=False,
    ):  # fmt: skip
        image_id = build(image)
        config = json.loads(images.buildah("inspect", "--type=image", image_id))["Docker"]["config"]
        self._command = [
            *(entrypoint or config["Entrypoint"]),
            *map(str, arguments or config["Cmd"] or ()),
        ]
        self._hosts = " ".join(["127.0.0.1", "localhost", socket.gethostname(), *aliases]) + "\n"
        self._variables = [*config["Env"], *(f"{key}={to}" for key, to in (env or {}).items())]
        self._user = f"{user}:0" if user else config["User"]
        self._image_id, self._health_check = image_id, config.get("Healthcheck")
        self._volumes, self._network, self._read_only = volumes or {}, network, read_only

    def __enter__(self):
        with ExitStack() as stack:
            name = images.buildah("from", "--pull-never", self._image_id)
            stack.callback(images.buildah, "rm", name)
            self.root = Path(images.buildah("mount", name))
            (self.root / "etc/hosts").write_text(self._hosts)
            self._log = stack.enter_context(tempfile.NamedTemporaryFile("ab"))
            self._process = subprocess.Popen(
                self._start_command(), stdin=subprocess.DEVNULL, stdout=self._log, stderr=self._log
            )
            stack.callback(self.stop, signal.SIGKILL)
            wait_until(lambda: (self.root / ".started").exists() or not self.is_running())
            self._cleanup = stack.pop_all()
        return self

    def __exit__(self, kind, *_):
        with self._cleanup:
            if kind:
                print(self.log()[-8000:])

    def _start_command(self):
        root, steps = str(self.root), []
        command = ["unshare", "--mount", "--pid", "--fork"]
        if self._network == "none":
            command.append("--net")
            steps.append(["ip", "link", "set", "lo", "up"])
        elif self._network != "host":
            command = ["nsenter", "--net", f"--target={self._network.init().pid}", *command]
        steps.append(["mount", "-t", "proc", "proc", f"{root}/proc"])
        for inside, outside in self._volumes.items():
            steps.append(["mount", "--mkdir", "--bind", str(outside), root + inside])
        steps.append(["mount", "-t", "tmpfs", "-o", "mode=755", "dev", f"{root}/dev"])
        steps.append(["cp", "-a", "/dev/null", "/dev/urandom", "/dev/fd", f"{root}/dev"])
        steps.append(["mount", "--mkdir", "-t", "tmpfs", "shm", f"{root}/dev/shm"])
        steps.append(["touch", f"{root}/.started"])
        if self._read_only:
            steps.append(["mount", "-o", "remount,bind,ro", root])
        steps.append(["exec", *self._inside(self._command)])
        return [*command, "sh", "-euc", "\n".join(map(shlex.join, steps))]

    def _inside(self, command):
        chroot = "chroot", f"--userspec={self._user}", str(self.root)
        return [*chroot, "/usr/bin/env", "-i", *self._variables, *command]

    def init(self):
        """The container's PID 1, as the host sees it."""
        children = self.is_running() and psutil.Process(self._process.pid).children()
        assert children, f"the container has ended:\n{self.log()}"
        return children[0]

    def is_running(self):
        return self._process.poll() is None

    def log(self):
        return Path(self._log.name).read_text(errors="replace")

    def execute(self, *command, stdin=""):
        """Run another command in the container, and return the completed process."""
        enter = "nsenter", "--mount", "--pid", "--net", f"--target={self.init().pid}"
        return subprocess.run(
            [*enter, *self._inside(command)],
            input=stdin, capture_output=True, text=True, check=False, timeout=180,
        )  # fmt: skip

    def output(self, command, stdin=""):
        """Run a shell command that must succeed, and return its stdout."""
        done = self.execute("sh", "-c", command, stdin=stdin)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def is_healthy(self):
        """Run the image's HEALTHCHECK."""
        return self.execute("sh", "-c", self._health_check["Test"][1]).returncode == 0

    def wait_until_healthy(self):
        wait_until(self.is_healthy, "the health check", pause_s=1)

    def wait(self):
        """Wait for the end of PID 1, and return its exit code."""
        return self._process.wait(180)

    def stop(self, number=signal.SIGTERM):
        """Signal PID 1, whose end also ends the other processes, and return its exit code."""
        if self.is_running():
            with suppress(psutil.NoSuchProcess):
                for each in psutil.Process(self._process.pid).children():
                    each.send_signal(number)
        return self.wait()


def run(*arguments, **options):
    """Run a `Container` that must succeed, and return its output."""
    with Container(*arguments, **options) as container:
        assert container.wait() == 0
        return container.log()


class SecuredBroker(Container):
    """A broker with TLS on the host's loopback, set up as the guide to containers says."""

    def __init__(self, folder, processes, env):
        self.address, self.http = local_addresses(2, consecutive=processes)
        volumes = {DATA: volume(folder / "volume")}
        self.profile = volumes[DATA] / "security/admin"
        self.client_environment = {
            "STREAMBUS_BROKERS": self.address,
            "STREAMBUS_PROFILE": str(self.profile),
        }
        run("security", "init", "--profile", PROFILE, volumes=volumes)
        settings = dict.fromkeys(["LISTEN", "ADVERTISE", "BROKERS"], self.address)
        settings |= {"HTTP": self.http, "PROCESSES": processes, "PROFILE": PROFILE}
        variables = {f"STREAMBUS_{key}": value for key, value in settings.items()}
        super().__init__(volumes=volumes, env=variables | env, network="host")

    def pid(self, index):
        """The host's ID of the broker process with this index, or None if it is not listening."""
        address = "127.0.0.1", int(self.address.rpartition(":")[2]) + index
        for process in self.init().children():
            with suppress(psutil.NoSuchProcess):
                if any(each.laddr == address for each in process.net_connections("tcp4")):
                    return process.pid
        return None


@contextmanager
def secured_broker(folder, processes=2, env=None):
    """Run a `SecuredBroker` with its volume in ``folder``, and wait until it is ready."""
    with SecuredBroker(folder, processes, env or {}) as broker:
        broker.wait_until_healthy()
        yield broker
