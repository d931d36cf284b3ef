"""Former names, which programs written against an earlier release still use."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from streambus_storage._engine.engine import Engine


class TreeAliases:
    """Former members of `LSMTree`."""

    _engine: Engine

    def abandon_in_child(self) -> None:  # pragma: no cover - in a forked child: not measured
        """Close a forked child's copy of the tree without writing; `os.fork` does this already."""
        self._engine.abandon_in_child()
