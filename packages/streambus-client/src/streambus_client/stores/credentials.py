"""Provides the credentials that obstore does not load correctly itself.

obstore reads neither AWS profiles nor Google's files for workload identity federation, so the
vendors' libraries load those. It also combines a store's own keys with those in the environment,
unless a provider supplies them. All options here have their canonical names.
"""

from __future__ import annotations

import datetime as dt
import json
import os
from collections.abc import Callable, Mapping
from importlib import import_module
from typing import Any

from streambus_client.errors import InputError
from streambus_client.stores.options import CREDENTIAL_FILES, CREDENTIALS, SECRETS

Provider = Callable[[], dict[str, Any]]

_AWS_REFRESH = dt.timedelta(minutes=9)
"""botocore renews temporary credentials at least ten minutes before they expire."""
_AWS_FILES = {"shared_credentials_file": "~/.aws/credentials", "config_file": "~/.aws/config"}
_AZURE_FIELDS = {"token": "token", "account_key": "access_key", "sas_key": "sas_token"}
_GOOGLE_SCOPE = "https://www.googleapis.com/auth/cloud-platform"
_GOOGLE_FEDERATED_TYPES = ("external_account", "impersonated_service_account")


def credential_files(own: Mapping[str, str], inherited: Mapping[str, str]) -> list[str]:
    """The files that a client reads only once, given a store's options and the environment's."""
    if "profile" in own:
        return [os.path.expanduser(inherited.get(*each)) for each in _AWS_FILES.items()]
    return [each for name, each in {**inherited, **own}.items() if name in CREDENTIAL_FILES]


def load_profile(
    name: str, on_secrets: Callable[[list[str]], None]
) -> tuple[Provider, dict[str, str]]:
    """Return an AWS profile's credentials, and its region and endpoint.

    ``on_secrets`` receives the secret values each time that the credentials are loaded.

    Raises:
        InputError: botocore is not installed, or the profile does not exist.
    """
    subject = f"the AWS profile {name}"
    session = _import("botocore.session", "botocore", subject).Session(profile=name)
    try:
        profile = session.get_scoped_config()
    except import_module("botocore.exceptions").BotoCoreError as exc:
        raise InputError(subject, f"cannot be loaded: {exc}") from exc

    def provide() -> dict[str, Any]:
        try:
            credentials = session.get_credentials()
            current = credentials and credentials.get_frozen_credentials()
        except Exception as exc:  # botocore's errors have no common base class
            raise PermissionError(f"{subject} cannot be used: {exc}") from exc
        if current is None:
            raise PermissionError(f"{subject} has no credentials")
        on_secrets([each for each in (current.secret_key, current.token) if each])
        return {
            "access_key_id": current.access_key,
            "secret_access_key": current.secret_key,
            "token": current.token,
            "expires_at": dt.datetime.now(dt.UTC) + _AWS_REFRESH,
        }

    return provide, {key: profile[key] for key in ("region", "endpoint_url") if key in profile}


def choose_provider(
    url: str, own: Mapping[str, str], inherited: Mapping[str, str]
) -> Provider | None:
    """Return the provider for a store without a profile; None if obstore needs none.

    Raises:
        InputError: Google's library is needed, and is not installed.
    """
    keys: dict[str, Any] = {}
    if url.startswith("gs:"):
        chosen = own if own.keys() & CREDENTIALS else inherited
        if not chosen.get("service_account"):
            return _google_provider(chosen.get("application_credentials", ""))
    elif url.startswith("az:"):
        keys = {field: own[name] for name, field in _AZURE_FIELDS.items() if name in own}
    elif own.keys() >= {"access_key_id", "secret_access_key"}:
        keys = {name: own.get(name) for name in ("access_key_id", "secret_access_key", "token")}
        if inherited.get("access_key_id") in (None, own["access_key_id"]):
            return None  # a session token in the environment belongs to this key
    return (lambda: {**keys, "expires_at": None}) if keys else None


def check_unmixed(own: Mapping[str, str], inherited: Mapping[str, str]) -> None:
    """Check that no key in the environment outranks or completes a store's own credentials.

    Raises:
        InputError: The store could be used with the environment's identity.
    """
    others = (inherited.keys() & {*SECRETS, "service_account", "access_key_id"}) - own.keys()
    is_same = all(inherited.get(name) == own[name] for name in own.keys() & CREDENTIALS)
    if others and not is_same:
        raise InputError(
            "the store's credentials",
            f"would be combined with the environment's {min(others)}; move the environment's"
            " credentials into the stores file",
        )


def _google_provider(path: str) -> Provider | None:
    try:
        with open(path, "rb") as file:
            account = json.load(file)
        if account["type"] not in _GOOGLE_FEDERATED_TYPES:
            return None
    except OSError, ValueError, KeyError, TypeError:
        return None  # there is no file, or obstore reports its defect
    transport = _import("google.auth.transport.requests", "google-auth[requests]", path)

    def provide() -> dict[str, Any]:
        credentials = _google_credentials(account).with_scopes([_GOOGLE_SCOPE])
        credentials.refresh(transport.Request())
        return {"token": credentials.token, "expires_at": credentials.expiry.replace(tzinfo=dt.UTC)}

    return provide


def _google_credentials(account: dict[str, Any]) -> Any:
    """Choose the class for a federation file; the library's generic loader is deprecated."""
    if account["type"] != "external_account":
        loader = import_module("google.auth.impersonated_credentials").Credentials
        return loader.from_impersonated_service_account_info(account)
    source = account.get("credential_source", {})
    kinds = {"environment_id": "aws", "executable": "pluggable"}
    module = next((each for key, each in kinds.items() if key in source), "identity_pool")
    return import_module(f"google.auth.{module}").Credentials.from_info(account)


def _import(module: str, distribution: str, subject: str) -> Any:
    try:
        return import_module(module)
    except ImportError:
        raise InputError(subject, f"needs a library: run `pip install '{distribution}'`") from None
