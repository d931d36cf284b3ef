"""Reads a lake with other people's engines, by the recipes of the guide."""

import re
from contextlib import chdir
from pathlib import Path

import polars as pl

_GUIDE = Path(__file__).parents[3] / "docs/connect/files.md"


def read(lake):
    """The rows by their IDs, on which all readers must agree."""
    if lake.kind == "delta":
        tables = [pl.read_delta(str(lake.root / "t")).to_arrow()]
    else:
        [code] = re.findall(r"```python\n(.*?)```", _GUIDE.read_text(encoding="utf-8"), re.DOTALL)
        with chdir(lake.root.parent):
            exec(code.replace("lake/orders", "lake/t"), names := {})
            tables = [names["table"], names["frame"].to_arrow(), names["query"].to_arrow_table()]
    rows, *others = (
        sorted(each.to_pylist(maps_as_pydicts="strict"), key=lambda row: row["id"])
        for each in tables
    )
    assert others == [rows] * len(others)
    return rows


def column(lake, name):
    return [each[name] for each in read(lake)]
