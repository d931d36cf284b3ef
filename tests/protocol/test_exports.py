"""The root of the protocol package exports every message."""

import streambus_protocol
from tools.protocol_exports import imported_names, render


def test_exports_match_declarations():
    assert sorted(streambus_protocol.__all__) == imported_names(render()), (
        "the exports are out of date: run python -m tools.protocol_exports"
    )
