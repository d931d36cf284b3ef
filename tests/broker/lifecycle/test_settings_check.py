"""``streambus serve --check-config``, whose checks also precede a requested restart."""

import gc

import pytest

from streambus_broker.commands.serve import run_arguments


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
