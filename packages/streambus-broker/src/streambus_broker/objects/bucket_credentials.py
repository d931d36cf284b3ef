"""Loads the credentials that obstore does not read itself, through the vendors' libraries.

obstore reads neither AWS profiles nor Google's files for workload identity federation. A profile is
selected by a variable of its own: an inherited ``AWS_PROFILE`` must not change the identity of a
backup that uses the machine's role.
"""

from __future__ import annotations

import datetime as dt
import json
import os
from importlib import import_module
from typing import Any

from streambus_broker.errors import BackupError

_AWS_PROFILE = "BACKUP_AWS_PROFILE"
_AWS_REFRESH = dt.timedelta(minutes=9)
"""botocore renews temporary credentials at least ten minutes before they expire."""
_GOOGLE_SCOPE = "https://www.googleapis.com/auth/cloud-platform"
_GOOGLE_FEDERATED_TYPES = ("external_account", "impersonated_service_account")


def credential_options(url: str) -> dict[str, Any]:
    """Return obstore's options for the environment's credentials; empty if it needs none.

    Raises:
        BackupError: The vendor's library is not installed, or the profile does not exist.
    """
    variable = os.environ.get
    if url.startswith("s3:") and (profile := variable(_AWS_PROFILE)):
        return _aws_profile_options(url, profile)
    if url.startswith("gs:") and not variable("GOOGLE_SERVICE_ACCOUNT"):
        return _google_options(url, variable("GOOGLE_APPLICATION_CREDENTIALS", ""))
    return {}


def _aws_profile_options(url: str, name: str) -> dict[str, Any]:
    session = _import(url, "botocore.session", "botocore", _AWS_PROFILE).Session(profile=name)
    try:
        profile = session.get_scoped_config()
    except import_module("botocore.exceptions").BotoCoreError as exc:
        raise BackupError(url, f"cannot be opened: {exc}", f"correct {_AWS_PROFILE}") from exc

    def provide() -> dict[str, Any]:
        if (credentials := session.get_credentials()) is None:
            raise PermissionError(f"the profile {session.profile} has no credentials")
        current = credentials.get_frozen_credentials()
        return {
            "access_key_id": current.access_key,
            "secret_access_key": current.secret_key,
            "token": current.token,
            "expires_at": dt.datetime.now(dt.UTC) + _AWS_REFRESH,
        }

    options: dict[str, Any] = {"credential_provider": provide}
    for key, variables in (
        ("region", ("AWS_REGION", "AWS_DEFAULT_REGION")),
        ("endpoint_url", ("AWS_ENDPOINT", "AWS_ENDPOINT_URL")),
    ):
        if key in profile and not any(map(os.environ.get, variables)):
            options[key] = profile[key]
    return options


def _google_options(url: str, path: str) -> dict[str, Any]:
    try:
        with open(path, "rb") as file:
            kind = json.load(file)["type"]
    except (OSError, ValueError, KeyError, TypeError):
        return {}  # there is no file, or obstore reports its defect
    if kind not in _GOOGLE_FEDERATED_TYPES:
        return {}
    transport = _import(url, "google.auth.transport.requests", "google-auth[requests]", path)

    def provide() -> dict[str, Any]:
        credentials = import_module("google.auth").default()[0].with_scopes([_GOOGLE_SCOPE])
        credentials.refresh(transport.Request())
        return {"token": credentials.token, "expires_at": credentials.expiry.replace(tzinfo=dt.UTC)}

    return {"credential_provider": provide}


def _import(url: str, module: str, distribution: str, purpose: str) -> Any:
    try:
        return import_module(module)
    except ImportError:
        remedy = f"run `pip install '{distribution}'` here and on every broker"
        raise BackupError(url, f"needs a library to use {purpose}", remedy) from None
