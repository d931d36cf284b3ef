"""Authentication (mTLS, SASL, OAuth), the certificate authority and the audit log.

Start here: `principal` reads a name out of a certificate, `credentials` creates the TLS contexts of
a running broker, `authority` signs certificates for the ``streambus security`` command. ACLs and
grants are evaluated in `controller.acl_checks`, and enforced by `requests.authorizer`.
"""
