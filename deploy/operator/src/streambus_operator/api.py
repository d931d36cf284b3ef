"""The Kubernetes API client: objects of one namespace, as plain dictionaries."""

from __future__ import annotations

from contextlib import contextmanager
from http import HTTPStatus
from typing import TYPE_CHECKING, Any

from lightkube import ApiError, Client
from lightkube.generic_resource import create_namespaced_resource
from lightkube.resources.apps_v1 import StatefulSet
from lightkube.resources.core_v1 import ConfigMap, PersistentVolumeClaim, Pod, Secret, Service
from lightkube.resources.networking_v1 import NetworkPolicy
from lightkube.resources.policy_v1 import PodDisruptionBudget
from lightkube.types import PatchType

from streambus_operator.errors import KubernetesError
from streambus_operator.resources import (
    CLUSTER,
    GRANT,
    GROUP,
    TOPIC,
    USER,
    VERSION,
    Document,
    plural,
)

if TYPE_CHECKING:
    from collections.abc import Iterator

_BUILT_IN = (
    ConfigMap, NetworkPolicy, PersistentVolumeClaim, Pod, PodDisruptionBudget, Secret, Service,
    StatefulSet,
)  # fmt: skip
_CUSTOM = (
    *((GROUP, VERSION, kind) for kind in (CLUSTER, TOPIC, USER, GRANT)),
    ("monitoring.coreos.com", "v1", "ServiceMonitor"),
)
_KINDS: dict[str, Any] = {each.__name__: each for each in _BUILT_IN} | {
    kind: create_namespaced_resource(group, version, kind, plural(kind))
    for group, version, kind in _CUSTOM
}


class Kubernetes:
    """A connection with the pod's service account, or with the current context of ``kubectl``.

    Open one for each pass: Kubernetes rotates the account's token. Reads are never cached. Each
    method raises `KubernetesError` if the API server rejects the request, and times out after ten
    seconds.

    Attributes:
        namespace: The namespace of the account or context.
    """

    def __init__(self) -> None:
        self._client = Client(field_manager="streambus-operator")
        self.namespace: str = self._client.namespace

    def close(self) -> None:
        """Close the connection."""
        self._client.close()

    def get(self, kind: str, name: str) -> Document | None:
        """Read an object; None if it does not exist."""
        with _translated(HTTPStatus.NOT_FOUND):
            return dict(self._client.get(_KINDS[kind], name).to_dict())
        return None

    def find(self, kind: str, labels: dict[str, str] | None = None) -> list[Document]:
        """Read all objects of a kind that have these labels."""
        with _translated():
            return [each.to_dict() for each in self._client.list(_KINDS[kind], labels=labels)]

    def create(self, document: Document) -> Document:
        """Create an object that must not exist yet, and return it."""
        with _translated():
            return dict(self._client.create(_KINDS[document["kind"]].from_dict(document)).to_dict())

    def apply(self, document: Document) -> None:
        """Create or update an object by server-side apply."""
        kind, name = _KINDS[document["kind"]], document["metadata"]["name"]
        with _translated():
            self._client.patch(kind, name, document, patch_type=PatchType.APPLY, force=True)

    def patch(self, kind: str, name: str, changes: Document) -> Document:
        """Merge changes into an object, and return it; None removes a key."""
        with _translated():
            merged = self._client.patch(_KINDS[kind], name, changes, patch_type=PatchType.MERGE)
            return dict(merged.to_dict())

    def report(self, resource: Document, status: Document) -> None:
        """Merge fields into a resource's status, unless they are unchanged."""
        before = resource.get("status", {})
        if before | status == before:
            return
        kind, name = _KINDS[resource["kind"]].Status, resource["metadata"]["name"]
        with _translated(HTTPStatus.NOT_FOUND):
            self._client.patch(kind, name, {"status": status}, patch_type=PatchType.MERGE)

    def delete(self, kind: str, name: str) -> None:
        """Delete an object, if it exists."""
        with _translated(HTTPStatus.NOT_FOUND):
            self._client.delete(_KINDS[kind], name)

    def evict(self, pod: str) -> None:
        """Evict a pod, unless its disruption budget forbids the eviction."""
        with _translated(HTTPStatus.NOT_FOUND):
            self._client.create(Pod.Eviction.from_dict({"metadata": {"name": pod}}), name=pod)


@contextmanager
def _translated(harmless: HTTPStatus | None = None) -> Iterator[None]:
    try:
        yield
    except ApiError as error:
        if error.status.code != harmless:
            raise KubernetesError(error.status.code, error.status.message) from error
