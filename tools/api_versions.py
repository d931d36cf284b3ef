"""Write the API versions that each package implements: ``python -m tools.api_versions``.

A package can be installed beside a later ``streambus-protocol``, which encodes later versions. The
package must not offer those to its peers, so it has its own copy of the protocol's maximums.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_protocol import APIS, kafka
from tools import ROOT

if TYPE_CHECKING:
    from pathlib import Path

_MODULE = '''"""The newest version of each {} API that this package implements.

A later ``streambus-protocol`` encodes later versions too, which this package must not negotiate.
Written by ``python -m tools.api_versions``; do not edit by hand.
"""
{}
VERSIONS_MAX: dict[int, int] = {{
{}}}
'''


def files() -> dict[Path, str]:
    """Return the text of each package's table."""
    rows = "".join(f"    ApiKey.{api.key.name}: {api.version_max},\n" for api in APIS.values())
    native = _MODULE.format("native", "\nfrom streambus_protocol import ApiKey\n", rows)
    rows = "".join(f"    {x.key}: {x.version_max},  # {x.name}\n" for x in kafka.APIS.values())
    packages = ROOT / "packages"
    return {
        packages / "streambus-broker/src/streambus_broker/network/api_versions.py": native,
        packages / "streambus-client/src/streambus_client/_network/api_versions.py": native,
        packages / "streambus-migrate/src/streambus_migrate/source/api_versions.py": (
            _MODULE.format("Kafka", "", rows)
        ),
    }


if __name__ == "__main__":
    for path, text in files().items():
        path.write_text(text, encoding="utf-8")
