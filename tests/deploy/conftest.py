"""The distributions, built once: see the original."""

from __future__ import annotations

from tests.repository.conftest import built

__all__ = ["built"]
