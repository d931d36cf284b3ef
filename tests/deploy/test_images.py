"""Both images are built from their Containerfiles, and run as the guides and the chart run them."""

import json
import os
import re
import signal
from pathlib import Path

import pytest
import yaml

from streambus_broker import __version__
from streambus_client import Admin, Consumer, Producer, Security
from tests.repository.test_kubernetes import CONNECTORS, by_name, helm_template
from tests.support.images import (
    DATA,
    PROFILE,
    Container,
    needs_images,
    run,
    secured_broker,
    volume,
)
from tests.support.waiting import wait_until

pytestmark = [needs_images, pytest.mark.timeout(1800)]  # the first test builds the image
INSECURE = {"STREAMBUS_INSECURE": "true"}
ASSIGNED_USER = 1_000_680_000


def get(container, path, port=9192):
    script = "import sys, urllib.request as r; print(r.urlopen(sys.argv[1]).read().decode())"
    return container.execute("python", "-c", script, f"http://127.0.0.1:{port}{path}").stdout


def test_two_processes_serve_with_tls(tmp_path):
    with secured_broker(tmp_path) as broker:
        killed = broker.pid(1)
        os.kill(killed, signal.SIGKILL)
        wait_until(lambda: broker.pid(1) not in (None, killed), pause_s=0.5)
        security = Security.from_profile(str(broker.profile))
        with Admin(broker.address, security=security) as admin:
            admin.create_topic("orders")
        with Producer(broker.address, security=security) as producer:
            producer.send("orders", b"kept")
        with Consumer(broker.address, "orders", start="earliest", security=security) as consumer:
            assert [record.value for record in consumer.poll(60)] == [b"kept"]
        assert "orders" in broker.output("streambus topic list")
        assert broker.stop() == 0


def test_the_defaults_serve_for_an_unknown_user_on_a_read_only_root(tmp_path):
    volumes = {DATA: volume(tmp_path / "data", ASSIGNED_USER)}
    with Container(volumes=volumes, env=INSECURE, user=ASSIGNED_USER, read_only=True) as broker:
        broker.wait_until_healthy()
        broker.output("streambus topic list && streambus migrate --help && ! command -v cc")
        broker.output("python -c 'import obstore, psycopg' && pip check")
        assert "\nstreambus_accelerator 1" in get(broker, "/metrics")
        refused = broker.execute("streambus", "security", "init")
        assert refused.returncode == 2, refused.stderr
        assert "set HOME" in refused.stderr
        assert broker.stop() == 0


def test_a_settings_file_moves_the_data_directory_without_abandoning_data(tmp_path):
    old, new, settings = (volume(tmp_path / name) for name in ("old", "new", "settings"))
    (settings / "broker.toml").write_text('data_dir = "/data"\nhttp = "127.0.0.1:8000"\n')
    options = {"volumes": {DATA: old, "/data": new, "/settings": settings}, "env": INSECURE}
    serve = "serve", "--config", "/settings/broker.toml"
    with Container(**options) as broker:
        broker.wait_until_healthy()
        broker.output("streambus topic create orders")
    with Container(*serve, **options) as broker:
        broker.wait_until_healthy()
        assert "orders" in broker.output("streambus topic list")
        assert "move its contents to /data" in broker.log()
    for each in old.iterdir():
        each.rename(new / each.name)
    with Container(*serve, **options) as broker:
        broker.wait_until_healthy()
        assert "orders" in broker.output("streambus topic list")
        broker.output("streambus security init")
    assert (new / "security/ca.crt").exists()
    assert not list(old.iterdir())


def test_the_health_check_follows_the_connectors_port(tmp_path):
    folder = volume(tmp_path / "files")
    (folder / "connect.toml").write_text(CONNECTORS)
    command = "connect", "run", "/files/connect.toml", "--http", "8000"
    with (
        Container("serve", "--http=off", env=INSECURE) as broker,
        Container(
            *command, volumes={"/files": folder}, env={"GREETING": "hi"}, network=broker
        ) as connectors,
    ):
        connectors.wait_until_healthy()


def test_the_chart_runs_connectors(tmp_path):
    values = {"connectors": CONNECTORS, "securitySecret": "ca", "connectorProfileSecret": "login"}
    documents = by_name(yaml.safe_load_all(helm_template(values, tmp_path).stdout))
    pod = documents["Deployment", "bus-connect"]["spec"]["template"]
    (spec,) = pod["spec"]["containers"]
    data = volume(tmp_path / "data")
    folders = {name: volume(tmp_path / name) for name in ("file", "tmp")}
    folders["profile"] = data / "security/user-connect"
    (item,) = pod["spec"]["volumes"][0]["downwardAPI"]["items"]
    annotation = item["fieldRef"]["fieldPath"].split("'")[1]
    (folders["file"] / item["path"]).write_text(pod["metadata"]["annotations"][annotation])

    settings = {"STREAMBUS_ADVERTISE": "bus.shop.svc:9092", "STREAMBUS_PROFILE": PROFILE}
    options = {"volumes": {DATA: data}, "env": settings, "aliases": ["bus.shop.svc"]}
    run("security", "init", "--profile", PROFILE, **options)
    with Container("serve", "--http=127.0.0.1:8000", **options) as broker:
        broker.wait_until_healthy()
        broker.output("streambus security issue connect && streambus topic create ticks")
        with Container(
            *spec["args"],
            volumes={each["mountPath"]: folders[each["name"]] for each in spec["volumeMounts"]},
            env={each["name"]: each["value"] for each in spec["env"]} | {"GREETING": "hello"},
            user=pod["spec"]["securityContext"]["runAsUser"],
            network=broker,
            aliases=options["aliases"],
            read_only=True,
        ) as connectors:
            wait_until(lambda: get(connectors, spec["livenessProbe"]["httpGet"]["path"]), pause_s=1)
            check = f"cd {spec['workingDir']} && streambus connect check connect.toml"
            printed = connectors.execute("sh", "-c", check).stdout
            remedies = re.findall(r"streambus (?:grant|topic create) [^`\n]*", printed)
            assert remedies, printed
            broker.output(" && ".join(remedies))
            connectors.output("kill -HUP 1")
            tick = broker.output("streambus consume ticks -n 1")
            assert "hello ${kept} $(kept) {{ kept }} é" in tick
            assert connectors.stop() == 0


def test_the_operator_watches_its_resources_as_an_unknown_user(tmp_path):
    folder = volume(tmp_path / "tmp", ASSIGNED_USER)
    config = {
        "current-context": "a",
        "clusters": [{"name": "a", "cluster": {"server": "http://127.0.0.1:8001"}}],
        "users": [{"name": "a", "user": {"token": "dummy"}}],
        "contexts": [{"name": "a", "context": {"cluster": "a", "user": "a"}}],
    }
    (folder / "config").write_text(json.dumps(config))
    script = Path(__file__).with_name("empty_api.py").read_text()
    with Container(script, image="operator", entrypoint=["python", "-c"]) as api:
        wait_until(lambda: api.init() and "listening" in api.log(), pause_s=0.2)
        with Container(
            image="operator", volumes={"/tmp": folder}, env={"KUBECONFIG": "/tmp/config"},
            user=ASSIGNED_USER, network=api, read_only=True,
        ) as operator:  # fmt: skip
            wait_until(lambda: operator.init() and api.log().count("watch=true") >= 4, pause_s=0.2)
            assert '"StreamBusCluster": 0' in get(operator, "/healthz", 8080)
            assert __version__ in operator.output("streambus-operator --version")
            assert operator.stop() == 0
