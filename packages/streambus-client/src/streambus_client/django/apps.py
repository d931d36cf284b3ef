"""The configuration of the Django application, which provides the management command."""

from django.apps import AppConfig


class StreamBusConfig(AppConfig):  # type: ignore[misc]  # Django has no annotations
    """Sets the label, which would otherwise be ``django``."""

    name = "streambus_client.django"
    label = "streambus"
