"""Helm installs the chart, and Kubernetes rolls it out and guards it."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from streambus_client import Admin, Security
from streambus_protocol.kafka.messages.metadata import MetadataRequest
from tests.cluster.background_load import TOPIC, Loads
from tests.deploy.kubernetes.control_plane import CORE, ControlPlane, eventually
from tests.deploy.kubernetes.team import ROLLED_OUT, SERVICE
from tests.repository.conftest import ROOT
from tests.support.guides import commands
from tests.support.kafka_client import KafkaClient

if TYPE_CHECKING:
    from pathlib import Path

    from tests.deploy.kubernetes.nodes import Nodes


@pytest.mark.timeout(1800)
def test_the_chart_runs_a_cluster(plane: ControlPlane, nodes: Nodes, tmp_path: Path) -> None:
    def evict(pod: str) -> None:
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
        plane.call("POST", f"{CORE}/pods/{pod}/eviction", eviction)

    plane.run(commands("kubernetes", "Certificates")[0], tmp_path)
    install = commands("kubernetes", "Install")[1].strip()
    guide = (ROOT / "docs/operations/kubernetes.md").read_text(encoding="utf-8")
    (login,) = (each for each in guide.split("```") if "oauth_issuer =" in each)
    (image,) = (each for each in guide.split("```") if each.startswith("yaml\nimage:"))
    values = tmp_path / "values.yaml"
    values.write_text(image.removeprefix("yaml\n") + login.removeprefix("yaml\n"))
    plane.run(f"{install.replace('values.yaml', str(values))} --set kafka=true; {ROLLED_OUT}")
    for inside in commands("kubernetes", "Commands and backups"):
        assert nodes.containers["streambus-0"].execute(inside.split(" -- ")[1].split()).wait() == 0
    security = Security.from_profile(f"{plane.folder}/.config/streambus/default")
    with Admin(SERVICE, security=security) as admin:
        admin.create_topic(TOPIC, partitions=3)
        racks = {each.rack for each in admin.describe_cluster().members}
        admin.alter_grants("system:serviceaccount:default:default", add=[f"read {TOPIC}"])
    token = plane.run("kubectl create token default --audience streambus").strip()
    with Admin(SERVICE, security=Security(security.authority, token=token)) as account:
        eventually(account.list_topics, "the grant reaches the broker")
    with KafkaClient("streambus:9094", security.context()) as client:
        brokers = client.ask(MetadataRequest(()), 9).brokers
    assert {(each.host, each.port) for each in brokers} == {
        (f"streambus-{ordinal}.streambus-brokers.default.svc", 9094) for ordinal in range(3)
    }
    with Loads(SERVICE, 3, security, pause_s=0.2) as loads:
        upgrade = "helm upgrade streambus deploy/kubernetes --reuse-values"
        plane.run(f"{upgrade} --set 'settings=default_partitions = 2'; {ROLLED_OUT}")
        plane.run("kubectl wait --for 'jsonpath={.status.disruptionsAllowed}=1' pdb/streambus")
        plane.run("kubectl cordon a b c")
        evict("streambus-0")
        with pytest.raises(OSError, match="disruption budget"):
            evict("streambus-1")
        plane.run(f"kubectl uncordon a b c; {ROLLED_OUT}")
        loads.wait_for_progress()
    loads.check()
    with Admin(SERVICE, security=security) as admin:
        admin.create_topic("later")
        assert len(admin.describe_topic("later").partitions) == 2
    plane.run("helm uninstall streambus")
    eventually(lambda: not nodes.containers, "the pods end")
    assert racks == {"zone-a", "zone-b", "zone-c"}


@pytest.mark.timeout(900)
def test_an_upgrade_cannot_forget_the_processes(plane):
    upgrade = "helm upgrade --install stopped deploy/kubernetes --set replicas=0,kafka=true"
    plane.run(f"{upgrade}; {upgrade}; {upgrade} --set processes=4")
    assert "processes cannot be unset" in plane.run(f"! {upgrade} 2>&1")
    plane.run(f"{upgrade} --set processes=1; helm uninstall stopped")


@pytest.mark.timeout(900)
def test_an_upgrade_cannot_forget_the_security_secret(plane):
    upgrade = "helm upgrade --install stopped deploy/kubernetes --set replicas=0"
    plane.run(f"{upgrade}; {upgrade}; {upgrade} --set securitySecret=authority")
    assert "the upgrade lacks that value" in plane.run(f"! {upgrade} 2>&1")
    plane.run(f"{upgrade} --reuse-values; {upgrade} --set insecure=true; helm uninstall stopped")
