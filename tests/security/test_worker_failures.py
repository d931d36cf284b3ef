"""Missing permissions and outages of a secured broker cost a worker no record and no attempt."""

from dataclasses import dataclass
from itertools import count

import pytest

from streambus_client import Producer, Topic
from streambus_client.errors import ClientError, NotAllowedError
from tests.broker.matrices import diagonal
from tests.client.group.service import Service
from tests.security.secured_site import running_site
from tests.support.ports import free_ports

GRANTS = ("read *", "write *", "read group:*")
NUMBERS = count()
WORKERS = [(k, shell) for k in ("run", "transform", "queue") for shell in ("blocking", "asyncio")]


@dataclass
class Invoice:
    cents: int


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    [port] = free_ports(1)
    with running_site(tmp_path_factory.mktemp("workers"), listen=f"127.0.0.1:{port}") as site:
        yield site


each_worker = pytest.mark.parametrize("worker", WORKERS, ids=["-".join(each) for each in WORKERS])


@pytest.fixture
def service(worker, site):
    def new_topic():
        site.admin.create_topic(name := f"topic{next(NUMBERS)}", partitions=1)
        return name

    site.permit(*GRANTS)
    service = Service(site.broker, new_topic, *worker, security=site.root)
    site.producer.send(Topic(service.source, value=Invoice), Invoice(5))
    return service


@diagonal
@pytest.mark.parametrize("denied", ["input", "group", "output", "schema"])
@each_worker
def test_a_missing_permission_stops_the_worker(site, service, denied):
    def step(sender):
        if denied == "schema":
            return sender.send(Topic(service.target, value=Invoice), Invoice(5))
        return sender.send(service.target, b"")

    rules = {"input": f"read topic {service.source}", "group": f"read group {service.source}"}
    site.permit(*GRANTS, deny=[rules.get(denied, f"write topic {service.target}")])
    with pytest.raises(NotAllowedError):
        service.run(step, Invoice, security=site.bob)
    site.permit(*GRANTS)
    assert service.run(step, Invoice, security=site.bob) == [1]
    assert is_empty(site, service.dead)


@each_worker
def test_a_worker_outlasts_an_outage_of_its_broker(site, service):
    failures = []

    def step(sender):
        if failures:
            return sender.send(service.target, b"copy")
        with Producer(site.address, security=site.bob, delivery_timeout_ms=200) as impatient:
            site.broker.stop()
            try:
                return impatient.send(service.target, b"copy")
            except ClientError as error:
                failures.append(error)
                raise
            finally:
                site.broker.start()

    assert set(service.run(step, security=site.bob)) == {1}
    assert len(failures) == 1
    assert not is_empty(site, service.target)
    assert is_empty(site, service.dead)


def is_empty(site, topic):
    return site.admin.offsets(topic)[0].latest == 0
