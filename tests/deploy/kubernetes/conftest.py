"""One Kubernetes for all tests of this folder."""

from __future__ import annotations

import os
from contextlib import ExitStack, closing
from typing import TYPE_CHECKING

import pytest

from tests.deploy.kubernetes.control_plane import ControlPlane, isolate
from tests.deploy.kubernetes.nodes import Nodes
from tests.deploy.kubernetes.team import Team

if TYPE_CHECKING:
    from collections.abc import Iterator


@pytest.fixture(scope="package")
def plane(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    if not os.environ.get("STREAMBUS_TEST_KUBERNETES"):
        pytest.skip("needs root and Kubernetes' programs: hatch run kubernetes:cluster")
    folder = tmp_path_factory.mktemp("kubernetes")
    isolate(folder / "hosts")
    with ExitStack() as stack:
        yield ControlPlane(folder, stack)


@pytest.fixture(scope="package", autouse=True)
def nodes(plane: ControlPlane) -> Iterator[Nodes]:
    with closing(Nodes(plane)) as running:
        yield running


@pytest.fixture
def team(plane, nodes, tmp_path):
    leftovers = "kubectl delete pvc,secret --all"
    plane.run(f"{leftovers}; rm -rf ~/.config/streambus")
    yield Team(plane, nodes, tmp_path)
    plane.run(f"kubectl uncordon a b c; helm uninstall streambus; {leftovers}")
    plane.run("rm -rf ~/.config/streambus")
