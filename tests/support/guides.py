"""The commands of a guide, for tests that follow it word by word."""

from __future__ import annotations

import re

from tests.repository.conftest import ROOT


def commands(guide: str, heading: str = "") -> list[str]:
    """Return the ``sh`` blocks of ``docs/operations/GUIDE.md``, or of one of its sections."""
    text = (ROOT / "docs" / "operations" / f"{guide}.md").read_text(encoding="utf-8")
    section = text.split(f"\n## {heading}\n")[1].partition("\n## ")[0] if heading else text
    return re.findall(r"^```sh\n(.*?)^```$", section, re.MULTILINE | re.DOTALL)
