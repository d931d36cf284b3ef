"""The people who run the chart, and who know only the guide."""

import re
import shlex
import shutil

import yaml

from streambus_client import Admin, Security
from streambus_protocol import COORDINATION_TOPIC
from tests.deploy.kubernetes.control_plane import CORE, eventually
from tests.deploy.kubernetes.nodes import SLICES
from tests.deploy.kubernetes.traffic import TOPIC
from tests.repository.conftest import ROOT
from tests.support.guides import commands

SERVICE = "streambus:9092"
PODS = 3
ROLLED_OUT = "kubectl rollout status statefulset/streambus --timeout 10m"
_EXEC = re.compile(r"^(kubectl exec [^&\n]+)(?:&&)?$", re.MULTILINE)


class Team:
    """Runs the guide's commands in a folder with the chart and ``values.yaml``."""

    def __init__(self, plane, nodes, folder):
        self.plane = plane
        self.nodes = nodes
        self._folder = folder
        self._values = {}
        shutil.copytree(ROOT / "deploy/kubernetes", folder / "deploy/kubernetes")

    def set(self, **values):
        self._values |= values
        (self._folder / "values.yaml").write_text(yaml.safe_dump(self._values))

    def run(self, script):
        return self.plane.run(script, self._folder)

    def refusal(self, command):
        """Run a command that must fail, and must leave the StatefulSet alone."""
        generation = "kubectl get statefulset streambus -o 'jsonpath={.metadata.generation}'"
        before = self.run(generation)
        message = self.run(f"! {command} 2>&1")
        assert self.run(generation) == before
        return message

    def load_values(self):
        """Continue with the ``values.yaml`` that a command has written."""
        self._values = yaml.safe_load((self._folder / "values.yaml").read_text())

    def follow(self, heading):
        """Run a section's commands, and return what they print."""
        return "".join(map(self.enter, commands("kubernetes", heading)))

    def enter(self, block):
        """Run a block of the guide. No kubelet serves ``kubectl exec``, so the node does."""
        printed = ""
        for part in _EXEC.split(block):
            if part.startswith("kubectl exec"):
                _, _, target, _, *command = shlex.split(part)
                printed += self.container(target).output(command)
            else:
                printed += self.run(part)
        return printed

    def container(self, target):
        """The container of a pod, or of the only pod of ``deploy/NAME``."""
        if target.startswith("deploy/"):
            prefix = target.removeprefix("deploy/")
            pods = self.pods().items()
            live = (name for name, pod in pods if "deletionTimestamp" not in pod["metadata"])
            (target,) = (name for name in live if name.startswith(prefix))
        return self.nodes.containers[target]

    def admin(self):
        return Admin(SERVICE, security=self.security)

    @property
    def security(self):
        return Security.from_profile(f"{self.plane.folder}/.config/streambus/default")

    def pods(self):
        return self.plane.items(f"{CORE}/pods")

    def uids(self):
        return {name: pod["metadata"]["uid"] for name, pod in self.pods().items()}

    def endpoints(self):
        """The uids of the pods to which the Service routes."""
        slices = self.plane.items(f"{SLICES}?labelSelector=kubernetes.io/service-name=streambus")
        found = (each for one in slices.values() for each in one["endpoints"] or ())
        return {each["targetRef"]["uid"] for each in found if each["conditions"]["ready"]}

    def wait_until_replicated(self):
        def is_replicated():
            cluster = admin.describe_cluster()
            roles = [(each.role, each.state, each.pending) for each in cluster.members]
            topics = map(admin.describe_topic, (TOPIC, COORDINATION_TOPIC))
            in_sync = {len(each.in_sync) for topic in topics for each in topic.partitions}
            is_settled = in_sync == {3} and not cluster.troubles
            return is_settled and roles == [("voter", "alive", None)] * 3

        with self.admin() as admin:
            eventually(is_replicated, "three voters, and three replicas in sync")
