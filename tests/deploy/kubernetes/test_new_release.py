"""A team takes the last release's chart and code to today's, as the guide says, under traffic."""

import json
from itertools import count

import pytest

from streambus_broker import __version__
from streambus_broker.controller.commands import LEVEL_MAX
from streambus_client import Consumer, Lookup, Producer
from streambus_client.errors import UnsupportedByBrokerError
from tests.deploy.kubernetes.control_plane import eventually
from tests.deploy.kubernetes.nodes import CLAIMS
from tests.deploy.kubernetes.team import PODS, ROLLED_OUT, SERVICE
from tests.deploy.kubernetes.traffic import PARTITIONS, TOPIC, Background, Ledger, Stranger
from tests.releases.archive import LAST, installed_beside
from tests.repository.conftest import DISTRIBUTIONS
from tests.support.guides import commands

FORMER, FORMER_LEVEL = LAST["version"], LAST["levels"][-1]
KEY_INDEX_LEVEL = 10
SAVE_VALUES, CHECK, FINALIZE = commands("kubernetes", "Move to a new release")
CONNECTOR_POD = "deploy/streambus-connect"
CONNECTORS_ROLLED_OUT = f"kubectl rollout status {CONNECTOR_POD} --timeout 10m"
CONNECTORS = """
[sources.log]
type = "tail"
paths = ["/mnt/data/numbers.log"]
topic = "numbers"

[sinks.copy]
type = "files"
topics = ["numbers"]
path = "/mnt/data/copy"
format = "lines"
flush_ms = 1000
"""
CLAIM = {
    "metadata": {"name": "connector-files"},
    "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "64Mi"}}},
}


class Pipeline(Background):
    """Appends numbered lines to the source's file, and reads the sink's files.

    Attributes:
        written: The lines so far.
    """

    def __init__(self, volume):
        self._volume = volume
        self.written = []

    def run(self):
        with open(self._volume / "numbers.log", "ab", buffering=0) as log:
            for number in count():
                if self.ended.wait(0.2):
                    return
                log.write(b"%d\n" % number)
                self.written.append(b"%d" % number)

    def copied(self):
        files = self._volume.glob("copy/numbers/[!._]*")
        return sorted((line for each in files for line in each.read_bytes().split()), key=int)

    def wait_for(self, line_count):
        eventually(lambda: len(self.copied()) >= line_count, f"the sink has {line_count} lines")


@pytest.fixture
def former_chart(nodes, tmp_path_factory):
    """Give the last release an image, and return its chart."""
    folder = tmp_path_factory.mktemp("former")
    members = [name.removeprefix("streambus-") for name in DISTRIBUTIONS]
    python = installed_beside(LAST["commit"], members, folder)  # no registry is reachable here
    nodes.images[f"streambus:{FORMER}"] = python.parents[1]
    return folder / "source/deploy/kubernetes"


@pytest.mark.timeout(2400)
def test_a_secured_cluster_with_connectors_upgrades_from_the_last_release(team, former_chart):
    pipeline = Pipeline(install(team, former_chart))
    ledger = Ledger(SERVICE, team.security)
    stranger = Stranger(team.nodes, team.security.authority)

    def expect(release, level):
        team.wait_until_replicated()
        team.run(CONNECTORS_ROLLED_OUT)
        assert releases_and_level(team) == ([release] * PODS, level)
        assert (
            team.container(CONNECTOR_POD).output(["streambus", "--version"]).split()[1] == release
        )
        ledger.wait_for_progress()
        pipeline.wait_for(len(pipeline.written) + 1)
        stranger.refused.clear()
        eventually(lambda: len(stranger.refused) == PODS, "every pod refuses the stranger")
        assert stranger.admitted == set()
        assert ledger.failures == []

    with ledger, stranger, pipeline:
        expect(FORMER, FORMER_LEVEL)
        team.enter(SAVE_VALUES)
        team.load_values()
        team.set(image=f"streambus:{__version__}")
        team.follow("Upgrade")
        expect(__version__, FORMER_LEVEL)

        team.run(f"helm rollback streambus; {ROLLED_OUT}")
        expect(FORMER, FORMER_LEVEL)

        team.follow("Upgrade")
        expect(__version__, FORMER_LEVEL)
        assert team.enter(CHECK).count(__version__) >= PODS
        eventually(lambda: team.enter(CHECK).count("running") == 2, "both connectors run")
        if FORMER_LEVEL < KEY_INDEX_LEVEL:
            with pytest.raises(UnsupportedByBrokerError, match="finalize"):
                use_a_key_index(team)

        assert f"level {LEVEL_MAX}: nothing to do" in team.enter(FINALIZE)
        expect(__version__, LEVEL_MAX)
        use_a_key_index(team)
    assert stranger.admitted == set()
    assert ledger.failures == []
    ledger.check()
    pipeline.wait_for(len(pipeline.written))
    assert pipeline.copied() == pipeline.written
    assert values_of(team, "numbers", len(pipeline.written)) == pipeline.written


def install(team, chart):
    """Install with ``--set`` and no values file; return the folder of the connectors' volume."""
    former = f"PATH={team.nodes.images[f'streambus:{FORMER}']}/bin:$PATH\n"
    team.run(former + commands("kubernetes", "Certificates")[0])
    values = f"image=streambus:{FORMER},securitySecret=streambus-authority"
    team.run(f"helm install streambus {chart} --set {values}; {ROLLED_OUT}")
    with team.admin() as admin:
        admin.create_topic(TOPIC, partitions=PARTITIONS)
        admin.create_topic("numbers", partitions=1)
        private = [f"_connect.{x}.{y}" for x in ("status", "checkpoints") for y in ("log", "copy")]
        grants = [f"{x} {y}" for x in ("read", "write", "manage") for y in ("numbers", *private)]
        admin.alter_grants("connect", add=[*grants, "read group:connect-*"])
    team.run(former + commands("kubernetes", "Connectors")[0])
    team.plane.call("POST", CLAIMS, CLAIM)
    values = "connectorProfileSecret=connect-profile,connectorClaim=connector-files"
    file = f"--set-literal 'connectors={CONNECTORS}'"
    team.run(f"helm upgrade streambus {chart} --reuse-values --set {values} {file}")
    team.run(CONNECTORS_ROLLED_OUT)
    volume = team.plane.items(CLAIMS)["connector-files"]["spec"]["volumeName"]
    return team.plane.folder / "volumes" / volume


def releases_and_level(team):
    printed = team.enter("kubectl exec streambus-0 -- streambus cluster upgrade -o json")
    report = json.loads(printed)
    return [each["release"] for each in report["brokers"]], report["level"]


def use_a_key_index(team):
    with team.admin() as admin:
        admin.create_topic("prices", partitions=1, config={"key_index": True})
    with Producer(SERVICE, security=team.security) as producer:
        producer.send("prices", b"3", key=b"tea")
    with Lookup(SERVICE, security=team.security) as lookup:
        assert lookup.get("prices", b"tea").value == b"3"


def values_of(team, topic, count_min):
    found = []
    with Consumer(SERVICE, topic, start="earliest", security=team.security) as consumer:
        while len(found) < count_min and (records := consumer.poll(timeout=60)):
            found += [each.value for each in records]
    return found
