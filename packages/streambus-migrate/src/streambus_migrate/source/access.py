"""TLS and SASL settings for the source, read from a Kafka client properties file."""

from __future__ import annotations

import re
import ssl
from codecs import BOM_UTF8
from contextlib import ExitStack
from dataclasses import dataclass
from typing import TYPE_CHECKING

from streambus_client.errors import InputError
from streambus_client.inputs.pem import pem_file
from streambus_migrate.config.properties import parse, read_bytes
from streambus_migrate.errors import AccessError
from streambus_protocol.sasl import SCRAM_SHA_256, SCRAM_SHA_512

if TYPE_CHECKING:
    from collections.abc import Mapping

_JAAS_CREDENTIAL = re.compile(r"""\b(username|password)\s*=\s*(?:"((?:[^"\\]|\\.)*)"|'([^']*)')""")
_PROTOCOLS = {"PLAINTEXT", "SSL", "SASL_PLAINTEXT", "SASL_SSL"}


@dataclass(frozen=True, slots=True)
class SecurityConfig:
    """The security settings of a connection to the source.

    Attributes:
        tls: Whether connections are encrypted.
        authority: PEM file of trusted CA certificates; empty for the system's.
        certificate: PEM file of the client's own certificate and key; empty for none.
        key_password: The password of the key.
        checks_name: Whether the broker's name has to be in its certificate.
        mechanism: ``PLAIN``, ``SCRAM-SHA-256``, ``SCRAM-SHA-512``; empty for no login.
        user: The user name to log in with.
        password: The SASL password, which is never shown or written into a plan.
    """

    tls: bool = False
    authority: str = ""
    certificate: str = ""
    key_password: str = ""
    checks_name: bool = True
    mechanism: str = ""
    user: str = ""
    password: str = ""

    def __repr__(self) -> str:
        return f"SecurityConfig(tls={self.tls}, mechanism={self.mechanism!r}, user={self.user!r})"

    def ssl_context(self) -> ssl.SSLContext | None:
        """Build the TLS context; None without TLS.

        Raises:
            AccessError: A file cannot be used.
        """
        if not self.tls:
            return None
        try:
            with ExitStack() as files:
                ca_file = files.enter_context(pem_file(self.authority)) if self.authority else None
                context = ssl.create_default_context(cafile=ca_file)
                if self.certificate:
                    certificate = files.enter_context(pem_file(self.certificate))
                    context.load_cert_chain(certificate, password=self.key_password or None)
        except (OSError, InputError) as error:
            raise AccessError(f"the TLS files cannot be used: {error}") from error
        context.check_hostname = self.checks_name
        return context


def read_security_config(path: str) -> SecurityConfig:
    """Read security settings from a Kafka client properties (``--command-config``) file.

    Raises:
        AccessError: The properties require an unsupported feature.
        UnreadableFileError, NotPropertiesError: The file cannot be read.
    """
    if not path:
        return SecurityConfig()
    properties: dict[str, str] = {}
    for section in parse(path, read_bytes(path).removeprefix(BOM_UTF8)):
        properties |= {entry.key: entry.value.strip() for entry in section.entries}
    return access_of(properties)


def access_of(properties: Mapping[str, str]) -> SecurityConfig:
    """Extract the security settings from a client's properties.

    Raises:
        AccessError: The properties require an unsupported feature.
    """
    protocol = properties.get("security.protocol", "PLAINTEXT").upper()
    if protocol not in _PROTOCOLS:
        raise AccessError(f"security.protocol {protocol!r} is not one of {', '.join(_PROTOCOLS)}")
    mechanism = user = password = ""
    if protocol.startswith("SASL"):
        mechanism = properties.get("sasl.mechanism", "GSSAPI")
        if mechanism not in {"PLAIN", SCRAM_SHA_256, SCRAM_SHA_512}:
            known = f"PLAIN, {SCRAM_SHA_256}, {SCRAM_SHA_512}"
            raise AccessError(f"sasl.mechanism {mechanism} is not supported; use one of {known}")
        found = {
            name: re.sub(r"\\(.)", r"\1", quoted) or plain
            for name, quoted, plain in _JAAS_CREDENTIAL.findall(
                properties.get("sasl.jaas.config", "")
            )
        }
        user, password = found.get("username", ""), found.get("password", "")
        if not user:
            raise AccessError("sasl.jaas.config names no username and password")
    for key in ("ssl.truststore.location", "ssl.keystore.location"):
        kind = properties.get(
            key.replace("location", "type"), "PEM" if ".pem" in properties.get(key, "") else "JKS"
        )
        if properties.get(key) and kind.upper() != "PEM":
            raise AccessError(f"{key} is a {kind} store; export it as PEM, and set its type to PEM")
    return SecurityConfig(
        tls=protocol.endswith("SSL"),
        authority=properties.get("ssl.truststore.location", ""),
        certificate=properties.get("ssl.keystore.location", ""),
        key_password=properties.get("ssl.key.password", ""),
        checks_name=bool(properties.get("ssl.endpoint.identification.algorithm", "https")),
        mechanism=mechanism,
        user=user,
        password=password,
    )
