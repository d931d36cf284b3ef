"""Three nodes in three zones: runs the scheduled pods, provides volumes, and resolves services."""

from __future__ import annotations

import itertools
import os
import subprocess
import sys
import threading
from pathlib import Path
from typing import Any

from streambus_operator.access import files_of
from tests.deploy.kubernetes.container import Container, fields_of
from tests.deploy.kubernetes.control_plane import CORE, HOST, NAMESPACE, ControlPlane

MISSING_IMAGE = "streambus:missing"
"""The only image that cannot be pulled."""
VOLUMES = "/api/v1/persistentvolumes"
CLAIMS = f"{CORE}/persistentvolumeclaims"
SLICES = f"/apis/discovery.k8s.io/v1/namespaces/{NAMESPACE}/endpointslices"
_HOSTS_BYTES = 4096


def _mount(folder: Path, claim: Any, options: str) -> None:
    """Give a folder a file system of the claim's size, so that it can fill."""
    from lightkube.utils.quantity import parse_quantity  # only the environment `kubernetes` has it

    size = int(parse_quantity(claim["spec"]["resources"]["requests"]["storage"]))
    command = ["mount", "-t", "tmpfs", "-o", f"{options},size={size}", "volume", str(folder)]
    subprocess.run(command, check=True)


class Nodes:
    """A thread that looks at the API server each second, until `close`.

    Attributes:
        containers: The running containers, by the name of their pod.
        images: The Python environment of an image. Every other name stands for this checkout.
    """

    def __init__(self, plane: ControlPlane) -> None:
        self._plane = plane
        self.containers: dict[str, Container] = {}
        self.images: dict[str, Path] = {}
        self._numbers = itertools.count(2)
        self._reported: dict[str, Any] = {}
        for zone in "abc":
            labels = {"kubernetes.io/hostname": zone, "topology.kubernetes.io/zone": f"zone-{zone}"}
            status = {"capacity": {"cpu": "8", "memory": "32Gi", "pods": "20"}}
            node = {"metadata": {"name": zone, "labels": labels}, "status": status}
            plane.call("POST", "/api/v1/nodes", node)
        default = {"storageclass.kubernetes.io/is-default-class": "true"}
        storage = {
            "metadata": {"name": "folders", "annotations": default},
            "provisioner": "example.com/folders",
            "allowVolumeExpansion": True,
        }
        plane.call("POST", "/apis/storage.k8s.io/v1/storageclasses", storage)
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def close(self) -> None:
        self._closed.set()
        self._thread.join()
        for container in self.containers.values():
            container.remove()
        # pytest cannot remove a mount point, and its cleanup then fails the whole run.
        for folder in filter(Path.is_mount, self._plane.folder.glob("volumes/*")):
            subprocess.run(["umount", "--lazy", str(folder)], check=True)

    def _run(self) -> None:
        while not self._closed.wait(1.0):
            try:
                self._provision()
                self._resolve()
                for name, pod in self._plane.items(f"{CORE}/pods").items():
                    if "deletionTimestamp" in pod["metadata"]:
                        self._stop(name, pod)
                    elif "nodeName" in pod["spec"]:
                        self._sync_pod(name, pod)
            except OSError as error:  # an object has changed meanwhile
                print(error)

    def _provision(self) -> None:
        for name, claim in self._plane.items(CLAIMS).items():
            uid = claim["metadata"]["uid"]
            folder = self._plane.folder / "volumes" / uid
            if folder.exists():
                self._expand(name, claim, folder)
                continue
            spec = {
                "capacity": claim["spec"]["resources"]["requests"],
                "accessModes": claim["spec"]["accessModes"],
                "storageClassName": "folders",
                "hostPath": {"path": str(folder)},
                "claimRef": {"namespace": NAMESPACE, "name": name, "uid": uid},
            }
            self._plane.call("POST", VOLUMES, {"metadata": {"name": uid}, "spec": spec})
            folder.mkdir(parents=True)
            _mount(folder, claim, "mode=777")

    def _expand(self, name: str, claim: Any, folder: Path) -> None:
        wanted = claim["spec"]["resources"]["requests"]
        if claim["status"].get("capacity", wanted) != wanted:
            _mount(folder, claim, "remount")
            volume = f"{VOLUMES}/{claim['spec']['volumeName']}"
            self._plane.call("PATCH", volume, {"spec": {"capacity": wanted}})
            self._plane.call("PATCH", f"{CLAIMS}/{name}/status", {"status": {"capacity": wanted}})

    def _resolve(self) -> None:
        lines = ["127.0.0.1 localhost", f"{HOST} kubernetes.default.svc"]
        for each in self._plane.items(SLICES).values():
            service = each["metadata"]["labels"]["kubernetes.io/service-name"]
            for endpoint in each["endpoints"] or ():
                host = endpoint.get("hostname")
                domain = f"{service}.{NAMESPACE}.svc"
                name = f"{host}.{domain}" if host else f"{service} {domain}"
                if endpoint["conditions"]["ready"]:
                    lines.append(f"{endpoint['addresses'][0]} {name}")
        with open(
            self._plane.folder / "hosts", "r+"
        ) as hosts:  # in place: the pods have it mounted
            hosts.write("\n".join(lines).ljust(_HOSTS_BYTES, "\n"))

    def _stop(self, name: str, pod: Any) -> None:
        if name in self.containers:
            if not self.containers[name].stop():
                return
            self.containers.pop(name).remove()
        options = {"gracePeriodSeconds": 0, "preconditions": {"uid": pod["metadata"]["uid"]}}
        self._plane.call("DELETE", f"{CORE}/pods/{name}", options)

    def _sync_pod(self, name: str, pod: Any) -> None:
        (spec,) = pod["spec"]["containers"]
        if spec["image"] == MISSING_IMAGE:
            return
        if name not in self.containers:
            number = next(self._numbers)
            folder = self._plane.folder / "pods" / f"{number}-{name}"
            volumes = {
                each["name"]: self._volume(pod, each, folder) for each in pod["spec"]["volumes"]
            }
            installation = self.images.get(spec["image"], Path(sys.prefix))
            self.containers[name] = Container(pod, number, folder, volumes, installation)
        running, ready = self.containers[name].look()
        state: Any = {"running": {}} if running else {"waiting": {"reason": "CrashLoopBackOff"}}
        status = {
            "phase": "Running",
            "podIP": self.containers[name].address,
            "conditions": [{"type": "Ready", "status": str(ready)}],
            "containerStatuses": [{"name": spec["name"], "ready": ready, "state": state}],
        }
        if status != self._reported.get(name):
            self._plane.call("PATCH", f"{CORE}/pods/{name}/status", {"status": status})
            self._reported[name] = status

    def _volume(self, pod: Any, volume: Any, parent: Path) -> Path:
        call = self._plane.call
        if "persistentVolumeClaim" in volume:
            claim = call("GET", f"{CLAIMS}/{volume['persistentVolumeClaim']['claimName']}")
            return Path(self._plane.folder, "volumes", claim["spec"]["volumeName"])
        folder, files = Path(parent, volume["name"]), {}
        folder.mkdir(parents=True)
        if "emptyDir" in volume:
            os.chmod(folder, 0o777)
        elif "secret" in volume:
            secret = call("GET", f"{CORE}/secrets/{volume['secret']['secretName']}")
            files = {name: content.decode() for name, content in files_of(secret).items()}
        elif "configMap" in volume:
            files = call("GET", f"{CORE}/configmaps/{volume['configMap']['name']}")["data"]
        elif "downwardAPI" in volume:
            fields = fields_of(pod)
            items = volume["downwardAPI"]["items"]
            files = {each["path"]: fields[each["fieldRef"]["fieldPath"]] for each in items}
        else:  # the projected volume of the service account
            account = f"{CORE}/serviceaccounts/{pod['spec']['serviceAccountName']}"
            token = call("POST", f"{account}/token", {"spec": {}})["status"]["token"]
            files = call("GET", f"{CORE}/configmaps/kube-root-ca.crt")["data"]
            files |= {"token": token, "namespace": NAMESPACE}
        for name, text in files.items():
            (folder / name).write_text(text)
        return folder
