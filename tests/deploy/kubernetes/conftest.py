"""One Kubernetes for all tests of this folder."""

from __future__ import annotations

import os
from contextlib import ExitStack, closing
from typing import TYPE_CHECKING

import pytest

from tests.deploy.kubernetes.control_plane import ControlPlane, isolate
from tests.deploy.kubernetes.nodes import Nodes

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
