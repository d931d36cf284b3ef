"""A broker whose file ``broker.crt`` was deleted started without TLS, and served everybody."""

from __future__ import annotations

from pathlib import Path

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_broker.security.credentials import CredentialsError
from tests.broker.conftest import config_for
from tests.broker.secured import Certificates


@pytest.mark.parametrize("left", ["broker.key", "ca.crt"])
def test_a_broker_with_a_part_of_its_certificates_does_not_start(tmp_path: Path, left: str) -> None:
    whole = Path(Certificates(tmp_path / "certificates").broker(1))
    (tmp_path / "data" / "security").mkdir(parents=True)
    (whole / left).rename(tmp_path / "data" / "security" / left)
    broker = EmbeddedBroker(config_for(tmp_path / "data"))
    with pytest.raises(CredentialsError, match="cannot be read"), broker:
        pass
