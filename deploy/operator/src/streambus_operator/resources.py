"""Names and conventions that all of the operator's resources share. Pure."""

from __future__ import annotations

from typing import Any, NamedTuple

from streambus_operator.errors import BlockedError

Document = dict[str, Any]
"""A Kubernetes object, or a part of one, as JSON."""

GROUP, VERSION = "streambus.io", "v1alpha1"
CLUSTER, TOPIC, USER, GRANT = (f"StreamBus{each}" for each in ("Cluster", "Topic", "User", "Grant"))
READY, BLOCKED = "Ready", "Blocked"

LOST = f"{GROUP}/lost"
"""A person annotates a claim with this to have its volume replaced: "true" or `ACCEPT_LOSS`."""
ACCEPT_LOSS = "accept-data-loss"
DRAINING = f"{GROUP}/draining"
"""The operator annotates a claim with this before it removes the broker: the cluster's id."""
FOUNDED = f"{GROUP}/founded-with"
"""On a claim: the fields of the cluster's spec that must not change while the volume lives."""
CLUSTER_ID = f"{GROUP}/cluster-id"
"""A person annotates a cluster with its new id, after all of its volumes were lost."""


class Outcome(NamedTuple):
    """The result of one pass over a resource.

    Attributes:
        reason: One word for the Ready condition; `READY` if nothing is left to do.
        message: The operator's current action, or its reason to wait.
    """

    reason: str = READY
    message: str = ""


def plural(kind: str) -> str:
    """Return the name of a kind in the API's paths."""
    return (kind[:-1] + "ies" if kind.endswith("y") else kind + "s").lower()


def name_in_cluster(resource: Document) -> str:
    """Return the name of a topic or user: ``spec.name``, or the resource's own name."""
    return str(resource["spec"].get("name", resource["metadata"]["name"]))


def is_deleted(document: Document) -> bool:
    """Tell whether an object only waits for its finalizers."""
    return "deletionTimestamp" in document["metadata"]


def reference_to(owner: Document) -> Document:
    """Return the owner reference by which Kubernetes deletes an object together with its owner."""
    names = {key: owner["metadata"][key] for key in ("name", "uid")}
    return {"apiVersion": owner["apiVersion"], "kind": owner["kind"], "controller": True, **names}


def is_owned(document: Document, owner: Document) -> bool:
    """Tell whether an object was created for this resource."""
    references = document["metadata"].get("ownerReferences", ())
    return any(each["uid"] == owner["metadata"]["uid"] for each in references)


def rival_of(resource: Document, siblings: list[Document]) -> str | None:
    """Return the name of another resource that manages the same topic or user, if there is one.

    The oldest resource manages it. A resource that is being deleted yields to every other one, so
    its deletion never removes a topic or user that is still declared.
    """

    def rank(each: Document) -> tuple[bool, str, str]:
        return is_deleted(each), each["metadata"]["creationTimestamp"], each["metadata"]["name"]

    same = [each for each in siblings if name_in_cluster(each) == name_in_cluster(resource)]
    first: str = min([resource, *same], key=rank)["metadata"]["name"]
    return None if first == resource["metadata"]["name"] else first


def check_identity(cluster: Document, cluster_id: str) -> None:
    """Check that the brokers are still the cluster that the resource has known.

    Raises:
        BlockedError: They have founded a new cluster, and no person has accepted it. Creating its
            topics would hide the loss, and make it refuse a restore.
    """
    known = cluster.get("status", {}).get("clusterId", cluster_id)
    if cluster_id not in (known, cluster["metadata"].get("annotations", {}).get(CLUSTER_ID)):
        raise BlockedError(
            "the brokers have founded a new, empty cluster: restore the backup, then annotate the"
            f" {CLUSTER} with {CLUSTER_ID}={cluster_id}"
        )


def status_of(resource: Document, outcome: Outcome, now: str) -> Document:
    """Return the part of the status that reports an outcome; ``now`` is in RFC 3339."""
    generation, ready = resource["metadata"]["generation"], str(outcome.reason == READY)
    before = resource.get("status", {}).get("conditions", ())
    since = next((each["lastTransitionTime"] for each in before if each["status"] == ready), now)
    condition = {
        "type": READY,
        "status": ready,
        "reason": outcome.reason,
        "message": outcome.message,
        "observedGeneration": generation,
        "lastTransitionTime": since,
    }
    return {"observedGeneration": generation, "conditions": [condition]}
