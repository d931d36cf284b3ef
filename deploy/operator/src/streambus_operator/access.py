"""A cluster's certificate authority, and the operator's connection to its brokers."""

from __future__ import annotations

import base64
import tempfile
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from streambus_broker.kubernetes.documents import CLIENTS
from streambus_broker.security.authority import Authority, AuthorityError, write_files
from streambus_client import Admin, Security
from streambus_operator.errors import BlockedError

if TYPE_CHECKING:
    from collections.abc import Iterator

    from streambus_operator.api import Kubernetes
    from streambus_operator.resources import Document

_REQUEST_MS, _CONNECT_MS = 10_000, 2_000


def secret_of(name: str, files: dict[str, bytes]) -> Document:
    """Return a Secret that holds these files."""
    data = {key: base64.b64encode(content).decode() for key, content in files.items()}
    return {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "data": data}


def files_of(secret: Document) -> dict[str, bytes]:
    """Return the files that a Secret holds."""
    return {key: base64.b64decode(text) for key, text in secret.get("data", {}).items()}


def authority_name(cluster: Document) -> str:
    """Return the name of a cluster's CA Secret; empty for an insecure cluster."""
    default = f"{cluster['metadata']['name']}-authority"
    return "" if cluster["spec"]["insecure"] else cluster["spec"].get("securitySecret", default)


def bootstrap_ca(api: Kubernetes, cluster: Document) -> None:
    """Create a new cluster's CA, unless the cluster already has one or needs none.

    The Secret has no owner: like the volumes, it outlives the cluster's resource.
    """
    name = authority_name(cluster)
    if name and "securitySecret" not in cluster["spec"] and api.get("Secret", name) is None:
        api.create(secret_of(name, Authority.create().files()))


def read_authority(api: Kubernetes, cluster: Document) -> Authority:
    """Read the CA of a secure cluster.

    Raises:
        BlockedError: The Secret is missing, or contains no CA.
    """
    name = authority_name(cluster)
    with tempfile.TemporaryDirectory() as folder:
        write_files(Path(folder), files_of(api.get("Secret", name) or {}))
        try:
            return Authority.load(Path(folder))
        except AuthorityError as error:
            raise BlockedError(f"put the cluster's ca.crt and ca.key into secret {name}") from error


@contextmanager
def administer(api: Kubernetes, cluster: Document) -> Iterator[Admin]:
    """Provide a client for the user ``admin``, which connects on its first request.

    Raises:
        BlockedError: The cluster's CA cannot be read.
    """
    name = cluster["metadata"]["name"]
    voters = [
        f"{name}-{ordinal}.{name}-brokers.{api.namespace}.svc:{CLIENTS}"
        for ordinal in range(cluster["spec"]["voters"])
    ]
    with tempfile.TemporaryDirectory() as profile:
        security = None
        if authority_name(cluster):
            authority = read_authority(api, cluster)
            certificate, key = authority.issue("user", "admin")
            files = {"ca.crt": authority.trusted, "client.crt": certificate, "client.key": key}
            write_files(Path(profile), files)
            security = Security.from_profile(profile)
        with Admin(
            voters,
            security=security,
            client_id="streambus-operator",
            request_timeout_ms=_REQUEST_MS,
            connect_timeout_ms=_CONNECT_MS,
        ) as admin:
            yield admin
