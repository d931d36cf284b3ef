"""Errors of the operator. Their messages appear in the status of the resource."""

from __future__ import annotations


class OperatorError(Exception):
    """The root of the operator's errors. The operator retries after each of them."""


class BlockedError(OperatorError):
    """A person has to act before the resource can be reconciled; the message says how."""


class KubernetesError(OperatorError):
    """The API server refused a request.

    Attributes:
        code: The HTTP status.
    """

    def __init__(self, code: int, message: str) -> None:
        self.code = code
        super().__init__(f"Kubernetes answered {code}: {message}")
