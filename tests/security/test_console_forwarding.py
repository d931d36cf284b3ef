"""The console applies its caller's permissions, whichever broker leads or coordinates."""

from contextlib import closing
from http.client import HTTPSConnection
from urllib.parse import urlencode

import pytest

from streambus_broker.controller.acls import DENY
from streambus_broker.demo.cluster import ClusterProcesses, local_addresses
from streambus_client import Admin, Producer
from tests.broker.secured import Certificates
from tests.security.secured_site import acl
from tests.support.waiting import wait_until

pytestmark = pytest.mark.timeout(400)
RECORDS = "value?name=payroll&at=0-0", {}, "salary"
OFFSETS = "group?name=q", {}, "payroll"
SETTINGS = "group?name=q", {}, "attempts_max"
RESET = "change", {"do": "reset-group", "topic": "payroll", "to": "start"}, "Resets the group"
REDRIVE = "change", {"do": "redrive-group"}, "available again"
DELETE = "change", {"do": "delete-group"}, "Deletes the group"
DENIED = {
    "read topic payroll": (RECORDS, RESET, REDRIVE),
    "describe topic payroll": (OFFSETS,),
    "describe_configs group q": (SETTINGS,),
    "read group q": (RESET, REDRIVE),
    "delete group q": (DELETE, REDRIVE),
}


def is_served(address, user, path, form, shows):
    body = urlencode({"name": "q", "secret": "s", **form}) if form else None
    with closing(HTTPSConnection(address, timeout=60, context=user.context())) as link:
        method = "POST" if form else "GET"
        link.request(method, f"/console/{path}", body, {"Cookie": "streambus_console=s"})
        response = link.getresponse()
        text = response.read().decode()
    assert response.status != 500, text
    return response.status == 200 and shows in text


def test_deny_applies_at_every_broker(tmp_path):
    certificates, consoles = Certificates(tmp_path), local_addresses(3)
    root, bob = certificates.user("admin"), certificates.user("bob")
    flags = {
        node: ("--security", certificates.broker(node), "--http", address, "--console-writes")
        for node, address in enumerate(consoles, 1)
    }
    cluster = ClusterProcesses(
        str(tmp_path), local_addresses(3), "payroll", own_flags=flags, security=root
    )

    def wait_for(pages, outcome):
        wait_until(
            lambda: all(is_served(at, bob, *page) == outcome for at in consoles for page in pages),
            f"serving {pages} is {outcome}", 60, pause_s=0.2,
        )  # fmt: skip

    try:
        cluster.start()
        with (
            Admin(cluster.address, security=root) as admin,
            Producer(cluster.address, security=root) as producer,
        ):
            admin.create_topic("payroll", partitions=1, replication_factor=1)
            admin.create_queue("q", "payroll")
            producer.send("payroll", b"salary")
            admin.alter_grants("bob", add=["admin"])
            for text, pages in DENIED.items():
                wait_for(pages, True)
                admin.alter_acls(add=[acl(text, DENY)])
                wait_for(pages, False)
                admin.alter_acls(remove=[acl(text, DENY)])
    finally:
        cluster.stop()
