"""Checks local keys, certificates and file permissions for ``streambus security check``."""

from __future__ import annotations

import datetime as dt
import os
import stat
from contextlib import suppress
from typing import TYPE_CHECKING

from cryptography import x509
from cryptography.hazmat.primitives import serialization

from streambus_broker.config.processes import FOLDER
from streambus_broker.security.authority import (
    BRIDGE_FILE,
    CERTIFICATE_FILE,
    KEY_FILE,
    common_name,
)
from streambus_broker.security.lifetimes import (
    DAY_S,
    RENEW,
    REPLACE,
    Lifetime,
    ca_remedy,
    excess_trust,
    issuers_of,
)
from streambus_broker.security.renewal import STEMS
from streambus_client.errors import InputError
from streambus_client.inputs.pem import read_pem
from streambus_client.runtime.paths import exists
from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

_WARN_S = 28 * DAY_S


class CheckResult(NamedTuple):
    """The result of one check.

    Attributes:
        owner: The certificate's owner, or the kind of the checked item.
        ends: The certificate's expiry date.
        file: The location of the checked item.
        problem: The problem and its remedy; empty if there is none.
    """

    owner: str
    ends: str
    file: str
    problem: str


def check_folder(
    folder: Path, now: dt.datetime, *, can_renew: bool = False
) -> Iterator[CheckResult]:
    """Check every certificate in a folder, recursively and in path order.

    Args:
        folder: A broker's certificates, or a profile.
        now: The current time.
        can_renew: Whether ``streambus security renew`` works here; it skips subfolders.
    """
    for path in sorted(folder.rglob("*.crt")):
        if path.name == BRIDGE_FILE:
            continue
        try:
            certificates = x509.load_pem_x509_certificates(read_pem(path))
        except (OSError, ValueError, InputError) as error:
            yield CheckResult("", "", str(path), f"cannot be read: {error}")
            continue
        first, *others = listed = list(map(_lifetime, certificates))
        issuers = [each for each in _issuers_in_use(path.parent) if each in listed]
        if path.name == CERTIFICATE_FILE:
            checked = [(each, ca_remedy(each.name)) for each in issuers or [first]]
        else:
            checked = [(first, RENEW if can_renew and path.parent == folder else REPLACE)]
            checked += [(each, ca_remedy(each.name)) for each in issuers if each in others]
        shown, problem = checked[0][0], _key_problem(certificates[0], path)
        for each, remedy in reversed(checked):
            if warning := each.warning(now.timestamp(), _WARN_S):
                shown, problem = each, f"{warning}: {remedy}"
        expiry = dt.datetime.fromtimestamp(shown.end_s, dt.UTC).date().isoformat()
        yield CheckResult(shown.name or "nobody", expiry, str(path), problem)
        if path.name == CERTIFICATE_FILE and exists(path.with_name(KEY_FILE)):
            excess = excess_trust(_issuers_in_use(path.parent, ("broker",)), listed)
            if excess:
                yield CheckResult("trusted CAs", "", str(path), excess)


def check_data(data_dir: Path) -> Iterator[CheckResult]:
    """Check that other users of this machine cannot read a broker's data."""
    folders = {"data": "records", "meta": "metadata", "audit": "audit log", FOLDER: "processes"}
    for name, what in folders.items():
        folder = data_dir / name
        if exists(folder):
            yield CheckResult(what, "", str(folder), _permission_problem(folder, data_dir))


def check_store(purpose: str, folder: Path) -> Iterator[CheckResult]:
    """Check that a store's folder, if this machine has it, is closed to other users.

    Group read permission is allowed, because the brokers that share the folder may run as different
    users.
    """
    if os.path.isdir(folder):
        problem = f"others on this machine may read it; chmod o= {folder}"
        is_open = folder.stat().st_mode & (stat.S_IROTH | stat.S_IXOTH)
        yield CheckResult(purpose, "", str(folder), problem if is_open else "")


def check_password(profile: Path) -> Iterator[CheckResult]:
    """Check that others cannot read the password of a client profile, if it has one."""
    path = profile / "password"
    if exists(path):
        yield CheckResult("password", "", str(path), _permission_problem(path, profile))


def _permission_problem(path: Path, parent: Path) -> str:
    """Report a path that other users can read; a private parent folder protects it."""
    if all(stat.S_IMODE(each.stat().st_mode) & 0o055 for each in (path, parent)):
        return f"others on this machine may read it; chmod -R go= {parent}"
    return ""


def _lifetime(certificate: x509.Certificate) -> Lifetime:
    start, end = certificate.not_valid_before_utc, certificate.not_valid_after_utc
    names = common_name(certificate), certificate.subject, certificate.issuer
    return Lifetime(start.timestamp(), end.timestamp(), *names)


def _issuers_in_use(folder: Path, stems: tuple[str, ...] = STEMS) -> list[Lifetime]:
    """The CAs on which a folder's certificates depend; ``ca.crt`` may list retired ones too."""
    found = []
    for stem in stems:
        with suppress(OSError, ValueError, InputError):  # the file's own check reports it
            content = read_pem(folder / f"{stem}.crt") + b"\n" + read_pem(folder / CERTIFICATE_FILE)
            first, *others = map(_lifetime, x509.load_pem_x509_certificates(content))
            found += issuers_of(first, others)
    return found


def _key_problem(certificate: x509.Certificate, path: Path) -> str:
    """Check the private key file next to a certificate; a CA's key file may be absent."""
    key_path = path.with_suffix(".key")
    try:
        if stat.S_IMODE(key_path.stat().st_mode) & 0o077:
            return f"others may read its key; chmod 600 {key_path}"
        key = serialization.load_pem_private_key(read_pem(key_path), None)
    except FileNotFoundError:
        return "" if path.stem == "ca" else f"its key is missing: {key_path}"
    except (OSError, ValueError, TypeError) as error:
        return f"its key cannot be read: {error}"
    return "" if key.public_key() == certificate.public_key() else "its key does not match"
