"""TLS and SASL settings for the source, read from a Kafka client properties file.

The keys may be those of the Java client or of librdkafka.
"""

from __future__ import annotations

import os
import re
import ssl
import tempfile
import textwrap
from codecs import BOM_UTF8
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from streambus_client.errors import InputError
from streambus_client.inputs.pem import read_pem
from streambus_client.runtime.tls import without_strict_profile
from streambus_migrate.config.properties import parse, read_bytes
from streambus_migrate.errors import AccessError, MigrateError
from streambus_migrate.source.jaas import parse_jaas_options
from streambus_protocol.sasl import SCRAM_SHA_256, SCRAM_SHA_512

if TYPE_CHECKING:
    from collections.abc import Mapping

_PROTOCOLS = ("PLAINTEXT", "SSL", "SASL_PLAINTEXT", "SASL_SSL")
_MECHANISMS = ("PLAIN", SCRAM_SHA_256, SCRAM_SHA_512)
_LIBRDKAFKA_KEY = re.compile(r"sasl\.(username|password)|ssl\.(ca|certificate|key)\.location")
_PEM_START = "-----BEGIN "
_PEM_BLOCK = re.compile(r"-----BEGIN ([A-Z0-9 ]+)-----([A-Za-z0-9+/=\s]+)-----END \1-----")
_AUTHORITY_KEYS = (
    "ssl.truststore.certificates", "ssl.truststore.location", "ssl.ca.pem", "ssl.ca.location",
)  # fmt: skip
_CERTIFICATE_KEYS = (
    "ssl.keystore.certificate.chain", "ssl.keystore.location", "ssl.certificate.pem",
    "ssl.certificate.location",
)  # fmt: skip
_PRIVATE_KEY_KEYS = ("ssl.keystore.key", "ssl.key.pem", "ssl.key.location")
_JAVA_STORES = {".jks": "JKS", ".p12": "PKCS12", ".pfx": "PKCS12"}


@dataclass(frozen=True, slots=True)
class SecurityConfig:
    """The security settings of a connection to the source.

    Attributes:
        tls: Whether connections are encrypted.
        authority: The trusted CAs, as PEM text or a path; empty for the system's.
        certificate: The client's own certificate, as PEM text or a path; empty for none.
        key: Its key, as PEM text or a path; empty if ``certificate`` includes it.
        key_password: The password of the key.
        checks_name: Whether the broker's name has to be in its certificate.
        mechanism: ``PLAIN``, ``SCRAM-SHA-256``, ``SCRAM-SHA-512``; empty for no login.
        user: The user name to log in with.
        password: The SASL password, which is never shown or written into a plan.
        path: The properties file that holds these settings; empty for none.
    """

    tls: bool = False
    authority: str = ""
    certificate: str = ""
    key: str = ""
    key_password: str = ""
    checks_name: bool = True
    mechanism: str = ""
    user: str = ""
    password: str = ""
    path: str = field(default="", compare=False)

    def __repr__(self) -> str:
        return f"SecurityConfig(tls={self.tls}, mechanism={self.mechanism!r}, user={self.user!r})"

    def with_current_login(self) -> SecurityConfig:
        """These settings with the file's current login; unchanged while it has no valid one."""
        if os.path.isfile(self.path):  # a pipe can be read only once
            with suppress(MigrateError):
                if (new := read_security_config(self.path)).mechanism:
                    return replace(
                        self, mechanism=new.mechanism, user=new.user, password=new.password
                    )
        return self

    def ssl_context(self) -> ssl.SSLContext | None:
        """Build the TLS context; None without TLS.

        Raises:
            AccessError: A file cannot be used.
        """
        if not self.tls:
            return None
        try:
            context = without_strict_profile(_trusting(self.authority))
            if self.certificate:
                with tempfile.TemporaryDirectory() as folder:  # `ssl` loads keys only by path
                    path = os.path.join(folder, "client.pem")
                    with open(path, "w", encoding="ascii") as file:
                        file.writelines(map(_pem_text, filter(None, (self.certificate, self.key))))
                    context.load_cert_chain(path, password=self.key_password)
        except (OSError, ValueError, InputError) as error:
            advice = "they must be PEM, and an encrypted key needs ssl.key.password"
            raise AccessError(f"the TLS files cannot be used ({advice}): {error}") from error
        context.check_hostname = self.checks_name
        return context


def _trusting(authority: str) -> ssl.SSLContext:
    if os.path.isdir(authority):
        return ssl.create_default_context(capath=authority)
    return ssl.create_default_context(cadata=_pem_text(authority) if authority else None)


def _pem_text(source: str) -> str:
    if source.startswith(_PEM_START):
        return source
    return read_pem(source).decode("ascii", errors="ignore") + "\n"


def read_security_config(path: str) -> SecurityConfig:
    """Read security settings from a Kafka client properties (``--command-config``) file.

    Raises:
        AccessError: The properties require an unsupported feature.
        UnreadableFileError, NotPropertiesError: The file cannot be read.
    """
    if not path:
        return SecurityConfig()
    properties: dict[str, str] = {}
    content = read_bytes(path).removeprefix(BOM_UTF8)
    entries = _librdkafka_entries(content) or [
        (entry.key, entry.value) for section in parse(path, content) for entry in section.entries
    ]
    for key, value in entries:
        properties[key.strip()] = value.strip()
    try:
        return replace(access_of(properties), path=path)
    except AccessError as error:
        raise AccessError(f"{path}: {error}") from error


def _librdkafka_entries(content: bytes) -> list[tuple[str, str]]:
    """Read a librdkafka file, which is UTF-8 and has no escapes; empty for any other file."""
    try:
        lines = [line.decode() for line in content.splitlines()]
    except UnicodeDecodeError:
        return []
    entries = [line.partition("=")[::2] for line in lines]
    keys = {key.strip() for key, _ in entries}
    is_librdkafka = "sasl.jaas.config" not in keys and any(map(_LIBRDKAFKA_KEY.fullmatch, keys))
    return entries if is_librdkafka else []


def access_of(properties: Mapping[str, str]) -> SecurityConfig:
    """Extract the security settings from a client's properties.

    Raises:
        AccessError: The properties require an unsupported feature.
    """
    protocol = properties.get("security.protocol", "PLAINTEXT").upper()
    if protocol not in _PROTOCOLS:
        raise AccessError(f"security.protocol {protocol!r} is not one of {', '.join(_PROTOCOLS)}")
    if (
        "security.protocol" not in properties
        and _first(properties, "sasl.jaas.config", "sasl.username")[1]
    ):
        raise AccessError("there is a login, but no security.protocol: set it, usually to SASL_SSL")
    for key, value in properties.items() if "config.providers" in properties else ():
        if key.startswith(("sasl.", "ssl.")) and "${" in value:
            raise AccessError(f"{key} refers to a config provider; write the value itself")
    mechanism, user, password = _login(properties) if protocol.startswith("SASL") else ("", "", "")
    if not protocol.endswith("SSL"):
        return SecurityConfig(mechanism=mechanism, user=user, password=password)
    algorithm = properties.get("ssl.endpoint.identification.algorithm", "https")
    return SecurityConfig(
        tls=True,
        authority=_pem_source(properties, _AUTHORITY_KEYS),
        certificate=_pem_source(properties, _CERTIFICATE_KEYS),
        key=_pem_source(properties, _PRIVATE_KEY_KEYS),
        key_password=properties.get("ssl.key.password", ""),
        checks_name=algorithm.lower() not in ("", "none"),
        mechanism=mechanism,
        user=user,
        password=password,
    )


def _first(properties: Mapping[str, str], *keys: str) -> tuple[str, str]:
    """The first of the keys that has a value, and that value; empty strings if none has."""
    return next(((key, properties[key]) for key in keys if properties.get(key)), ("", ""))


def _login(properties: Mapping[str, str]) -> tuple[str, str, str]:
    """Return the SASL mechanism, the user and the password."""
    key, mechanism = _first(properties, "sasl.mechanism", "sasl.mechanisms")
    if mechanism.upper() not in _MECHANISMS:
        what = f"{key} {mechanism}" if key else "sasl.mechanism is not set, and its default GSSAPI"
        raise AccessError(f"{what} is not supported; use {', '.join(_MECHANISMS)} or mTLS")
    options = parse_jaas_options(properties.get("sasl.jaas.config", ""))
    if options.get("tokenauth", "").lower() == "true":
        raise AccessError("delegation tokens (tokenauth) are not supported; use a password")
    for name in ("username", "password"):
        if not options.setdefault(name, properties.get(f"sasl.{name}", "")):
            raise AccessError(
                f"there is no {name}: set sasl.{name}, or {name} in sasl.jaas.config, where a"
                " continued line has to end with a backslash"
            )
    return mechanism.upper(), options["username"], options["password"]


def _pem_source(properties: Mapping[str, str], keys: tuple[str, ...]) -> str:
    """Return the path or the PEM text that one of the keys gives; empty if none is set."""
    key, value = _first(properties, *keys)
    if not key or (key, value) == ("ssl.ca.location", "probe"):
        return ""
    if not key.endswith(".location"):  # a properties file loses the line breaks
        blocks = _PEM_BLOCK.findall(value.replace("\\n", "\n"))
        if not blocks:
            raise AccessError(f"{key} has no whole PEM block; end continued lines with a backslash")
        return "".join(
            f"{_PEM_START}{label}-----\n{textwrap.fill(''.join(body.split()), 64)}\n"
            f"-----END {label}-----\n"
            for label, body in blocks
        )
    by_suffix = _JAVA_STORES.get(os.path.splitext(value)[1].lower(), "PEM")
    kind = properties.get(key.replace("location", "type"), by_suffix)
    if kind.upper() != "PEM":
        raise AccessError(f"{key} is a {kind} store; export it as PEM, and set its type to PEM")
    if not os.path.exists(value):
        with suppress(UnicodeError):  # Java's format is ISO-8859-1, but editors write UTF-8
            return value.encode("latin-1").decode()
    return value
