"""A truncated table of the metadata ended a start with the storage's own error, and no remedy.

The scrubber was the first to read that table.
"""

from __future__ import annotations

from tests.cluster.scenario import Scenario


def test_the_broker_names_its_damaged_directory() -> None:
    """The run fails unless a damaged broker gives up with `DataDirectoryError`."""
    Scenario(9_100_028).run()
