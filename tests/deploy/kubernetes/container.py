"""A pod's container as a process, with its own address, user, volumes and read-only root."""

from __future__ import annotations

import http.client
import os
import ssl
import subprocess
import sys
import time
from contextlib import closing
from typing import TYPE_CHECKING, Any

from streambus_broker.kubernetes.values import IMAGE_USER
from tests.deploy.kubernetes.control_plane import BRIDGE, HOST, PORT, SUBNET
from tests.repository.conftest import ROOT

if TYPE_CHECKING:
    from pathlib import Path

_SYSTEM = (
    "/usr", "/bin", "/lib", "/lib64", "/dev", "/proc", "/etc/ssl",
    sys.base_prefix, sys.prefix, ROOT,
)  # fmt: skip
"""The folders of this machine that every image has."""
_ENTRYPOINT = ["streambus"]
_BACKOFF_S = 10.0


def fields_of(pod: Any) -> dict[str, str]:
    """The values of the downward API, by their ``fieldPath``."""
    metadata = pod["metadata"]
    fields = {"metadata.name": metadata["name"]}
    for kind in ("labels", "annotations"):
        for key, value in metadata.get(kind, {}).items():
            fields[f"metadata.{kind}['{key}']"] = value
    return fields


class Container:
    """The only container of a pod.

    Args:
        pod: The pod, as the API server has it.
        number: The last byte of its address.
        folder: Takes its root and its log.
        volumes: The folder of each volume, by name.
        installation: The Python environment that stands for the image's.
    """

    def __init__(
        self, pod: Any, number: int, folder: Path, volumes: dict[str, Path], installation: Path
    ) -> None:
        self._installation = installation
        self.address = f"{SUBNET}.{number}"
        self._pod, self._folder, self._volumes = pod, folder, volumes
        (self._spec,) = pod["spec"]["containers"]
        self._network = name = f"pod{number}"
        script = f"""
            ip netns add {name}
            ip link add name {name} type veth peer name eth0 netns {name}
            ip link set {name} master {BRIDGE} up
            ip -n {name} address add {self.address}/24 dev eth0
            ip -n {name} link set eth0 up
            ip -n {name} link set lo up
        """
        subprocess.run(["sh", "-euc", script], check=True)
        self._stopping: subprocess.Popen[bytes] | None = None
        self.process: subprocess.Popen[bytes]
        self._started: bool
        self._alive_s: float
        self._start()

    def look(self) -> tuple[bool, bool]:
        """Restart the process if it has ended; tell whether it runs, and whether it is ready."""
        if self.process.poll() is not None:
            if time.monotonic() > self._alive_s + _BACKOFF_S:
                self._start()
            return False, False
        self._alive_s = time.monotonic()
        self._started = self._started or self.probe("startupProbe")
        return True, self._started and self.probe("readinessProbe")

    def stop(self) -> bool:
        """Run the preStop hook, then send SIGTERM; tell whether the process has ended."""
        if self.process.poll() is not None:
            return True
        if self._stopping is None:
            hook = self._spec.get("lifecycle", {}).get("preStop", {}).get("exec", {})
            script = f'"$@"; kill {self.process.pid}'
            self._stopping = self.execute(["sh", "-c", script, "sh", *hook.get("command", ())])
        return False

    def remove(self) -> None:
        """Kill the processes, and give the address up."""
        for process in filter(None, (self._stopping, self.process)):
            process.kill()
            process.wait()
        subprocess.run(["ip", "netns", "delete", self._network], check=True)

    def probe(self, probe: str) -> bool:
        """Send one of the container's probes; a probe that it lacks passes."""
        if probe not in self._spec:
            return True
        asked, timeout_s = self._spec[probe]["httpGet"], self._spec[probe]["timeoutSeconds"]
        port = {each["name"]: each["containerPort"] for each in self._spec["ports"]}[asked["port"]]
        web = http.client.HTTPConnection(self.address, port, timeout=timeout_s)
        if asked["scheme"] == "HTTPS":  # the kubelet does not check the certificate
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
            web = http.client.HTTPSConnection(
                self.address, port, timeout=timeout_s, context=context
            )
        try:
            with closing(web):
                web.request("GET", asked["path"])
                return web.getresponse().status == 200
        except OSError, http.client.HTTPException:
            return False

    def execute(self, command: list[str]) -> subprocess.Popen[bytes]:
        """Start a command inside the container."""
        with open(self._folder / "log", "ab") as log:
            return subprocess.Popen(
                self._inside(command), env=self._environment(), stdout=log, stderr=log
            )

    def output(self, command: list[str]) -> str:
        """Run a command inside the container, which must succeed, and return what it prints."""
        done = subprocess.run(
            self._inside(command),
            env=self._environment(),
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )
        assert done.returncode == 0, f"{command}: {done.stdout}"
        return done.stdout

    def _inside(self, command: list[str]) -> list[str]:
        image = dict.fromkeys(map(str, (*_SYSTEM, self._installation)))
        working_folder = self._spec.get("workingDir", "/")
        root = self._folder / "root"
        user = self._pod["spec"]["securityContext"].get("runAsUser", IMAGE_USER)
        mounts = [
            *(
                (self._volumes[each["name"]], each["mountPath"], "rw")
                for each in self._spec["volumeMounts"]
            ),
            *((path, path, "ro") for path in image if os.path.exists(path)),
        ]
        script = [
            f"mount --mkdir -t tmpfs -o mode=755 root {root}",
            *(f"mount --mkdir --bind -o {mode} {path} {root}{at}" for path, at, mode in mounts),
            f"echo streambus:x:{user}:{user}::/nowhere:/bin/sh > {root}/etc/passwd",
            f"touch {root}/etc/hosts",
            f"mount --bind /etc/hosts {root}/etc/hosts",
            f"mount -o remount,ro {root}",
            f'exec chroot --userspec {user}:{user} {root} env -C {working_folder} "$@"',
        ]
        inside = ["ip", "netns", "exec", self._network, "sh", "-euc", "\n".join(script), "sh"]
        return [*inside, *command]

    def _start(self) -> None:
        self._started, self._alive_s = False, time.monotonic()
        command = self._spec.get("command", _ENTRYPOINT)
        self.process = self.execute([*command, *self._spec.get("args", ())])

    def _environment(self) -> dict[str, str]:
        fields = fields_of(self._pod)
        variables = {
            "PATH": f"{self._installation}/bin:/usr/bin:/usr/sbin:/bin",
            "KUBERNETES_SERVICE_HOST": HOST,
            "KUBERNETES_SERVICE_PORT": str(PORT),
        }
        for each in self._spec.get("env", ()):
            path = each.get("valueFrom", {}).get("fieldRef", {}).get("fieldPath")
            variables[each["name"]] = each.get("value", fields.get(path, ""))
        return variables
