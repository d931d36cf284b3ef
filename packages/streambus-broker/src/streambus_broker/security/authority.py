"""The cluster's own certificate authority: makes keys and signs certificates, ECDSA P-256.

Imported by ``streambus security``, and by a broker only when it renews a certificate. Serving TLS
needs only the standard ``ssl`` module.
"""

from __future__ import annotations

import datetime as dt
import hashlib
import ipaddress
import os
import re
import secrets
import stat
from contextlib import suppress
from typing import TYPE_CHECKING, TypeAlias

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from streambus_broker.errors import BrokerError
from streambus_broker.security.anchors import cas_above, client_anchors
from streambus_broker.security.credentials import COMMITTED_FILE, ISSUED_MARK
from streambus_broker.security.lifetimes import OWN_CA_PREFIX, REPLACE_CA, ca_remedy, is_own_ca
from streambus_broker.security.principal import BROKER, Principal
from streambus_client.inputs.pem import read_pem
from streambus_client.runtime.paths import exists
from streambus_client.runtime.system import fsync
from streambus_protocol import NamedTuple
from streambus_storage import RealFileSystem

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from pathlib import Path

_SigningKey: TypeAlias = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey
"""A CA's private key; existing corporate CAs often use RSA."""
AUTHORITY_DAYS = 3650
BROKER_DAYS = 90
"""How long a broker certificate is valid; `streambus_broker.security.renewal` renews it."""
USER_DAYS = 730
_CLOCK_SKEW = dt.timedelta(hours=1)
CERTIFICATE_FILE, KEY_FILE, BRIDGE_FILE = "ca.crt", "ca.key", "ca-bridge.crt"


class AuthorityError(BrokerError):
    """The CA's files are missing or invalid."""


class CertificateAndKey(NamedTuple):
    """A certificate and its key, both as PEM.

    Attributes:
        certificate: The public certificate, optionally followed by its chain to a CA.
        key: The private key.
    """

    certificate: bytes
    key: bytes


class Authority:
    """Signs the certificates of one cluster.

    After a rotation, the new CA has the old CA's name but a different key. The old CA cross-signs
    the new CA's certificate, which creates the *bridge*: a peer that knows only the old CA still
    trusts certificates from the new CA.

    Args:
        certificate: The CA's own certificate.
        key: The CA's signing key.
        older: Certificates of former CAs that are still trusted, as PEM.
        bridge: This CA's certificate as signed by the former one, as PEM; empty without one.
        clock: Returns the issue time of certificates.

    Attributes:
        domain: The CA's name, which every certificate carries.
    """

    def __init__(
        self,
        certificate: x509.Certificate,
        key: _SigningKey,
        older: bytes = b"",
        bridge: bytes = b"",
        clock: Callable[[], dt.datetime] | None = None,
    ) -> None:
        self._certificate = certificate
        self._key = key
        self._previous_cas = older
        self._bridge = bridge
        self._clock = clock or _now
        self.domain = _domain(certificate)

    @classmethod
    def create(cls, clock: Callable[[], dt.datetime] | None = None) -> Authority:
        """Create a CA with a unique name; ``clock`` is as in the constructor."""
        key = ec.generate_private_key(ec.SECP256R1())
        name = _x509_name(OWN_CA_PREFIX + secrets.token_hex(8))
        return cls(_make_ca_certificate(name, key, name, key), key, clock=clock)

    @classmethod
    def load(cls, folder: Path) -> Authority:
        """Load a CA from its folder, after completing any write interrupted by a crash.

        Raises:
            AuthorityError: The folder has no valid CA.
            OSError: The interrupted write cannot be finished.
        """
        finish_writing(folder)
        if exists(folder / CERTIFICATE_FILE) and not exists(folder / KEY_FILE):
            advice = "run this command where it is, or have your external CA issue the certificates"
            raise AuthorityError(f"{folder} has no {KEY_FILE}; {advice}")
        bridge = folder / BRIDGE_FILE
        cross_signed = bridge.read_bytes() if exists(bridge) else b""
        return read_authority(folder / CERTIFICATE_FILE, folder / KEY_FILE, cross_signed)

    def without_trust_in_chain(self) -> Authority:
        """This CA without the CAs above it, through which brokers would trust its siblings."""
        others = x509.load_pem_x509_certificates(self.trusted)[1:]
        above = cas_above(self._certificate, others)
        trusted = b"".join(_pem(each) for each in others if each not in above)
        return Authority(self._certificate, self._key, trusted, self._bridge, self._clock)

    def create_successor(self) -> Authority:
        """Create this CA's successor; both are trusted until the old CA is dropped.

        Raises:
            AuthorityError: This is an external CA, whose name StreamBus must not take.
        """
        self._check_own()
        key = ec.generate_private_key(ec.SECP256R1())
        name = self._certificate.subject
        bridge = _make_ca_certificate(name, key, name, self._key)
        older = _pem(self._certificate) + self._unexpired_previous_cas()
        return Authority(_make_ca_certificate(name, key, name, key), key, older, _pem(bridge))

    def _check_own(self) -> None:
        if not is_own_ca(name := common_name(self._certificate)):
            problem = f"nothing was changed: {name!r} is an external CA, which only you can replace"
            raise AuthorityError(f"{problem}; {REPLACE_CA}")

    @property
    def has_predecessor(self) -> bool:
        """Whether an earlier rotation is unfinished: a former CA is still trusted."""
        return bool(self._bridge and self._unexpired_previous_cas())

    def _unexpired_previous_cas(self) -> bytes:
        """The other trusted certificates that have not expired, as PEM."""
        older = x509.load_pem_x509_certificates(self._previous_cas) if self._previous_cas else []
        return b"".join(_pem(each) for each in older if each.not_valid_after_utc > self._clock())

    def without_predecessors(self) -> Authority:
        """This CA without its predecessors, whose certificates are then rejected.

        Raises:
            AuthorityError: This is an external CA, so the other certificates may be its chain.
        """
        if not self._bridge:  # releases up to 0.9 also began rotations of external CAs
            self._check_own()
        return Authority(self._certificate, self._key)

    @property
    def trusted(self) -> bytes:
        """The brokers' trust roots, as PEM: the certificates of this CA and of former ones."""
        return _pem(self._certificate) + self._previous_cas

    @property
    def other_trusted_names(self) -> list[str]:
        """The names of the CAs that brokers trust besides this one."""
        return [common_name(each) for each in x509.load_pem_x509_certificates(self.trusted)[1:]]

    def trusted_by_clients(self, former: bytes = b"") -> bytes:
        """The ``ca.crt`` of a client profile; ``former`` is the file that it replaces, if any."""
        try:
            known = x509.load_pem_x509_certificates(former)
        except ValueError:
            known = []
        trusted = x509.load_pem_x509_certificates(self.trusted)
        return b"".join(map(_pem, client_anchors(trusted, self._key, known)))

    def files(self) -> dict[str, bytes]:
        """The files that `load` reads."""
        return {
            KEY_FILE: _key_pem(self._key),
            CERTIFICATE_FILE: self.trusted,
            BRIDGE_FILE: self._bridge,
        }

    def check_valid(self) -> None:
        """Check that the CA can still issue valid certificates.

        Raises:
            AuthorityError: The CA's own certificate has expired.
        """
        if self._certificate.not_valid_after_utc <= self._clock():
            advice = ca_remedy(common_name(self._certificate))
            raise AuthorityError(f"the CA certificate has expired: {advice}")

    def issue(self, kind: str, name: str, hosts: Iterable[str] = ()) -> CertificateAndKey:
        """Create a key and sign its certificate.

        Args:
            kind: ``broker`` or ``user``.
            name: The node id, or the user's name.
            hosts: Names and addresses under which clients reach a broker.

        Raises:
            AuthorityError: The CA's own certificate has expired.
        """
        key = ec.generate_private_key(ec.SECP256R1())
        principal = Principal(self.domain, kind, name)
        return CertificateAndKey(self._sign(key.public_key(), principal, hosts), _key_pem(key))

    def sign(self, request: bytes, principal: Principal, hosts: Iterable[str]) -> bytes:
        """Issue a certificate for a certificate signing request (CSR).

        Args:
            request: The CSR as PEM. Only its key is used; the caller decides the owner.
            principal: The certificate's owner.
            hosts: Names and addresses under which clients reach a broker.

        Raises:
            AuthorityError: The request is malformed, or not signed by its own key, or the CA's
                certificate has expired.
        """
        try:
            csr = x509.load_pem_x509_csr(request)
            key = csr.public_key()
            is_valid = csr.is_signature_valid and isinstance(key, ec.EllipticCurvePublicKey)
        except (ValueError, TypeError, UnsupportedAlgorithm) as exc:
            raise AuthorityError(f"invalid signing request: {exc}") from exc
        if not is_valid:
            raise AuthorityError("a signing request needs an ECDSA key and a valid signature")
        assert isinstance(key, ec.EllipticCurvePublicKey)
        return self._sign(key, principal, hosts)

    def _sign(
        self, key: ec.EllipticCurvePublicKey, principal: Principal, hosts: Iterable[str]
    ) -> bytes:
        self.check_valid()
        names: list[x509.GeneralName] = [x509.UniformResourceIdentifier(principal.uri)]
        names += map(_subject_alt_name, dict.fromkeys(hosts))
        uses, days = [ExtendedKeyUsageOID.CLIENT_AUTH], USER_DAYS
        if principal.kind == BROKER:
            uses.append(ExtendedKeyUsageOID.SERVER_AUTH)
            days = BROKER_DAYS
        issuer, subject = self._certificate.subject, _x509_name(str(principal))
        if not is_own_ca(common_name(self._certificate)):  # for `issued_at_s`
            mark = x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, ISSUED_MARK)
            subject = x509.Name([mark, *subject])
        certificate = (
            _certificate_builder(subject, issuer, key, self._key.public_key(), days, self._clock())
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(x509.SubjectAlternativeName(names), critical=False)
            .add_extension(x509.ExtendedKeyUsage(uses), critical=False)
            .sign(self._key, hashes.SHA256())
        )
        is_intermediate = self._certificate.issuer != issuer  # the peer may know only the root
        return _pem(certificate) + (_pem(self._certificate) if is_intermediate else self._bridge)


def read_authority(certificate: Path, key: Path, bridge: bytes = b"") -> Authority:
    """Read a CA's files.

    Args:
        certificate: The certificate file: this CA's first, then former ones that are still trusted.
        key: The key file, without a password.
        bridge: This CA's certificate as cross-signed by the previous CA; see `Authority`.

    Raises:
        AuthorityError: The files are not a CA's, or do not belong together.
    """
    try:
        first, *others = x509.load_pem_x509_certificates(read_pem(certificate))
        private_key = serialization.load_pem_private_key(read_pem(key), None)
    except (OSError, ValueError, TypeError) as exc:
        problem = f"{certificate} and {key} are not a CA certificate and its key: {exc}"
        raise AuthorityError(problem) from exc
    if not isinstance(private_key, ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey):
        raise AuthorityError(f"{key} is neither an ECDSA nor an RSA key")
    if private_key.public_key() != first.public_key():
        raise AuthorityError(f"{key} is not the private key of {certificate}")
    return Authority(first, private_key, b"".join(map(_pem, others)), bridge)


def make_csr() -> CertificateAndKey:
    """Generate a key and its CSR; the CSR is returned in the ``certificate`` field."""
    key = ec.generate_private_key(ec.SECP256R1())
    request = x509.CertificateSigningRequestBuilder().subject_name(_x509_name("renewal"))
    signed = request.sign(key, hashes.SHA256())
    return CertificateAndKey(signed.public_bytes(serialization.Encoding.PEM), _key_pem(key))


def write_files(folder: Path, files: dict[str, bytes]) -> None:
    """Write a set of files atomically; `_inherit_access` sets their permissions.

    Each file is synced as ``NAME.new``. Writing a list of the file names then commits the change,
    and the files are renamed. After a crash, `finish_writing` completes the remaining renames.
    """
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    finish_writing(folder)
    for name, content in (files | {COMMITTED_FILE: "\n".join(files).encode()}).items():
        new = folder / f"{name}.new"
        new.unlink(missing_ok=True)
        with open(os.open(new, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
            _inherit_access(file.fileno(), folder / name)
            file.write(content)
            file.flush()
            fsync(file.fileno())
    sync_folder(folder)
    (folder / f"{COMMITTED_FILE}.new").replace(folder / COMMITTED_FILE)
    sync_folder(folder)
    finish_writing(folder)


def _inherit_access(descriptor: int, replaced: Path) -> None:
    """Give a newly written file the owner and mode of the file that it replaces.

    This lets the broker's account read files written by root. A file that replaces nothing gets the
    owner, but not the mode, of the folder's ``ca.crt``. A private key never inherits a
    world-readable mode.
    """
    if not hasattr(os, "fchown"):  # on Windows, a file inherits its folder's permissions
        return
    is_replacing = exists(replaced)
    with suppress(OSError):  # the folder is new, or this user may not change the file's owner
        old = (replaced if is_replacing else replaced.with_name(CERTIFICATE_FILE)).stat()
        os.fchown(descriptor, old.st_uid, old.st_gid)
        if is_replacing and not (replaced.suffix == ".key" and old.st_mode & stat.S_IRWXO):
            os.fchmod(descriptor, old.st_mode & 0o666)


def finish_writing(folder: Path) -> None:
    """Finish the renames of a `write_files` call that was committed but not completed."""
    if not os.path.exists(folder / COMMITTED_FILE):
        return
    with suppress(FileNotFoundError):  # a broker and a CLI command may do this concurrently
        for name in map(os.path.basename, (folder / COMMITTED_FILE).read_text().splitlines()):
            with suppress(FileNotFoundError):
                (folder / f"{name}.new").replace(folder / name)
        sync_folder(folder)
        (folder / COMMITTED_FILE).unlink()
    sync_folder(folder)  # if a crash restored the list, it would commit later partial files


def sync_folder(folder: Path) -> None:
    """Fsync a directory, so that its entries survive a power cut."""
    RealFileSystem().sync_directory(os.fspath(folder))


def _make_ca_certificate(
    name: x509.Name,
    key: ec.EllipticCurvePrivateKey,
    issuer: x509.Name,
    issuer_key: _SigningKey,
) -> x509.Certificate:
    """Create a CA certificate whose path length constraint lets it cross-sign its successor."""
    usage = x509.KeyUsage(
        digital_signature=False,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=True,
        crl_sign=True,
        encipher_only=False,
        decipher_only=False,
    )
    return (
        _certificate_builder(
            name, issuer, key.public_key(), issuer_key.public_key(), AUTHORITY_DAYS, _now()
        )
        .add_extension(x509.BasicConstraints(ca=True, path_length=1), critical=True)
        .add_extension(usage, critical=True)
        .sign(issuer_key, hashes.SHA256())
    )


def _domain(certificate: x509.Certificate) -> str:
    """The name that identifies a CA in principal URIs; for an external CA, its subject's hash."""
    if found := re.fullmatch(OWN_CA_PREFIX + "([a-z0-9]+)", common_name(certificate)):
        return found[1]
    return hashlib.sha256(certificate.subject.public_bytes()).hexdigest()[:16]


def common_name(certificate: x509.Certificate) -> str:
    """The common name in a certificate's subject; empty if it has none."""
    names = certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    return str(names[0].value) if names else ""


def _certificate_builder(
    subject: x509.Name,
    issuer: x509.Name,
    key: ec.EllipticCurvePublicKey,
    issuer_key: ec.EllipticCurvePublicKey | rsa.RSAPublicKey,
    days: int,
    now: dt.datetime,
) -> x509.CertificateBuilder:
    """Start a certificate with the common fields; Python 3.13 requires both key identifiers."""
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - _CLOCK_SKEW)
        .not_valid_after(now + dt.timedelta(days=days))
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer_key), critical=False
        )
    )


def _now() -> dt.datetime:
    return dt.datetime.now(dt.UTC)


def _x509_name(text: str) -> x509.Name:
    common_name = text.encode()[:64].decode(errors="ignore")
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])


def _subject_alt_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _pem(certificate: x509.Certificate) -> bytes:
    return certificate.public_bytes(serialization.Encoding.PEM)


def _key_pem(key: _SigningKey) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    )
