"""A secured broker with every port, and the ways in which the user bob can reach it."""

from contextlib import closing, contextmanager
from http.client import HTTPSConnection

from streambus_broker.controller import acls
from streambus_broker.embedded import EmbeddedBroker
from streambus_client import Admin, Producer
from streambus_protocol import AclBinding
from tests.broker.conftest import config_for
from tests.broker.raw import RawClient
from tests.broker.secured import Certificates
from tests.support.kafka_client import KafkaClient


def acl(text, permission=acls.ALLOW):
    """Parse bob's ``OPERATION KIND NAME`` or ``OPERATION cluster``."""
    operation, kind, name = [*text.split(), acls.CLUSTER_NAME][:3]
    operation, kind = (getattr(acls, each.upper()) for each in (operation, kind))
    return AclBinding(kind, name, acls.LITERAL, "User:bob", "*", operation, permission)


class Site:
    def __init__(self, broker, certificates):
        self.broker, self.address = broker, broker.address
        self.root, self.bob = certificates.user("admin"), certificates.user("bob")
        self.admin = Admin(self.address, security=self.root)
        self.producer = Producer(self.address, security=self.root)

    def permit(self, *grants, allow=(), deny=()):
        """Replace bob's grants and ACLs; send no change for those that stay the same."""
        held = set(self.admin.alter_grants().get("bob", ()))
        self.admin.alter_grants("bob", add=[*{*grants} - held], remove=[*held - {*grants}])
        held = set(self.admin.alter_acls())
        wanted = {*map(acl, allow), *(acl(each, acls.DENY) for each in deny)}
        self.admin.alter_acls(add=[*wanted - held], remove=[*held - wanted])

    def native(self):
        return RawClient(self.address, tls=self.bob.context())

    def kafka(self):
        return KafkaClient(self.broker.kafka_address, self.bob.context())

    def http(self, path, body=None, headers=None):
        """Send a GET, or a POST with a body; return the status and the text."""
        address = str(self.broker.http_address)
        with closing(HTTPSConnection(address, timeout=60, context=self.bob.context())) as link:
            link.request("POST" if body else "GET", path, body, headers or {})
            response = link.getresponse()
            return response.status, response.read().decode()


@contextmanager
def running_site(path, **settings):
    certificates = Certificates(path)
    config = config_for(
        path / "data", security=certificates.broker(1), kafka_listen="127.0.0.1:0",
        http="127.0.0.1:0", http_api=True, console_writes=True, **settings,
    )  # fmt: skip
    with EmbeddedBroker(config) as broker:
        site = Site(broker, certificates)
        with site.admin, site.producer:
            yield site
