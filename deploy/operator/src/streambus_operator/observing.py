"""Gathers the input of `planning` from Kubernetes and from the brokers."""

from __future__ import annotations

import re
from dataclasses import replace
from typing import TYPE_CHECKING

from streambus_client.errors import ClientError, TopicNotFoundError
from streambus_operator.planning import Claim, Observed, Pod
from streambus_operator.resources import ACCEPT_LOSS, DRAINING, LOST, Document, is_deleted
from streambus_protocol import COORDINATION_TOPIC

if TYPE_CHECKING:
    from streambus_client import Admin, PartitionInfo
    from streambus_operator.api import Kubernetes

CLAIM = "PersistentVolumeClaim"


def by_broker(api: Kubernetes, kind: str, cluster: str) -> dict[int, Document]:
    """Read a cluster's pods or volume claims, by node id. Pod NAME-0 is broker 1."""
    labels = {"app.kubernetes.io/name": "streambus", "app.kubernetes.io/instance": cluster}
    return {
        int(match[1]) + 1: each
        for each in api.find(kind, labels)
        if (match := re.fullmatch(rf"(?:data-)?{cluster}-(\d+)", each["metadata"]["name"]))
    }


def observe(api: Kubernetes, admin: Admin, resource: Document, stateful_set: Document) -> Observed:
    """Describe a cluster. Unresponsive brokers are reported in the result, without an error.

    Raises:
        KubernetesError: The API server refuses a read.
    """
    name, size = resource["metadata"]["name"], stateful_set["spec"]["replicas"]
    try:
        cluster, silence = admin.describe_cluster(), ""
    except ClientError as error:
        cluster, silence = None, str(error)
    pods = {
        number: _pod(each, stateful_set["status"]["updateRevision"])
        for number, each in by_broker(api, "Pod", name).items()
        if not is_deleted(each)
    }
    claims = {
        number: _claim(each, cluster.cluster_id if cluster else None)
        for number, each in by_broker(api, CLAIM, name).items()
        if number in pods or not is_deleted(each)
    }
    balanced_for = resource.get("status", {}).get("balancedFor", size)
    wanted, processes = resource["spec"]["replicas"], resource["spec"].get("processes")
    seen = Observed(wanted, size, balanced_for, pods, claims, cluster, silence, processes=processes)
    if cluster is None or not seen.needs_partitions:
        return seen
    try:
        return replace(seen, partitions=_partitions(admin))
    except ClientError as error:
        return replace(seen, silence=str(error))


def _pod(pod: Document, revision: str) -> Pod:
    status = pod["status"]
    conditions = {each["type"]: each["status"] for each in status.get("conditions", ())}
    states = {each["name"]: each["state"] for each in status.get("containerStatuses", ())}
    return Pod(
        running="running" in states.get("broker", ()),
        ready=conditions.get("Ready") == "True",
        outdated=pod["metadata"]["labels"]["controller-revision-hash"] != revision,
    )


def _claim(claim: Document, cluster_id: str | None) -> Claim:
    annotations = claim["metadata"].get("annotations", {})
    given_up = annotations.get(LOST) in ("true", ACCEPT_LOSS) or is_deleted(claim)
    return Claim(
        lost=given_up or claim["status"].get("phase") == "Lost",
        loss_accepted=annotations.get(LOST) == ACCEPT_LOSS,
        draining=DRAINING in annotations and annotations[DRAINING] == cluster_id,
    )


def _partitions(admin: Admin) -> dict[str, PartitionInfo]:
    found = {}
    for name in (*(each.name for each in admin.list_topics()), COORDINATION_TOPIC):
        try:
            topic = admin.describe_topic(name)
        except TopicNotFoundError:
            continue
        found.update({f"{name}[{each.partition}]": each for each in topic.partitions})
    return found
