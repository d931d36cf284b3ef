"""Client certificates of a further CA, whose subjects map to users.

Such a certificate's URIs mean nothing, because that CA may sign any. The TLS connection itself
replaces them with the mapped user's URI, so no later code can mistake the certificate for a
broker's. The nearest trusted CA in the verified chain decides which kind a certificate is, so the
client CA may share a root with the cluster's. That root also verifies the client CA's successors
and predecessors. Those CAs have the same subject; their certificates authenticate no user unless
the file of ``client_ca`` lists the CA.
"""

from __future__ import annotations

import base64
import re
import ssl
from typing import TYPE_CHECKING, Any

from streambus_broker.config.principal_rules import map_subject, parse_rules
from streambus_broker.security.contexts import (
    CredentialsError,
    Pem,
    authorities_in,
    errors_of,
    lifetime_of,
)
from streambus_broker.security.lifetimes import latest_by_subject
from streambus_broker.security.principal import (
    MAPPED,
    UNMAPPED,
    USER,
    USER_NAME_RULE,
    Principal,
    is_valid_user_name,
)
from streambus_broker.security.subjects import subject_of
from streambus_client.inputs.pem import pem_file

if TYPE_CHECKING:
    from collections.abc import Mapping

_ADMIN = "admin"
REMEDY = "list only the CAs that sign client certificates, and none that signs for brokers"
_UNLISTED = "a client certificate's CA has the subject of one in client_ca, but is not in that file"


class ClientCa:
    """The content of the file ``client_ca`` at one time.

    Args:
        path: The file.
        rules: The setting ``principal_mapping_rules``.

    Attributes:
        path: The file.
        certificates: The trusted certificates, in DER.
        lifetimes: When the CAs are valid; a CA that has a successor is left out.

    Raises:
        CredentialsError: The file is unreadable, or has no certificate.
    """

    def __init__(self, path: str, rules: str) -> None:
        self.path = path
        self._rules = parse_rules(rules)
        with errors_of(path, "correct the file of client_ca"):
            self._pem = Pem.read(path)
            by_subject = latest_by_subject(authorities_in(self._pem))
        self._subjects, self.lifetimes = by_subject.keys(), list(by_subject.values())
        blocks = re.findall(rb"CERTIFICATE-----([\w+/=\s]+)-----END", self._pem.content)
        self.certificates = set(map(base64.b64decode, blocks))

    def add_to(self, context: ssl.SSLContext, domain: str) -> None:
        """Trust these CAs in a context that has the cluster's, and map their certificates.

        Raises:
            CredentialsError: A CA is also the cluster's, so its certificates are ambiguous.
        """
        for each in map(lifetime_of, context.get_ca_certs()):
            if each.subject in self._subjects:
                raise CredentialsError(self.path, f"{each.name!r} is in ca.crt too", REMEDY)
        own, foreign = set(context.get_ca_certs(binary_form=True)), self.certificates
        subjects = self._subjects
        with pem_file(*self._pem) as path:
            context.load_verify_locations(path)
        identify = self._identify

        class MappingSSLObject(context.sslobject_class):  # type: ignore[name-defined,misc]  # either side's
            def getpeercert(self, binary_form: bool = False) -> Any:
                certificate = super().getpeercert(binary_form)
                if binary_form or not certificate:
                    return certificate
                verified = self._sslobj.get_verified_chain()  # the public method omits the issuers
                chain = [ssl.PEM_cert_to_DER_cert(each.public_bytes()) for each in verified]
                dates = {key: certificate[key] for key in ("notBefore", "notAfter")}
                if chain[-1] in own and foreign.isdisjoint(chain):
                    if subjects.isdisjoint(each.get_info()["issuer"] for each in verified):
                        return certificate
                    return {**dates, UNMAPPED: _UNLISTED}
                return {**dates, **identify(chain[0], domain)}

        context.sslobject_class = MappingSSLObject

    def _identify(self, certificate: bytes, domain: str) -> Mapping[str, Any]:
        """The fields that name a certificate's user, or say why it has none."""
        try:
            subject = subject_of(certificate)
        except ValueError as error:
            return {UNMAPPED: f"a client certificate's subject cannot be decoded: {error}"}
        name = map_subject(self._rules, subject)
        if name is None:
            problem = "matches none of principal_mapping_rules"
        elif name == _ADMIN:
            problem = f"maps to {_ADMIN}, which only the cluster's CA can certify"
        elif not is_valid_user_name(name):
            problem = f"maps to {name!r:.200}, which is no user name: {USER_NAME_RULE}"
        else:
            return {MAPPED: True, "subjectAltName": (("URI", Principal(domain, USER, name).uri),)}
        return {UNMAPPED: f"the subject {subject!r:.600} {problem}"}
