"""SASL authentication mechanisms, without I/O, clock or randomness.

Start here: `ScramClient` and `ScramServer` are the two halves of a login by password. Each takes
the other side's messages as bytes and returns its own. `make_keys` derives the keys that a server
stores for a password.
"""

from streambus_protocol.sasl._bearer import OAUTHBEARER, read_bearer, write_bearer
from streambus_protocol.sasl._binding import end_point_of
from streambus_protocol.sasl._keys import (
    ITERATIONS,
    ITERATIONS_MAX,
    ITERATIONS_MIN,
    PLUS,
    SALT_BYTES_MAX,
    SCRAM_SHA_256,
    SCRAM_SHA_512,
    ScramKeys,
    check_password,
    false_keys,
    keys_of_salted,
    make_keys,
)
from streambus_protocol.sasl._plain import PLAIN, read_plain, write_plain
from streambus_protocol.sasl._scram_client import ScramClient
from streambus_protocol.sasl._scram_server import ScramServer
from streambus_protocol.sasl.errors import SaslError

__all__ = [
    "ITERATIONS",
    "ITERATIONS_MAX",
    "ITERATIONS_MIN",
    "OAUTHBEARER",
    "PLAIN",
    "PLUS",
    "SALT_BYTES_MAX",
    "SCRAM_SHA_256",
    "SCRAM_SHA_512",
    "SaslError",
    "ScramClient",
    "ScramKeys",
    "ScramServer",
    "check_password",
    "end_point_of",
    "false_keys",
    "keys_of_salted",
    "make_keys",
    "read_bearer",
    "read_plain",
    "write_bearer",
    "write_plain",
]
