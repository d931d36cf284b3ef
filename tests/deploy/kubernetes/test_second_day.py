"""A team follows the guide through the months after the install, under traffic."""

import os
import shutil

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_client import Producer
from streambus_client.errors import ClientError
from tests.broker.conftest import config_for
from tests.deploy.kubernetes.control_plane import eventually
from tests.deploy.kubernetes.nodes import CLAIMS
from tests.deploy.kubernetes.team import PODS, ROLLED_OUT, SERVICE
from tests.deploy.kubernetes.traffic import PARTITIONS, TOPIC, Ledger, Stranger
from tests.support.guides import commands

INSTALL = commands("kubernetes", "Install")[1].strip()
FORGETFUL = "streambus deploy/kubernetes --set image=streambus:new"


@pytest.mark.timeout(2400)
def test_the_second_day_loses_nothing_and_admits_no_stranger(team, tmp_path):
    install(team)
    ledger = Ledger(SERVICE, team.security)
    stranger = Stranger(team.nodes, team.security.authority)
    with ledger, stranger:
        for task in (grow, forget_the_values, upgrade_during_a_drain):
            ledger.wait_for_progress()
            task(team)
            team.wait_until_replicated()
            assert ledger.failures == [], task.__name__
        fill_the_disks(team)
        ledger.check()
        enlarge_the_disks(team)
        ledger.wait_for_progress()
        team.wait_until_replicated()
    ledger.check()
    with team.admin() as admin:
        settings = {each.key: str(each.value) for each in admin.alter_cluster()}
    assert settings["default_retention_ms"] == str(365 * 86_400_000)
    assert len(stranger.refused) == PODS
    assert stranger.admitted == set()
    with EmbeddedBroker(config_for(tmp_path / "open")) as broker:
        stranger.ask(broker.address)
        assert stranger.admitted == {broker.address}, "the stranger would miss an open pod"


def install(team):
    team.run(commands("kubernetes", "Certificates")[0])
    team.set(image="streambus:old", securitySecret="streambus-authority")
    team.set(replicas=1, voters=1, storage="64Mi")
    team.run(f"{INSTALL}; {ROLLED_OUT}")
    team.follow("Commands and backups")
    with team.admin() as admin:
        admin.create_topic(TOPIC, partitions=PARTITIONS)


def grow(team):
    first = team.uids()
    team.set(replicas=3, voters=3)
    assert "first upgrade with replicas=3 and voters=1" in team.refusal(INSTALL)
    team.set(voters=1)
    team.follow("Upgrade")
    team.wait_until_replicated()
    assert first.items() <= team.uids().items(), "the only broker has restarted"
    team.set(voters=3)
    team.follow("Upgrade")
    team.wait_until_replicated()
    # The first pod has bootstrapped this cluster alone. Now it must rejoin.
    team.run("kubectl delete --wait=false pvc/data-streambus-0; kubectl delete pod streambus-0")
    eventually(lambda: len(team.endpoints()) == PODS, "the first pod has a new volume")


def forget_the_values(team):
    assert "the upgrade lacks that value" in team.refusal(f"helm upgrade {FORGETFUL}")
    # Like Argo CD, this renders the chart without looking at the cluster.
    apply = "kubectl apply --server-side --field-manager helm -f -"
    team.run(f"helm template {FORGETFUL},storage=64Mi | {apply}")
    logs = team.plane.folder / "pods"

    def has_refused():
        texts = (each.read_text() for each in logs.glob("*-streambus-2/log"))
        return any("set the value securitySecret" in each for each in texts)

    eventually(has_refused, "the replaced pod refuses to start open")
    team.run(f"{INSTALL}; {ROLLED_OUT}")  # it replaces only the broken pod, so it needs no force


def upgrade_during_a_drain(team):
    (drain,) = commands("kubernetes", "Probes and scheduling")
    node = team.pods()["streambus-0"]["spec"]["nodeName"]
    team.run("kubectl wait --for 'jsonpath={.status.disruptionsAllowed}=1' pdb/streambus")
    team.run(f"kubectl cordon a b c; {drain.replace('NODE', node)}")
    team.run(INSTALL)  # it changes no pod
    team.set(image="streambus:new")
    assert "pod streambus-0 is not ready" in team.refusal(INSTALL)
    team.run(f"{INSTALL} --set forceRollout=true --dry-run=server")
    team.run(f"kubectl uncordon a b c; {ROLLED_OUT}")
    team.wait_until_replicated()
    team.follow("Upgrade")
    images = {pod["spec"]["containers"][0]["image"] for pod in team.pods().values()}
    assert images == {"streambus:new"}


def fill_the_disks(team):
    def send_too_much():
        with Producer(SERVICE, security=team.security, delivery_timeout_ms=10_000) as producer:
            for _ in range(200):
                producer.send("bulk", os.urandom(500_000))

    def are_full_and_ready():
        # Writes end once two disks are full, and merges free some room. Other files take that.
        for claim in team.plane.items(CLAIMS).values():
            volume = team.plane.folder / "volumes" / claim["spec"]["volumeName"]
            room = shutil.disk_usage(volume).free - 4 * 2**20
            with open(volume / "ballast", "ab") as ballast:
                ballast.write(bytes(max(0, room)))
        states = {each.state for each in admin.describe_cluster().members}
        return states == {"read_only"} and team.endpoints() == set(team.uids().values())

    with team.admin() as admin:
        admin.create_topic("bulk", partitions=1)
        with pytest.raises(ClientError):
            send_too_much()
        eventually(are_full_and_ready, "all full pods are in the Service")
        team.run("kubectl delete pod streambus-1")
        eventually(lambda: len(team.uids()) == PODS, "the pod is replaced")
        eventually(are_full_and_ready, "a pod starts on a full disk")


def enlarge_the_disks(team):
    before = team.uids()
    team.set(storage="65536Ki")
    team.run(INSTALL)  # the same size
    team.set(storage="40Gi")
    assert "--cascade=orphan" in team.refusal(INSTALL)
    team.follow("Enlarge the volumes")
    team.run(ROLLED_OUT)
    claims = team.plane.items(CLAIMS).values()
    assert [each["spec"]["resources"]["requests"]["storage"] for each in claims] == ["40Gi"] * 3
    assert team.uids() == before
