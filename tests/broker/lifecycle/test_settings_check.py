"""``streambus serve --check-config``, whose checks also precede a requested restart."""

import gc
import socket
from dataclasses import replace

import pytest

from streambus_broker import BrokerConfig, EmbeddedBroker
from streambus_broker.commands.serve import run_arguments
from streambus_broker.commands.supervision import restart_obstacle
from streambus_broker.config.addresses import split_address
from streambus_broker.demo.cluster import local_addresses


@pytest.mark.parametrize(
    ("settings", "code", "said"),
    [
        ('processes = 2\nlog_file = "new.log"', 0, "are valid"),
        ('log_levle = "info"', 2, "log_levle"),
        ("processes = ", 2, "broker.toml"),
        ('processes = 2\nhttp = "127.0.0.1:9093"', 2, "overlaps"),
        ('listen = "0.0.0.0:9092"\ninsecure = true', 2, "advertise"),
        ('log_file = "absent/log"', 2, "log_file"),
        ('kafka_listen = "127.0.0.1:9"\nkafka_sasl_plaintext = true', 2, "needs authentication"),
        ('security = "absent"', 1, "absent"),
    ],
)
def test_check_reports_mistakes_and_writes_nothing(
    tmp_path, monkeypatch, capsys, request, settings, code, said
):
    request.addfinalizer(gc.enable)
    monkeypatch.chdir(tmp_path)
    (path := tmp_path / "broker.toml").write_text(settings)
    assert run_arguments(["--config", str(path), "--check-config"]) == code
    assert said in "".join(capsys.readouterr())
    assert list(tmp_path.iterdir()) == [path]


def test_check_passes_beside_the_broker_that_holds_the_ports_and_the_directory(tmp_path, request):
    request.addfinalizer(gc.enable)
    with EmbeddedBroker(data_dir=str(tmp_path)) as broker:
        flags = ["--data-dir", str(tmp_path), "--listen", broker.address, "--check-config"]
        assert run_arguments(flags) == 0


def test_restart_needs_its_node_id_a_writable_directory_and_free_ports(tmp_path):
    own, free = local_addresses(2, consecutive=2)
    host, port = split_address(own)
    running = BrokerConfig(data_dir=str(tmp_path), listen=own, http="off")

    def obstacle(**changes):
        return restart_obstacle(running, lambda: replace(running, **changes))

    with socket.create_server((host, port)), socket.create_server((host, port + 1)):
        assert obstacle() is None
        assert obstacle(listen=free, http=own, processes="2") is None
        assert obstacle(node_id=2, data_dir=str(tmp_path / "new/folder")) is None
        assert "node_id" in obstacle(node_id=2)
        assert "data_dir" in obstacle(data_dir="/dev/null/data")
        assert str(port + 1) in obstacle(processes="2")
        assert "--http" in obstacle(http=f"{host}:{port + 1}")
