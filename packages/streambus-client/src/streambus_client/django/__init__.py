"""A backend for Django's tasks API, and the management command ``streambus_worker``."""

from streambus_client.django import _api as _api  # first: it explains a missing library
from streambus_client.django._backend import TaskBackend

__all__ = ["TaskBackend"]
