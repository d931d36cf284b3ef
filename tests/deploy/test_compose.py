"""The Compose file advertises the addresses at which its brokers can be reached."""

import yaml

from streambus_broker.config.addresses import parse_voters, split_address
from streambus_broker.config.loader import load_config
from tests.repository.conftest import ROOT


def test_advertised_addresses_are_service_names_and_published_ports():
    services = yaml.safe_load((ROOT / "deploy/compose.yaml").read_bytes())["services"]
    assert len({each["ports"][0] for each in services.values()}) == 3
    for name, service in services.items():
        config, _, warnings = load_config(environment=service["environment"])
        assert not warnings
        ports = {key: split_address(each)[1] for key, each in config.listen_addresses().items()}
        voter = parse_voters(config.voters)[config.node_id]
        assert voter == split_address(config.advertise) == (name, ports["default"])
        assert service["ports"] == [f"{config.advertised_addresses()['host']}:{ports['host']}"]
