"""Errors of the operator. Their messages appear in the status of the resource."""

from __future__ import annotations


class OperatorError(Exception):
    """The base class of the operator's errors, all of which are retried."""


class BlockedError(OperatorError):
    """Reconciliation needs manual intervention; the message says what to do."""


class KubernetesError(OperatorError):
    """The API server refused a request.

    Attributes:
        code: The HTTP status.
    """

    def __init__(self, code: int, message: str) -> None:
        self.code = code
        super().__init__(f"Kubernetes returned {code}: {message}")
