"""etcd, API server, controller manager and scheduler, in a private network."""

from __future__ import annotations

import ctypes
import json
import os
import secrets
import ssl
import subprocess
import urllib.error
import urllib.request
from typing import TYPE_CHECKING, Any

from streambus_broker.security.authority import Authority, write_files
from tests.repository.conftest import ROOT
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from collections.abc import Callable
    from contextlib import ExitStack
    from pathlib import Path

SUBNET = "10.77.0"
HOST, PORT = f"{SUBNET}.1", 443
BRIDGE = "pods"
NAMESPACE = "default"
CORE = f"/api/v1/namespaces/{NAMESPACE}"
WAIT_S_MAX = 600.0
_CLONE_NEWNS, _CLONE_NEWNET = 0x20000, 0x40000000
_CONTROLLERS = (
    "statefulset,deployment,replicaset,disruption,endpointslice,garbagecollector,serviceaccount,"
    "persistentvolume-binder,pvc-protection,root-ca-cert-publisher"
)


def eventually(holds: Callable[[], object], what: str) -> None:
    """Wait for a condition, and leave the API server time for its work."""
    wait_until(holds, what, WAIT_S_MAX, pause_s=0.5)


def isolate(hosts: Path) -> None:
    """Move this thread permanently into new network and mount namespaces."""
    if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_NEWNS | _CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "namespaces need root")
    hosts.write_text("127.0.0.1 localhost\n")
    script = f"""
        mount --make-rprivate /
        mount -t tmpfs run /run
        mount --bind {hosts} /etc/hosts
        ip link set lo up
        ip link add name {BRIDGE} address 02:00:00:00:00:01 type bridge
        ip address add {HOST}/24 dev {BRIDGE}
        ip link set {BRIDGE} up
    """
    subprocess.run(["sh", "-euc", script], check=True)


class ControlPlane:
    """The running programs, which end with ``stack``. Their logs are in ``folder``."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self.folder, self._stack, self._token = folder, stack, secrets.token_hex()
        self._environment = {
            "PATH": os.environ["PATH"], "HOME": str(folder), "KUBECONFIG": str(folder / "config"),
        }  # fmt: skip
        self._write_credentials()
        context = ssl.create_default_context(cafile=folder / "ca.crt")
        self._web = urllib.request.build_opener(
            urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context)
        )
        self._start("etcd --data-dir etcd --unsafe-no-fsync")
        self._start(
            f"kube-apiserver --etcd-servers http://127.0.0.1:2379 --bind-address {HOST}"
            f" --advertise-address {HOST} --service-cluster-ip-range 10.78.0.0/24"
            " --tls-cert-file api.crt --tls-private-key-file api.key --token-auth-file tokens"
            " --authorization-mode RBAC --service-account-issuer https://kubernetes.default.svc"
            " --service-account-key-file api.crt --service-account-signing-key-file api.key"
            f" --secure-port {PORT} --disable-admission-plugins TaintNodesByCondition"
            " --feature-gates PodTopologyLabelsAdmission=true"
        )
        eventually(lambda: self._has("/readyz"), "the API server")
        flags = "--kubeconfig config --leader-elect=false --secure-port 0"
        self._start(f"kube-scheduler {flags}")
        self._start(
            f"kube-controller-manager {flags} --root-ca-file ca.crt --controllers {_CONTROLLERS}"
        )
        eventually(lambda: self._has(f"{CORE}/serviceaccounts/default"), "controllers")
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        self.call("PATCH", CORE, {"metadata": {"labels": labels}})

    def call(self, method: str, path: str, body: Any = None) -> Any:
        """Send a request as the administrator; a refusal raises ``OSError``."""
        media = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": media}
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(
            f"https://{HOST}:{PORT}{path}", data, headers, method=method
        )
        try:
            with self._web.open(request, timeout=60) as answer:
                return json.load(answer) if path.startswith("/api") else None
        except urllib.error.HTTPError as error:
            with error:
                raise OSError(f"{method} {path}: {error.read().decode()}") from None

    def items(self, path: str) -> dict[str, Any]:
        """List objects, by name."""
        return {each["metadata"]["name"]: each for each in self.call("GET", path)["items"]}

    def run(self, script: str, folder: Path = ROOT) -> str:
        """Run a user's commands, and return what they print."""
        done = subprocess.run(
            ["sh", "-euc", script], cwd=folder, env=self._environment, capture_output=True,
            text=True, check=False,
        )  # fmt: skip
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def _has(self, path: str) -> bool:
        try:
            self.call("GET", path)
        except OSError:
            return False
        return True

    def _start(self, command: str) -> None:
        words = command.split()
        with open(self.folder / f"{words[0]}.log", "wb") as log:
            process = subprocess.Popen(
                words, cwd=self.folder, env=self._environment, stdout=log, stderr=log
            )
        self._stack.enter_context(process)
        self._stack.callback(process.kill)

    def _write_credentials(self) -> None:
        authority = Authority.create()
        certificate, key = authority.issue("broker", "1", [HOST, "kubernetes.default.svc"])
        server = {"server": f"https://{HOST}:{PORT}", "certificate-authority": "ca.crt"}
        config = {
            "current-context": "test",
            "clusters": [{"name": "test", "cluster": server}],
            "users": [{"name": "test", "user": {"token": self._token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        }
        files = {
            "ca.crt": authority.trusted,
            "api.crt": certificate,
            "api.key": key,
            "tokens": f"{self._token},test,test,system:masters\n".encode(),
            "config": json.dumps(config).encode(),
        }
        write_files(self.folder, files)
