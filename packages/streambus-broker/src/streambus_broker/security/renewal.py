"""Renews certificates on a machine that has the CA private key.

Needs neither a broker nor a quorum, so it works even when all certificates have expired.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from cryptography import x509
from cryptography.x509.oid import ExtensionOID

from streambus_broker.security.anchors import outdated_copy
from streambus_broker.security.authority import CERTIFICATE_FILE, AuthorityError, write_files
from streambus_broker.security.principal import Principal, parse_uri
from streambus_client.errors import InputError
from streambus_client.inputs.pem import read_pem
from streambus_client.runtime.paths import exists

if TYPE_CHECKING:
    from pathlib import Path

    from streambus_broker.security.authority import Authority

STEMS = ("broker", "client")


def owner_of(certificate: bytes) -> tuple[Principal, list[str]]:
    """A certificate's owner, and its hosts.

    Raises:
        AuthorityError: The certificate names no user or broker of a cluster.
    """
    try:
        read = x509.load_pem_x509_certificate(certificate)
        found = read.extensions.get_extension_for_oid(ExtensionOID.SUBJECT_ALTERNATIVE_NAME)
    except (ValueError, x509.ExtensionNotFound) as exc:
        raise AuthorityError(f"not a StreamBus certificate: {exc}") from exc
    names = found.value
    assert isinstance(names, x509.SubjectAlternativeName)
    uris = names.get_values_for_type(x509.UniformResourceIdentifier)
    owner = parse_uri(uris[0]) if len(uris) == 1 else None
    if owner is None:
        raise AuthorityError("this certificate names no StreamBus user or broker")
    hosts = names.get_values_for_type(x509.DNSName)
    return owner, [*hosts, *map(str, names.get_values_for_type(x509.IPAddress))]


def renew_folder(authority: Authority, folder: Path, *, is_new: bool = False) -> list[str]:
    """Renew the certificates in a folder; return their owners.

    Args:
        authority: Signs the certificates.
        folder: The folder to update atomically.
        is_new: Whether ``authority`` is a new CA. Its files then replace the folder's CA in the
            same atomic write.

    Raises:
        AuthorityError: A certificate is damaged, or belongs to another cluster.
        OSError: The folder cannot be written.
    """
    renewed = []
    files = authority.files() if is_new else {}
    for stem in STEMS:
        path = folder / f"{stem}.crt"
        if not exists(path):
            continue
        owner, hosts = owner_of(read_pem(path))
        if owner.domain != authority.domain:
            raise AuthorityError(f"{path} was issued by another cluster's CA")
        pair = authority.issue(owner.kind, owner.name, hosts)
        files[CERTIFICATE_FILE] = _trusted_in(folder, authority)
        files |= {f"{stem}.crt": pair.certificate, f"{stem}.key": pair.key}
        renewed.append(str(owner))
    if files:
        write_files(folder, files)
    return renewed


def client_warning(authority: Authority, profile: Path) -> str:
    """Say if profiles like this one will fail although the brokers have a newer CA; else empty."""
    if not exists(profile / "client.crt"):  # `renew_folder` leaves it alone
        return ""
    try:
        anchors = x509.load_pem_x509_certificates(read_pem(profile / CERTIFICATE_FILE))
    except FileNotFoundError, InputError, ValueError:
        return ""
    copy = outdated_copy(x509.load_pem_x509_certificate(authority.trusted), anchors)
    if copy is None:
        return ""
    return (
        f"warning: other profiles still hold the former CA, which expires on"
        f" {copy.not_valid_after_utc:%Y-%m-%d}; give {profile / CERTIFICATE_FILE} to every client,"
        " including those with a password"
    )


def _trusted_in(folder: Path, authority: Authority) -> bytes:
    """The new ``ca.crt`` of a broker's folder or of a client profile."""
    if exists(folder / "broker.crt"):
        return authority.trusted
    try:
        former = read_pem(folder / CERTIFICATE_FILE)
    except FileNotFoundError, InputError:
        former = b""
    return authority.trusted_by_clients(former)
