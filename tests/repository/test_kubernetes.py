"""The manifests are valid, and the Helm chart gives the same."""

from __future__ import annotations

import json
import shutil
import subprocess
from typing import TYPE_CHECKING, Any

import pytest

from streambus_broker.errors import BrokerError
from streambus_broker.kubernetes.command import manifests
from streambus_broker.kubernetes.values import CHOICES
from tests.client.test_command_line import streambus
from tests.repository import chart_files

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

CHOSEN: dict[str, dict[str, Any]] = {
    "nothing": {},
    "one": {"replicas": 1, "voters": 1, "settings": 'log_level = "info"\nrack = "a"\n'},
    "much": {
        "securitySecret": "certificates", "serviceMonitor": True, "storageClass": "fast",
        "resources": {"limits": {"memory": "8Gi"}}, "tolerations": [{"operator": "Exists"}],
        "nodeSelector": {"disk": "ssd"}, "podAnnotations": {"a": "b"},
        "clients": [{"namespaceSelector": {}}], "image": "registry.example/streambus:1",
    },
}  # fmt: skip


def test_the_chart_is_written_from_the_description() -> None:
    remedy = "run: hatch run python -m tests.repository.chart_files"
    folder = chart_files.FOLDER
    found = {
        str(path.relative_to(folder)): path.read_text(encoding="utf-8")
        for path in folder.rglob("*")
        if path.is_file()
    }
    assert found == chart_files.files(), remedy


@pytest.mark.parametrize("chosen", CHOSEN)
def test_helm_gives_the_same_manifests(chosen: str, tmp_path: Path) -> None:
    yaml = pytest.importorskip("yaml")
    helm = shutil.which("helm")
    if helm is None:
        pytest.skip("helm is not installed")
    values = tmp_path / "values.json"
    values.write_text(json.dumps(CHOSEN[chosen]))
    command = [helm, "template", "bus", str(chart_files.FOLDER), "-n", "shop", "-f", str(values)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    printed = streambus("kubernetes", "manifest", "bus", "-n", "shop", "-f", str(values))
    assert printed.returncode == 0, printed.stderr
    assert by_name(yaml.safe_load_all(done.stdout)) == by_name(yaml.safe_load_all(printed.stdout))


def by_name(documents: Iterable[dict[str, Any]]) -> dict[tuple[str, str], dict[str, Any]]:
    """Find documents by kind and name."""
    return {(each["kind"], each["metadata"]["name"]): each for each in documents if each}


@pytest.mark.parametrize("chosen", CHOSEN)
def test_kubernetes_knows_every_field(chosen: str) -> None:
    validate = pytest.importorskip(
        "kubernetes_validate", reason="its schemas take 100 MB: hatch run kubernetes:test"
    )
    for document in manifests(CHOSEN[chosen], "bus", "shop"):
        if document["kind"] != "ServiceMonitor":  # a custom resource of the Prometheus operator
            validate.validate(document, "1.35", strict=True)


def test_a_value_that_does_not_exist_is_refused() -> None:
    with pytest.raises(BrokerError, match="there is no value 'replica'; there are image, "):
        manifests({"replica": 3}, "bus", "shop")
    done = streambus("kubernetes", "manifest", "--set", "replica=3")
    assert done.returncode == 2
    assert set(chart_files.defaults_of_chart()) == set(CHOICES)
