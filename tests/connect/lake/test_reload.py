"""The lake sinks find unusable settings before a reload replaces their tasks."""

import pytest

from streambus_connect._config.connector import load_connector
from streambus_connect._config.file import Section
from streambus_connect.errors import ConfigError

KEYS = {"access_key_id": "dummy", "secret_access_key": "dummy", "region": "us-east-1"}
BUCKET = {"path": "s3://b/p", "storage_options": KEYS | {"endpoint": "127.0.0.1:1"}}


@pytest.mark.parametrize(
    ("kind", "settings"), [("delta", {"path": "100%"}), ("delta", BUCKET), ("files", BUCKET)]
)
def test_unusable_store_is_refused(tmp_path, kind, settings):
    def create(**table):
        table |= {"type": kind, "topics": ["t"]}
        connector = load_connector(Section("sink", "out", str(tmp_path), table))
        return connector.plugin(connector.settings, connector.context(None))

    create(path="lake").check_settings()
    assert list(tmp_path.iterdir()) == []
    sink = create(**settings)
    with pytest.raises(ConfigError):
        sink.check_settings()
