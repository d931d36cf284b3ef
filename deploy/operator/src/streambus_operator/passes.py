"""One pass over a resource of any kind: read it, reconcile it, and write its status."""

from __future__ import annotations

import datetime as dt
from contextlib import closing, contextmanager, suppress
from typing import TYPE_CHECKING

from streambus_client.errors import ClientError, TopicNotFoundError
from streambus_operator import clusters, grants, topics, users
from streambus_operator.access import administer
from streambus_operator.api import Kubernetes
from streambus_operator.errors import BlockedError, OperatorError
from streambus_operator.resources import (
    BLOCKED,
    CLUSTER,
    GRANT,
    TOPIC,
    USER,
    Document,
    Outcome,
    check_identity,
    conflict_of,
    is_deleted,
    name_in_cluster,
    status_of,
)

if TYPE_CHECKING:
    from collections.abc import Iterator

    from streambus_client import Admin


def run(kind: str, name: str) -> Outcome:
    """Reconcile a resource, or clean up after it if it is being deleted.

    Errors from the brokers or from Kubernetes are reported in the outcome.

    Raises:
        KubernetesError: The resource cannot be read, or its status cannot be written.
    """
    with closing(Kubernetes()) as api:
        resource = api.get(kind, name)
        if resource is None:
            return Outcome()
        try:
            if is_deleted(resource):
                _clean_up(api, resource)
                return Outcome()
            outcome = _reconcile(api, resource)
        except BlockedError as error:
            outcome = Outcome(BLOCKED, str(error))
        except (OperatorError, ClientError) as error:
            outcome = Outcome("Failed", str(error))
        now = dt.datetime.now(dt.UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        api.report(resource, status_of(resource, outcome, now))
        return outcome


def _reconcile(api: Kubernetes, resource: Document) -> Outcome:
    kind, spec = resource["kind"], resource["spec"]
    if kind == CLUSTER:
        return clusters.reconcile(api, resource)
    cluster = api.get(CLUSTER, spec["cluster"])
    if cluster is None:
        raise BlockedError(f"there is no {CLUSTER} {spec['cluster']} in this namespace")
    # A topic that is created before all brokers have joined would get too few replicas.
    if not cluster.get("status", {}).get("clusterId"):
        return Outcome("Waiting", "the cluster has not formed yet")
    siblings = _siblings(api, resource)
    with _managing(api, cluster) as admin:
        if kind == GRANT:
            return grants.reconcile(admin, resource, siblings)
        if rival := conflict_of(resource, siblings):
            raise BlockedError(f"{kind} {rival} has the same name in the cluster: delete one")
        if kind == USER:
            return users.reconcile(api, admin, cluster, resource)
        outcome = topics.reconcile(admin, resource)
        api.report(resource, {"settings": sorted(spec.get("config", ()))})
        return outcome


def _clean_up(api: Kubernetes, resource: Document) -> None:
    kind, spec = resource["kind"], resource["spec"]
    if kind == CLUSTER:
        return  # Kubernetes deletes the objects that it owns; claims and authority stay
    if kind == TOPIC:
        managed = "settings" in resource.get("status", {})
        if spec["deletionPolicy"] != "Delete" or not managed:
            return
    cluster = api.get(CLUSTER, spec["cluster"])
    if cluster is None or is_deleted(cluster):
        return
    siblings = _siblings(api, resource)
    with _managing(api, cluster) as admin:
        if kind == GRANT:
            grants.reconcile(admin, resource, siblings)
        elif conflict_of(resource, siblings):
            return
        elif kind == USER:
            users.remove(api, admin, resource)
        else:
            with suppress(TopicNotFoundError):
                admin.delete_topic(name_in_cluster(resource))


@contextmanager
def _managing(api: Kubernetes, cluster: Document) -> Iterator[Admin]:
    """Provide an admin client if the cluster's topics, users and grants may be changed now."""
    if cluster["spec"]["paused"]:
        raise BlockedError("the cluster is paused")
    with administer(api, cluster) as admin:
        check_identity(cluster, admin.describe_cluster().cluster_id)
        yield admin


def _siblings(api: Kubernetes, resource: Document) -> list[Document]:
    cluster = resource["spec"]["cluster"]
    return [each for each in api.find(resource["kind"]) if each["spec"]["cluster"] == cluster]
