"""Authentication: certificates, their owners, and the TLS contexts made of them.

Start here: `principal` reads a name out of a certificate, `credentials` makes the contexts of a
running broker, `authority` signs certificates for the ``streambus security`` command.
"""
