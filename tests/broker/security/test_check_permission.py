"""`Admin.check_permission` tests the caller's own grants."""

import pytest

from streambus_broker import EmbeddedBroker
from streambus_client import Admin
from streambus_client._network.error_frames import decode_error
from streambus_client.errors import InvalidArgumentError, NotAllowedError
from streambus_protocol import ErrorResponse, encode_message
from tests.broker.secured import Certificates

GRANTS = {"read": "read ", "write": "write ", "create": "manage ", "join": "read group:"}


def test_each_operation_needs_its_own_grant_and_changes_nothing(tmp_path):
    certificates = Certificates(tmp_path)
    with (
        EmbeddedBroker(security=certificates.broker(1), auto_create_topics=True) as broker,
        Admin(broker.address, security=certificates.user("admin")) as admin,
        Admin(broker.address, security=certificates.user("alice")) as alice,
    ):
        admin.create_topic("existing")
        for name in ("existing", "missing", "prefix.*"):
            for operation, grant in GRANTS.items():
                with pytest.raises(
                    NotAllowedError, match=f"grant alice {grant.split()[0]}"
                ) as caught:
                    alice.check_permission(operation, name)
                missing = caught.value.missing_grant
                assert (missing.user, missing.grant) == ("alice", grant + name)
                former = encode_message(ErrorResponse(caught.value.code, caught.value.detail), 0)
                assert decode_error(former, "", "0.8.0").missing_grant == missing
                assert decode_error(former, "", "0.10.0").missing_grant is None
                admin.alter_grants("alice", add=[grant + name])
                alice.check_permission(operation, name)
                admin.check_permission(operation, name)
        assert [each.name for each in admin.list_topics()] == ["existing"]
        assert admin.offsets("existing")[0].latest == 0
        assert not admin.list_groups()
        with pytest.raises(InvalidArgumentError, match="use read, write"):
            alice.check_permission("delete", "existing")
